"""Tests for task placement and for the errors reported when no node is suitable."""

from __future__ import annotations

from collections import Counter

import msgspec
import pytest

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    GenericResource,
    Mount,
    NetworkAttachmentConfig,
    NodeSpec,
    Placement,
    Platform,
    PortConfig,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    SpreadPreference,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import Availability, FailureAction, MountType, NodeState, PublishMode, TaskState
from swarmbus.kit.model.status.status_reasons import lacked_disk_space
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec

_replace = msgspec.structs.replace
GIB = 1 << 30


def spec_with_reservations(**fields: object) -> TaskSpec:
    return TaskSpec(driver="fake", resources=ResourceRequirements(reservations=Resources(**fields)))  # type: ignore[arg-type]


def spec_with_placement(**fields: object) -> TaskSpec:
    return TaskSpec(driver="fake", placement=Placement(**fields))  # type: ignore[arg-type]


def tasks_per_node(swarm: MemorySwarm, name: str = "web") -> Counter[str]:
    return Counter(str(task.node_id) for task in swarm.running(name))


def only_error(swarm: MemorySwarm, name: str = "web") -> str:
    errors = {task.status.error for task in swarm.tasks(name) if task.status.state is TaskState.PENDING}
    assert len(errors) == 1
    return errors.pop()


def labeled_node(name: str, **labels: str) -> Node:
    return a_node(name, spec=NodeSpec(annotations=Annotations(labels=labels)))


def make_cluster(*nodes: Node) -> MemorySwarm:
    swarm = MemorySwarm(0)
    for node in nodes:
        swarm.add_node(node.id, **{f: getattr(node, f) for f in ("spec", "description", "status")})
    swarm.settle()
    return swarm


def test_tasks_are_spread_per_service_then_by_total_count() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(a_service_spec("one", replicas=4))
    swarm.settle()
    swarm.create_service(a_service_spec("two", replicas=2))
    swarm.settle()
    assert sorted(tasks_per_node(swarm, "one").values()) == [1, 1, 2]
    both = tasks_per_node(swarm, "one") + tasks_per_node(swarm, "two")
    assert set(both.values()) == {2}


@pytest.mark.parametrize(
    ("spec", "state"),
    [
        (NodeSpec(availability=Availability.PAUSE), NodeState.READY),
        (NodeSpec(availability=Availability.DRAIN), NodeState.READY),
        (NodeSpec(), NodeState.DOWN),
        (NodeSpec(), NodeState.UNKNOWN),
        (NodeSpec(), NodeState.DISCONNECTED),
    ],
)
def test_tasks_stay_pending_until_node_is_ready_and_active(spec: NodeSpec, state: NodeState) -> None:
    swarm = MemorySwarm(1)
    swarm.change_node("n1", spec=spec, status=_replace(a_node("n1").status, state=state, since=swarm.now))
    swarm.create_service(replicas=2)
    swarm.settle()
    assert only_error(swarm) == "no suitable node (1 node not available for new tasks)"
    swarm.change_node("n1", spec=NodeSpec(), status=a_node("n1").status)
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 2}
    assert {task.status.error for task in swarm.running()} == {""}


def test_scheduling_error_has_no_details_when_cluster_has_no_nodes() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service()
    swarm.settle()
    assert only_error(swarm) == "no suitable node"


def test_resource_reservations_are_held_until_task_terminates() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(replicas=3, task=spec_with_reservations(memory_bytes=6 * GIB)))
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 2}
    assert only_error(swarm) == "no suitable node (insufficient resources on 1 node)"
    swarm.responsive_nodes.clear()
    swarm.scale("web", 1)
    swarm.create_service(a_service_spec("next", task=spec_with_reservations(memory_bytes=6 * GIB)))
    swarm.settle()
    assert only_error(swarm, "next") == "no suitable node (insufficient resources on 1 node)"
    swarm.responsive_nodes.update(swarm.state.nodes)
    swarm.settle()
    assert tasks_per_node(swarm, "next") == {"n1": 1}


def test_missing_driver_error_names_required_software() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(a_service_spec(task=TaskSpec(driver="docker", container=ContainerSpec(image="x"))))
    swarm.settle()
    assert only_error(swarm) == "no suitable node (no Docker engine on 2 nodes)"


def node_with_plugins(name: str, *plugins: str) -> Node:
    node = a_node(name)
    engine = _replace(node.description.engine, plugins=plugins)
    return _replace(node, description=_replace(node.description, engine=engine))


@pytest.mark.parametrize("required", ["Volume/nfs", "Network/weave", "Log/splunk"])
def test_volume_network_and_log_drivers_require_plugins(required: str) -> None:
    kind, name = required.split("/")
    others = ("Volume/local", "Network/bridge", "Log/json-file")
    swarm = make_cluster(node_with_plugins("lacks", *others), node_with_plugins("has", *others, f"{required}:latest"))
    mount = Mount(type=MountType.VOLUME, source="data", target="/data", volume_driver=name)
    network = swarm.create_network(
        "back", "10.9.0.0/24", driver=DriverConfig(name=name if kind == "Network" else "bridge")
    )
    task = TaskSpec(
        driver="fake",
        container=ContainerSpec(mounts=(mount,) if kind == "Volume" else ()),
        networks=(NetworkAttachmentConfig(target=network.id),) if kind == "Network" else (),
        log_driver=DriverConfig(name=name if kind == "Log" else ""),
    )
    swarm.create_service(a_service_spec(replicas=2, task=task))
    swarm.settle()
    assert tasks_per_node(swarm) == {"has": 2}
    swarm.change_node("has", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.settle()
    missing = f"no fake driver or {kind.lower()} plugin {name} on 1 node"
    assert only_error(swarm) == f"no suitable node (1 node not available for new tasks; {missing})"


def test_overlay_driver_of_docker_engine_does_not_qualify_node_for_cluster_overlay_network() -> None:
    swarm = make_cluster(
        node_with_plugins("engine", "Network/overlay"),
        node_with_plugins("quiet"),
        node_with_plugins("has", NodeCapability.OVERLAY),
    )
    network = swarm.create_network("wide", "10.9.0.0/24", driver=DriverConfig(name="overlay"))
    task = TaskSpec(driver="fake", networks=(NetworkAttachmentConfig(target=network.id),))
    swarm.create_service(a_service_spec(replicas=3, task=task))
    swarm.settle()
    assert tasks_per_node(swarm) == {"has": 3}
    swarm.change_node("has", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.settle()
    assert "no fake driver or overlay networks on 2 nodes" in only_error(swarm)


def test_node_that_reports_no_log_plugins_accepts_any_log_driver() -> None:
    swarm = make_cluster(node_with_plugins("quiet", "Volume/local"), node_with_plugins("other", "Log/json-file"))
    swarm.create_service(
        a_service_spec(replicas=2, task=TaskSpec(driver="fake", log_driver=DriverConfig(name="splunk")))
    )
    swarm.settle()
    assert tasks_per_node(swarm) == {"quiet": 2}


def test_constraints_select_nodes_and_track_label_changes() -> None:
    swarm = make_cluster(labeled_node("n1", disk="ssd"), labeled_node("n2", disk="hdd"))
    swarm.create_service(a_service_spec(replicas=3, task=spec_with_placement(constraints=("node.labels.disk==ssd",))))
    swarm.create_service(a_service_spec("none", task=spec_with_placement(constraints=("node.labels.disk==tape",))))
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 3}
    assert only_error(swarm, "none") == "no suitable node (scheduling constraints not satisfied on 2 nodes)"
    swarm.change_node("n2", spec=labeled_node("n2", disk="tape").spec)
    swarm.settle()
    assert tasks_per_node(swarm, "none") == {"n2": 1}


def test_platform_filter_supports_aliases_and_wildcards() -> None:
    swarm = MemorySwarm(1)
    for name, platform in (
        ("alias", Platform(architecture="amd64", os="linux")),
        ("wild", Platform(os="linux")),
        ("other", Platform(architecture="arm64", os="linux")),
    ):
        swarm.create_service(a_service_spec(name, task=spec_with_placement(platforms=(platform,))))
    swarm.settle()
    assert tasks_per_node(swarm, "alias") == tasks_per_node(swarm, "wild") == {"n1": 1}
    assert only_error(swarm, "other") == "no suitable node (unsupported platform on 1 node)"


def test_host_mode_port_is_used_once_per_node() -> None:
    swarm = MemorySwarm(2)
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST),))
    swarm.create_service(a_service_spec(replicas=3, endpoint=endpoint))
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 1, "n2": 1}
    assert only_error(swarm) == "no suitable node (host-mode port already in use on 2 nodes)"


def test_max_replicas_limits_tasks_per_node() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(a_service_spec(replicas=5, task=spec_with_placement(max_replicas=2)))
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 2, "n2": 2}
    assert only_error(swarm) == "no suitable node (max replicas per node limit exceed)"


def test_scheduling_error_counts_rejected_nodes_per_reason_most_frequent_first() -> None:
    small = a_node("n1", memory_bytes=GIB)
    drained = a_node("n2", spec=NodeSpec(availability=Availability.DRAIN))
    swarm = make_cluster(small, _replace(small, id=NodeId("n3")), drained)
    swarm.create_service(a_service_spec(task=spec_with_reservations(memory_bytes=4 * GIB)))
    swarm.settle()
    expected = "no suitable node (insufficient resources on 2 nodes; 1 node not available for new tasks)"
    assert only_error(swarm) == expected


def test_named_generic_resources_are_assigned_exclusively_and_survive_leader_change() -> None:
    node = a_node("n1")
    resources = _replace(node.description.resources, generic=(GenericResource(kind="gpu", names=("a", "b", "c")),))
    swarm = make_cluster(_replace(node, description=_replace(node.description, resources=resources)))
    swarm.create_service(
        a_service_spec(replicas=3, task=spec_with_reservations(generic=(GenericResource(kind="gpu", count=1),)))
    )
    swarm.settle()
    assert sorted(task.generic[0].names for task in swarm.running()) == [("a",), ("b",), ("c",)]
    held = swarm.running()[1]
    swarm.become_leader()
    swarm.settle()
    swarm.scale("web", 4)
    swarm.settle()
    assert only_error(swarm) == "no suitable node (insufficient resources on 1 node)"
    swarm.end_task(held, TaskState.FAILED)
    swarm.advance_time(10)
    assert sorted(task.generic[0].names for task in swarm.running()) == [("a",), ("b",), ("c",)]


def test_task_that_requests_generic_resource_by_name_stays_pending() -> None:
    node = a_node("n1")
    named = (GenericResource(kind="gpu", names=("a",)),)
    resources = _replace(node.description.resources, generic=named)
    swarm = make_cluster(_replace(node, description=_replace(node.description, resources=resources)))
    swarm.create_service(a_service_spec(task=spec_with_reservations(generic=named)))
    swarm.settle()
    assert only_error(swarm) == "no suitable node (insufficient resources on 1 node)"


def test_preferences_spread_across_label_values_first() -> None:
    swarm = make_cluster(
        labeled_node("n1", zone="a"),
        labeled_node("n2", zone="a"),
        labeled_node("n3", zone="a"),
        labeled_node("n4", zone="b"),
    )
    preferences = (SpreadPreference(descriptor="node.labels.zone"),)
    swarm.create_service(a_service_spec(replicas=6, task=spec_with_placement(preferences=preferences)))
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 1, "n2": 1, "n3": 1, "n4": 3}


def test_nested_preferences_spread_by_second_label_within_first() -> None:
    swarm = make_cluster(
        labeled_node("n1", zone="a", rack="1"),
        labeled_node("n2", zone="a", rack="2"),
        labeled_node("n3", zone="a", rack="2"),
        labeled_node("n4", zone="b", rack="1"),
    )
    preferences = tuple(SpreadPreference(descriptor=f"node.labels.{label}") for label in ("zone", "rack"))
    swarm.create_service(a_service_spec(replicas=8, task=spec_with_placement(preferences=preferences)))
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 2, "n2": 1, "n3": 1, "n4": 4}


def test_spread_preference_overflows_to_other_zones_when_one_zone_is_full() -> None:
    small = _replace(labeled_node("n1", zone="a"), description=a_node("n1", memory_bytes=5 * GIB).description)
    swarm = make_cluster(small, labeled_node("n2", zone="b"), labeled_node("n3", zone="c"))
    placement = Placement(
        preferences=(SpreadPreference(descriptor="node.labels.zone"),), constraints=("node.hostname!=n3",)
    )
    swarm.create_service(
        a_service_spec(replicas=7, task=_replace(spec_with_reservations(memory_bytes=2 * GIB), placement=placement))
    )
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 2, "n2": 5}


def test_node_is_avoided_after_five_task_failures_until_service_spec_changes() -> None:
    swarm = MemorySwarm(2, history=100)
    swarm.behavior = lambda task: TaskState.FAILED if task.node_id == "n1" else None
    swarm.create_service(a_service_spec("ballast", task=spec_with_placement(constraints=("node.hostname==n2",))))
    swarm.create_service(replicas=1, restart=RestartPolicy(delay_s=0))
    swarm.advance_time(1)

    def failed(version: int) -> list[str | None]:
        tasks = swarm.tasks(where=lambda task: task.status.state is TaskState.FAILED and task.spec_version == version)
        return [task.node_id for task in tasks]

    # The first node has no tasks, so the task moves to the other node only because the first is considered faulty.
    assert tasks_per_node(swarm) == {"n2": 1}
    assert failed(1) == ["n1"] * 5
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.CONTINUE))
    swarm.advance_time(1)
    assert tasks_per_node(swarm) == {"n2": 1}
    assert failed(2) == ["n1"] * 5


def test_node_without_disk_space_is_avoided_after_first_attempt() -> None:
    swarm = MemorySwarm(2)
    swarm.full = frozenset({"n1"})
    swarm.behavior = lambda task: TaskState.REJECTED if task.node_id == "n1" else None
    swarm.create_service(a_service_spec("ballast", task=spec_with_placement(constraints=("node.hostname==n2",))))
    swarm.create_service(replicas=1, restart=RestartPolicy(delay_s=0))
    swarm.advance_time(1)
    assert tasks_per_node(swarm) == {"n2": 1}
    assert [task.node_id for task in swarm.tasks() if lacked_disk_space(task.status)] == ["n1"]


def test_pending_tasks_are_scheduled_when_node_joins() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(replicas=3)
    swarm.settle()
    swarm.add_node("n1")
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 3}


def test_tasks_marked_for_shutdown_are_not_scheduled() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(replicas=3)
    swarm.settle()
    swarm.scale("web", 1)
    swarm.add_node("n1")
    swarm.settle()
    assert tasks_per_node(swarm) == {"n1": 1}
    assert len(swarm.tasks()) == 1
