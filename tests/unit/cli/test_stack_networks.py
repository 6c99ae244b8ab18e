"""Tests that a stack's services are on the networks that they list, or else on the stack's default network."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId
from swarmbus.kit.model.objects import Meta, Network, Node, NodeDescription, Service
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import Annotations, DriverConfig, NetworkSpec, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
    ServiceStep,
    format_plan,
    plan_services,
    select_networks_to_create,
)
from swarmbus.spec.stack.file import StackFile, parse_stack_files
from swarmbus.spec.stack.network_changes import plan_network_changes
from swarmbus.spec.stack.network_drivers import describe_driver_choices, select_network_drivers
from tests.support.simulated.overlay_nodes import with_overlay_support


def read(service: str, top: str = "") -> StackFile:
    return parse_stack_files([("stack.yaml", f"services: {{web: {{{service}}}}}\n{top}")], "s", {})


@pytest.mark.parametrize(
    ("service", "top", "on", "made"),
    [
        ("image: x", "", {"s_default": ("web",)}, ["s_default"]),
        ("image: x, networks: ", "", {"s_default": ("web",)}, ["s_default"]),
        ("image: x, networks: []", "", {"s_default": ("web",)}, ["s_default"]),
        ("image: x, networks: [default]", "", {"s_default": ("web",)}, ["s_default"]),
        ("image: x, networks: {default: {aliases: [front]}}", "", {"s_default": ("front", "web")}, ["s_default"]),
        ("image: x", "networks: {default: {name: own}}", {"own": ("web",)}, ["own"]),
        ("image: x", "networks: {back: }", {"s_default": ("web",)}, ["s_back", "s_default"]),
        ("image: x, networks: [back]", "networks: {back: }", {"s_back": ("web",)}, ["s_back"]),
        ("image: x, network_mode: bridge", "", {}, []),
        ("image: x, network_mode: host", "", {}, []),
        ("x-driver: process, command: run", "", {}, []),
        ("x-driver: oci, image: /rootfs, command: run", "", {}, []),
    ],
)
def test_container_without_networks_joins_stack_default_network(
    service: str, top: str, on: dict[str, tuple[str, ...]], made: list[str]
) -> None:
    file = read(service, top)
    (spec,) = file.services
    assert {each.target: each.aliases for each in spec.task.networks} == on
    assert [each.name for each in file.networks] == made


def test_settings_on_external_network_are_ignored_with_warning() -> None:
    """Many files do this, and Docker accepts it."""
    options = "driver: overlay, attachable: true, ipam: {config: [{subnet: 10.1.0.0/24}]}, labels: {a: b}"
    file = read("image: x, networks: [proxy]", f"networks: {{proxy: {{external: true, {options}}}}}")
    (network,) = file.networks
    assert (network.name, network.spec) == ("proxy", None)
    ignored = [warning.partition(": ")[2].partition(" is ignored")[0] for warning in file.warnings]
    assert ignored == [f"networks.proxy.{key}" for key in ("attachable", "driver", "ipam", "labels")]


# -- stacks from a release that didn't attach services to a default network


def deployed_without_networks(spec: ServiceSpec) -> Service:
    """Return a service as such a release deployed it."""
    old = replace(spec, task=replace(spec.task, networks=()))
    return Service(id=ServiceId("web"), meta=Meta(version=4), spec=old)


def planned(file: StackFile, old: Service) -> ServiceStep:
    (step,) = plan_services(file.services, [old], prune=False, by_default=file.by_default)
    return step


@pytest.mark.parametrize(
    ("change", "joins"),
    [
        ("image: x", False),
        ("image: x, deploy: {replicas: 3}", False),
        ("image: x, deploy: {labels: {a: b}}", False),
        ("image: x, deploy: {placement: {constraints: [node.role==worker]}}", False),
        ("image: x, ports: ['80:80']", True),
        ("image: x, environment: {A: b}", True),
        ("image: x, networks: [default]", True),
    ],
)
def test_existing_service_joins_default_network_only_when_deploy_replaces_its_tasks(change: str, joins: bool) -> None:
    file = read(change)
    step = planned(file, deployed_without_networks(read("image: x").services[0]))
    assert step.spec is not None
    assert [each.target for each in step.spec.task.networks] == (["s_default"] if joins else [])
    assert [each.name for each in select_networks_to_create(file.networks, [step], {})] == (
        ["s_default"] if joins else []
    )
    notices = [
        line for line in format_plan(DeploymentPlan(stack="s", steps=(step,))) if "not on network s_default yet" in line
    ]
    assert len(notices) == (not joins)


def test_redeploy_leaves_service_unchanged_when_already_on_default_network() -> None:
    file = read("image: x")
    step = planned(file, replace(deployed_without_networks(file.services[0]), spec=file.services[0]))
    assert (step.verb, step.joins_later) == (PlanAction.LEAVE, False)


def test_existing_network_keeps_driver_unless_file_sets_another() -> None:
    default_ipam = DriverConfig(name="default")
    spec = NetworkSpec(annotations=Annotations(name="s_default", labels={STACK_LABEL: "s"}), ipam_driver=default_ipam)
    for name in ("", "bridge", "overlay", "macvlan"):
        made = replace(spec, driver=DriverConfig(name=name))
        known = {"s_default": Network(id=NetworkId("n"), spec=made)}
        (step,) = plan_network_changes(read("image: x").networks, known, STACK_LABEL, "s", prune=False)
        assert step.verb == "leave"
        wanted = read("image: x", "networks: {default: {driver: bridge}}").networks
        if name in {"", "bridge"}:
            assert plan_network_changes(wanted, known, STACK_LABEL, "s", prune=False)[0].verb == "leave"
        else:
            with pytest.raises(FailedPrecondition, match="different settings"):
                plan_network_changes(wanted, known, STACK_LABEL, "s", prune=False)


# -- network drivers


def test_network_is_unchanged_when_stack_expiry_changes() -> None:
    """A network can't change, and a preview environment can be redeployed without an expiry."""
    (wanted,) = (each for each in read("image: x").networks if each.spec is not None)
    assert wanted.spec is not None
    own = wanted.spec.annotations
    ending = replace(wanted.spec, annotations=replace(own, labels={**own.labels, EXPIRY_LABEL: "with s"}))
    for existing, requested in ((ending, wanted.spec), (wanted.spec, ending)):
        known = {"s_default": Network(id=NetworkId("n"), spec=existing)}
        (step,) = plan_network_changes([replace(wanted, spec=requested)], known, STACK_LABEL, "s", prune=False)
        assert step.verb == "leave"


def node(name: str, *drivers: str) -> Node:
    return Node(id=NodeId(name), description=NodeDescription(hostname=name, drivers=drivers))


ENGINE, PLAIN = node("engine", "docker"), node("plain", "process")
ABLE = with_overlay_support(node("able", "docker"), "docker")
ABLE_PLAIN = with_overlay_support(node("able-plain", "process"), "process")


@pytest.mark.parametrize(
    ("nodes", "driver"),
    [
        ([], ""),
        ([ENGINE, PLAIN], ""),
        ([ENGINE, ABLE], "overlay"),
        ([ENGINE, ABLE_PLAIN], ""),
        ([PLAIN, ABLE_PLAIN], "overlay"),
    ],
)
@pytest.mark.parametrize(
    "top",
    [
        "",
        "networks: {default: }",
        "networks: {default: {driver: overlay}}",
        "networks: {default: {driver: overlay, driver_opts: {encrypted: 'true'}}}",
        "networks: {default: {internal: true, ipam: {config: [{subnet: 10.1.0.0/24}]}}}",
    ],
)
def test_stack_uses_overlay_networks_when_container_nodes_support_them(
    nodes: list[Node], driver: str, top: str
) -> None:
    (network,) = select_network_drivers(read("image: x", top).networks, nodes)
    assert network.spec is not None
    assert network.spec.driver.name == driver


@pytest.mark.parametrize(
    "top", ["{driver: bridge}", "{driver: macvlan}", "{driver_opts: {com.docker.network.bridge.name: br0}}"]
)
def test_network_that_is_explicitly_local_to_one_node_keeps_its_driver(top: str) -> None:
    networks = read("image: x", f"networks: {{default: {top}}}").networks
    assert select_network_drivers(networks, [ABLE]) == networks


def test_unsupported_overlay_option_is_rejected_with_line() -> None:
    options = "networks: {default: {driver: overlay, driver_opts: {com.docker.network.bridge.name: br0}}}"
    with pytest.raises(InvalidArgument, match=r"stack.yaml:2: .*is not an overlay network option"):
        read("image: x", options)
    with pytest.raises(InvalidArgument, match=r"stack.yaml:1: .*ipv4_address: .* the cluster allocates an address"):
        read("image: x, networks: {default: {ipv4_address: 10.0.0.9}}")
    assert not read("image: x", "networks: {default: {attachable: true}}").warnings


@pytest.mark.parametrize(
    ("nodes", "existing_driver", "expected"),
    [
        ([ABLE], "", []),
        ([ENGINE], "", ["on network s_default, only tasks on the same node can connect", "wireguard-go"]),
        ([ABLE, ENGINE], "", ["network s_default: tasks on overlay networks cannot run on engine", "wireguard-go"]),
        (
            [ABLE, ABLE_PLAIN],
            "bridge",
            ["remains a bridge", "{default: {name: s_default-overlay}}", "network rm s_default"],
        ),
        ([ABLE], "bridge", []),
        ([ENGINE, PLAIN], "bridge", []),
        ([ABLE, ENGINE], "overlay", []),
    ],
)
def test_deploy_notice_explains_how_to_make_network_span_all_nodes(
    nodes: list[Node], existing_driver: str, expected: list[str]
) -> None:
    wanted = select_network_drivers(read("image: x").networks, nodes)
    spec = NetworkSpec(annotations=Annotations(name="s_default"), driver=DriverConfig(name=existing_driver))
    known = {"s_default": Network(id=NetworkId("n"), spec=spec)} if existing_driver else {}
    output = list(describe_driver_choices(wanted, known, nodes))
    assert len(output) == bool(expected)
    assert all(fragment in output[0] for fragment in expected)
