"""Tests conversion of objects to Docker's JSON."""

from __future__ import annotations

import json
from ipaddress import ip_interface
from math import inf, nan

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.messages.supervise import Facts
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec, ExternalCa
from swarmbus.kit.model.ids import ClusterId, NetworkId, NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import (
    Cluster,
    Endpoint,
    EngineDescription,
    Meta,
    Network,
    NetworkAddresses,
    Node,
    NodeDescription,
    PortStatus,
    RootCa,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    EndpointSpec,
    GlobalJob,
    IpamConfig,
    NetworkSpec,
    PortConfig,
    TaskSpec,
)
from swarmbus.kit.model.states import PublishMode, Role, TaskState
from swarmbus.web.core import to_docker
from swarmbus.web.core.attachments import NetworkAddressFormatter
from swarmbus.web.core.dashboard_state import build_dashboard_state
from swarmbus.web.core.from_docker import parse_swarm_spec


def test_desired_task_count_of_global_job_excludes_completed_tasks() -> None:
    job = Service(id=ServiceId("job"), spec=replace(service_spec("job"), mode=GlobalJob()))
    counts = ServiceStatus(service_id=job.id, desired=5, running=1, completed=3)
    document = to_docker.service_to_json(job, NetworkAddressFormatter(), counts)["ServiceStatus"]
    assert document == {"RunningTasks": 1, "DesiredTasks": 2, "CompletedTasks": 3}


@pytest.mark.parametrize(("wanted", "expected"), [(TaskState.COMPLETE, {"Index": 0}), (TaskState.RUNNING, None)])
def test_first_job_run_has_iteration_index_zero(wanted: TaskState, expected: object) -> None:
    task = Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1, desired_state=wanted)
    assert to_docker.task_to_json(task, {}, NetworkAddressFormatter(), published=()).get("JobIteration") == expected


@pytest.mark.parametrize(("name", "expected"), [("docker", "28.2.2"), ("swarmbus", "swarmbus 28.2.2")])
def test_non_docker_engine_version_includes_engine_name(name: str, expected: str) -> None:
    description = NodeDescription(engine=EngineDescription(name=name, version="28.2.2"))
    converted = to_docker.node_to_json(Node(id=NodeId("n"), description=description), RootCa())
    assert converted["Description"]["Engine"]["EngineVersion"] == expected


NETWORK = Network(
    id=NetworkId("n1"),
    spec=NetworkSpec(annotations=Annotations(name="front"), driver=DriverConfig(name="overlay")),
    ipam=(IpamConfig(subnet="10.0.3.0/24", gateway="10.0.3.1"), IpamConfig(subnet="fd00:3::/64")),
)
HELD = (
    NetworkAddresses(network_id=NETWORK.id, addresses=("10.0.3.7", "fd00:3::7")),
    NetworkAddresses(network_id=NetworkId("gone"), addresses=("10.0.9.9",)),
)
WITH_PREFIX = ["10.0.3.7/24", "fd00:3::7/64", "10.0.9.9/32"]


def test_network_addresses_include_prefix_length() -> None:
    """Go clients parse them as ``netip.Prefix`` and Prometheus uses ``ParseCIDR``, so a bare address breaks the whole
    list.
    """
    found = Service(id=ServiceId("s"), spec=service_spec("web", image="x"), endpoint=Endpoint(virtual_ips=HELD))
    document = to_docker.service_to_json(found, NetworkAddressFormatter((NETWORK,)))["Endpoint"]["VirtualIPs"]
    assert [each["Addr"] for each in document] == WITH_PREFIX
    assert all("/" in each["Addr"] and ip_interface(each["Addr"]) for each in document)
    task = Task(id=TaskId("t"), service_id=found.id, spec_version=1, networks=HELD)
    held = to_docker.task_to_json(task, {}, NetworkAddressFormatter((NETWORK,)), published=())["NetworksAttachments"]
    assert [address for each in held for address in each["Addresses"]] == WITH_PREFIX
    assert held[0]["Network"]["Spec"]["Name"] == "front"
    assert held[0]["Network"]["DriverState"] == {"Name": "overlay"}
    assert held[0]["Network"]["IPAMOptions"]["Configs"][0] == {"Subnet": "10.0.3.0/24", "Gateway": "10.0.3.1"}
    assert held[1]["Network"] == {"ID": "gone"}


def test_service_endpoint_includes_host_mode_ports() -> None:
    ports = (
        PortConfig(target_port=80, published_port=8080),
        PortConfig(target_port=90, published_port=9090, publish_mode=PublishMode.HOST),
    )
    spec = replace(service_spec("web", image="x"), endpoint=EndpointSpec(ports=ports))
    for allocated in (ports, ports[:1]):
        found = Service(id=ServiceId("s"), spec=spec, endpoint=Endpoint(ports=allocated))
        document = to_docker.service_to_json(found, NetworkAddressFormatter())["Endpoint"]["Ports"]
        assert [(each["PublishedPort"], each["PublishMode"]) for each in document] == [
            (8080, "ingress"),
            (9090, "host"),
        ]


def test_task_port_status_lists_only_host_mode_ports() -> None:
    """Otherwise, Prometheus would scrape ingress ports twice."""
    ports = (
        PortConfig(target_port=80, published_port=8080),
        PortConfig(target_port=90, published_port=9090, publish_mode=PublishMode.HOST),
    )
    spec = SpecVersion(
        id=build_spec_version_id(ServiceId("s"), 1),
        service_id=ServiceId("s"),
        version=1,
        annotations=Annotations(name="web"),
        task=TaskSpec(),
        endpoint=EndpointSpec(ports=ports),
    )
    status = TaskStatus(ports=(PortStatus(target_port=80, port=32770), PortStatus(target_port=90, port=9090)))
    task = Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1, status=status)
    document = to_docker.task_to_json(task, {}, NetworkAddressFormatter(), to_docker.get_host_mode_ports(spec))[
        "Status"
    ]["PortStatus"]["Ports"]
    assert [each["PublishedPort"] for each in document] == [9090]


@pytest.mark.parametrize("timestamp", [nan, inf, -inf, 1e300, -1e300, -5.0, 2.6e11])
def test_invalid_timestamps_do_not_break_serialization(timestamp: float) -> None:
    status = TaskStatus(state=TaskState.FAILED, error="oh", timestamp=timestamp)
    task = Task(
        id=TaskId("t"), service_id=ServiceId("s"), spec_version=1, status=status, meta=Meta(created_at=timestamp)
    )
    assert (
        to_docker.task_to_json(task, {}, NetworkAddressFormatter(), published=())["Status"]["Timestamp"]
        == "0001-01-01T00:00:00Z"
    )
    document = json.loads(json.dumps(build_dashboard_state((), (), (), (task,), (), now=1.0), allow_nan=False))
    assert (document["tasks"][0]["since"], document["tasks"][0]["created"]) == (0, 0)


def test_cluster_spec_round_trips_through_docker_json() -> None:
    signer = ExternalCa(url="https://ca.example", options={"profile": "node"}, ca_cert=b"-----BEGIN CERTIFICATE-----")
    spec = ClusterSpec(
        annotations=Annotations(name="default", labels={"a": "b"}),
        ca=CaConfig(node_cert_expiry_s=7200.0, external_cas=(signer,), force_rotate=2),
        log_driver=DriverConfig(name="syslog", options={"tag": "x"}),
        auto_lock_managers=True,
    )
    assert parse_swarm_spec(to_docker.swarm_spec_to_json(Cluster(id=ClusterId("c"), spec=spec)), spec) == spec


@pytest.mark.parametrize(("remote", "expected"), [("10.0.0.5:4242", "10.0.0.5"), ("[fd00::5]:4242", "fd00::5")])
def test_node_addr_has_no_port_or_brackets(remote: str, expected: str) -> None:
    facts = Facts(
        node_id=NodeId("n"), cluster_id=ClusterId("c"), role=Role.WORKER, certificates_dir="", remote_addr=remote
    )
    assert to_docker.build_swarm_info(facts, None, ())["NodeAddr"] == expected
