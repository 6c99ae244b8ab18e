"""Tests for per-port settings in the route table."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder, filter_table_for_node
from swarmbus.dispatcher.core.sessions.port_access import find_port_access, list_tasks_after_node_change
from swarmbus.dispatcher.core.versions.specs import list_unstored_templates, needs_new_version
from swarmbus.gateway.core.discovery import render_prometheus_targets
from swarmbus.gateway.core.dns import Zone
from swarmbus.gateway.plane.worker import _build_backend_target
from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.messages.session import PortAccess
from swarmbus.kit.model.cluster_specs import ClusterIngressConfig, ClusterSpec
from swarmbus.kit.model.ids import ClusterId, NodeId, SecretId, ServiceId, TaskId
from swarmbus.kit.model.objects import Cluster, Endpoint, Node, PortStatus, Secret, Service, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    NodeSpec,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import NodeState, Role, TaskState
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, Transaction, build_update_op, create
from tests.support.simulated.convergence import a_node, a_service_spec

_replace = msgspec.structs.replace


class Harness:
    """A store with a service on two nodes, and its route table builder."""

    def __init__(self, ingress: IngressConfig, task: TaskSpec | None = None, *others: PortConfig) -> None:
        self._store = StoreState()
        self.state = StoreState()
        self._writes = 0
        ports = (PortConfig(target_port=80, published_port=8080, ingress=ingress), *others)
        spec = a_service_spec("web", task=task, endpoint=EndpointSpec(ports=ports))
        service = Service(
            id=ServiceId("s"), spec=spec, spec_version=1, endpoint=Endpoint(spec=spec.endpoint, ports=ports)
        )
        template = next(iter(list_unstored_templates(self.state, service)), None)
        assert template is not None
        nodes = [with_labels(a_node("n1"), power="3", edge="yes"), with_labels(a_node("n2"), power="much")]
        self.write(
            *map(create, nodes), create(service), create(template), *(create(running(f"t{n}", f"n{n}")) for n in (1, 2))
        )
        self.builder = RouteTableBuilder(self.state)

    def write(self, *ops: Op) -> None:
        self._writes += 1
        transaction = Transaction(client="test", sequence=self._writes, at=1.0, ops=ops)
        result, changes = self._store.apply(transaction)
        assert result.conflict is None, result
        for event in self.state.apply_committed_changes(result.version, changes, 1.0):
            if self._writes > 1:
                self.builder.on_store_event(self.state, event)

    def label(self, name: str, **labels: str) -> None:
        self.write(build_update_op(with_labels(self.state.nodes[NodeId(name)], **labels)))

    def label_service(self, labels: dict[str, str]) -> None:
        service = self.state.services[ServiceId("s")]
        spec = _replace(service.spec, annotations=_replace(service.spec.annotations, labels=labels))
        self.write(build_update_op(_replace(service, spec=spec)))
        self.builder.refresh(self.state)

    def route(self) -> Route:
        (route,) = self.builder.build_full_table().routes
        return route


def with_labels(node: Node, **labels: str) -> Node:
    return _replace(node, spec=NodeSpec(annotations=Annotations(labels=labels)))


def running(name: str, node: str) -> Task:
    status = TaskStatus(state=TaskState.RUNNING, ports=(PortStatus(target_port=80, port=20_001),))
    return Task(
        id=TaskId(name),
        service_id=ServiceId("s"),
        spec_version=1,
        slot=1,
        node_id=NodeId(node),
        desired_state=TaskState.RUNNING,
        status=status,
    )


def weights(route: Route) -> dict[str, float]:
    return {backend.task_id: backend.weight for backend in route.backends}


def test_backend_weight_comes_from_node_label() -> None:
    assert weights(Harness(IngressConfig(weight_label="power")).route()) == {"t1": 3.0, "t2": 1.0}


def test_backends_have_equal_weight_without_weight_label() -> None:
    assert weights(Harness(IngressConfig()).route()) == {"t1": 1.0, "t2": 1.0}


def test_label_change_updates_backend_weight() -> None:
    harness = Harness(IngressConfig(weight_label="power"))
    harness.label("n2", power="2.5")
    assert harness.builder.refresh(harness.state) is not None
    assert weights(harness.route()) == {"t1": 3.0, "t2": 2.5}


def test_route_lists_nodes_matching_port_constraints() -> None:
    harness = Harness(IngressConfig(nodes=("node.labels.edge==yes",)))
    assert harness.route().nodes == (NodeId("n1"),)
    harness.label("n2", edge="yes")
    assert harness.builder.refresh(harness.state) is not None
    assert harness.route().nodes == (NodeId("n1"), NodeId("n2"))
    node = harness.state.nodes[NodeId("n1")]
    harness.write(build_update_op(_replace(node, status=_replace(node.status, archived=True))))
    assert harness.builder.refresh(harness.state) is not None
    assert harness.route().nodes == (NodeId("n2"),)


def test_port_without_constraints_is_served_on_all_nodes() -> None:
    assert Harness(IngressConfig()).route().nodes is None


def test_service_uses_longest_drain_timeout_among_its_ports() -> None:
    builder = Harness(IngressConfig(drain_s=7.0)).builder
    assert builder.get_drain_timeout_s(ServiceId("s")) == 7.0
    assert builder.get_drain_timeout_s(ServiceId("other")) == 0.0


def test_only_running_tasks_of_published_services_are_routed() -> None:
    harness = Harness(IngressConfig())
    task = harness.state.tasks[TaskId("t1")]
    assert harness.builder.routes_to(task)
    assert not harness.builder.routes_to(_replace(task, status=_replace(task.status, state=TaskState.STARTING)))
    assert not harness.builder.routes_to(_replace(task, service_id=ServiceId("other")))


def test_mesh_traffic_is_encrypted_unless_cluster_selects_plain() -> None:
    harness = Harness(IngressConfig())
    assert {backend.is_private for backend in harness.route().backends} == {True}
    assert {backend.via for backend in harness.route().backends} == {""}, (
        "the node hasn't reported its gateway address yet"
    )
    harness.write(create(Cluster(id=ClusterId("c"), spec=ClusterSpec(ingress=ClusterIngressConfig(encrypted=False)))))
    assert harness.builder.refresh(harness.state) is not None
    assert {backend.is_private for backend in harness.route().backends} == {False}


def test_cluster_transparent_proxy_setting_applies_to_all_routes() -> None:
    harness = Harness(IngressConfig(drain_s=3.0))
    assert not harness.route().ingress.transparent
    harness.write(create(Cluster(id=ClusterId("c"), spec=ClusterSpec(ingress=ClusterIngressConfig(transparent=True)))))
    assert harness.builder.refresh(harness.state) is not None
    assert harness.route().ingress == IngressConfig(drain_s=3.0, transparent=True)


def test_routes_include_node_gateway_address_once_its_mesh_port_opens() -> None:
    harness = Harness(IngressConfig())
    harness.builder.record_gateway_mesh_port(harness.state, NodeId("n1"), 4711)
    assert harness.builder.refresh(harness.state) is not None
    assert {backend.task_id: backend.via for backend in harness.route().backends} == {"t1": "127.0.0.1:4711", "t2": ""}
    harness.builder.record_gateway_mesh_port(harness.state, NodeId("n1"), 4711)
    assert harness.builder.refresh(harness.state) is None, "a refresh without changes must produce no table"


def make_secret(number: int, data: bytes, name: str = "site") -> Secret:
    spec = SecretSpec(annotations=Annotations(name=name), data=data)
    return Secret(id=SecretId(f"{name}{number}"), spec=spec, number=number)


def test_gateways_receive_newest_certificate_version() -> None:
    harness = Harness(IngressConfig(tls_secret="Site"))
    assert harness.route().certificate == b""
    harness.write(create(make_secret(1, b"one")))
    assert harness.builder.refresh(harness.state) is not None
    assert harness.route().certificate == b"one"
    newer = make_secret(2, b"two")
    harness.write(
        build_update_op(_replace(harness.state.secrets[SecretId("site1")], superseded_by=newer.id)), create(newer)
    )
    assert harness.builder.refresh(harness.state) is not None
    assert harness.route().certificate == b"two"
    harness.write(create(make_secret(1, b"x", name="other")))
    assert harness.builder.refresh(harness.state) is None, "a secret that no port uses must not change the table"


def test_certificate_is_sent_only_to_nodes_serving_port() -> None:
    harness = Harness(IngressConfig(tls_secret="site", nodes=("node.labels.edge==yes",)))
    harness.write(create(make_secret(1, b"one")))
    harness.builder.refresh(harness.state)
    table = harness.builder.build_full_table()
    assert [route.certificate for route in filter_table_for_node(table, NodeId("n1")).routes] == [b"one"]
    assert [route.certificate for route in filter_table_for_node(table, NodeId("n2")).routes] == [b""]


def test_ingress_labels_configure_port_without_restarting_tasks() -> None:
    harness = Harness(IngressConfig())
    service = harness.state.services[ServiceId("s")]
    labels = {"swarmbus.ingress.80.host": "shop.example", "swarmbus.ingress.80.drain": "7s"}
    spec = _replace(service.spec, annotations=_replace(service.spec.annotations, labels=labels))
    assert not needs_new_version(service.spec, spec)
    harness.write(build_update_op(_replace(service, spec=spec)))
    change = harness.builder.refresh(harness.state)
    assert change is not None
    assert change.removed == ("8080/tcp",)
    assert [route.key for route in change.routes] == ["8080/tcp/s"]
    assert harness.route().ingress.drain_s == 7
    assert harness.builder.get_drain_timeout_s(ServiceId("s")) == 7
    assert harness.route().ingress.http is not None


def test_ingress_settings_change_does_not_restart_tasks() -> None:
    def spec(target_port: int, ingress: IngressConfig) -> ServiceSpec:
        ports = (PortConfig(target_port=target_port, published_port=8080, ingress=ingress),)
        return a_service_spec("web", endpoint=EndpointSpec(ports=ports))

    before = spec(80, IngressConfig())
    assert not needs_new_version(before, spec(80, IngressConfig(drain_s=5.0)))
    assert needs_new_version(before, spec(81, IngressConfig()))


def test_ingress_settings_change_reaches_gateways() -> None:
    harness = Harness(IngressConfig())
    service = harness.state.services[ServiceId("s")]
    assert service.endpoint is not None
    ports = tuple(_replace(port, ingress=IngressConfig(drain_s=5.0)) for port in service.endpoint.ports)
    harness.write(build_update_op(_replace(service, endpoint=_replace(service.endpoint, ports=ports))))
    assert harness.builder.refresh(harness.state) is not None
    assert harness.route().ingress.drain_s == 5.0


@pytest.mark.parametrize("port", [0, -1, 65_536, 1 << 40])
def test_task_that_reports_invalid_port_receives_no_traffic(port: int) -> None:
    harness = Harness(IngressConfig())
    task = harness.state.tasks[TaskId("t1")]
    status = _replace(task.status, ports=(PortStatus(target_port=80, port=port),))
    harness.write(build_update_op(_replace(task, status=status)))
    harness.builder.refresh(harness.state)
    assert [backend.task_id for backend in harness.route().backends] == ["t2"]


def test_loopback_task_address_is_not_advertised_to_gateways() -> None:
    harness = Harness(IngressConfig())
    for name, address in (("t1", "127.0.0.1"), ("t2", "10.7.7.7")):
        task = harness.state.tasks[TaskId(name)]
        ports = (PortStatus(target_port=80, port=20_001, address=address),)
        harness.write(build_update_op(_replace(task, status=_replace(task.status, ports=ports))))
    harness.builder.refresh(harness.state)
    assert [backend.addr for backend in harness.route().backends] == [
        harness.state.nodes[NodeId("n1")].status.addr,
        "10.7.7.7",
    ]


def report(harness: Harness, task: str, **status: object) -> None:
    before = harness.state.tasks[TaskId(task)]
    harness.write(build_update_op(_replace(before, status=_replace(before.status, **status))))
    harness.builder = RouteTableBuilder(harness.state)


def test_task_of_fake_driver_is_excluded_from_route_backends() -> None:
    harness = Harness(IngressConfig())
    report(harness, "t1", container_id="fake-t1")
    assert [backend.task_id for backend in harness.route().backends] == ["t2"]
    assert not harness.builder.routes_to(harness.state.tasks[TaskId("t1")])


@pytest.mark.parametrize(
    ("task", "address", "is_isolated"),
    [
        (TaskSpec(driver="docker"), "", True),
        (TaskSpec(driver="docker", driver_options={"network": "host"}), "", False),
        (TaskSpec(driver="process"), "", False),
        (TaskSpec(driver="process"), "10.0.1.5", True),
    ],
)
def test_route_backend_is_marked_isolated_unless_task_uses_host_network(
    task: TaskSpec, address: str, is_isolated: bool
) -> None:
    harness = Harness(IngressConfig(), task)
    report(harness, "t1", ports=(PortStatus(target_port=80, port=20_001, address=address),))
    assert harness.route().backends[0].is_isolated is is_isolated


@pytest.mark.parametrize(
    "ingress",
    [
        IngressConfig(allow=("192.0.2.0/24",)),
        IngressConfig(addresses=("127.0.0.1",)),
        IngressConfig(http=HttpConfig(basic_auth_secret="users")),
        IngressConfig(http=HttpConfig(forward_auth="login:80")),
    ],
)
def test_restricted_port_is_never_reached_directly(ingress: IngressConfig) -> None:
    harness = Harness(ingress)
    harness.write(create(Cluster(id=ClusterId("c"), spec=ClusterSpec(ingress=ClusterIngressConfig(encrypted=False)))))
    harness.label_service({"swarmbus.discovery": "true"})
    assert {(each.is_private, each.is_discoverable) for each in harness.route().backends} == {(True, False)}


@pytest.mark.parametrize("label", ["swarmbus.discovery", "traefik.enable"])
def test_tasks_are_open_and_listed_only_while_service_has_discovery_label(label: str) -> None:
    harness = Harness(IngressConfig())
    for labels, is_open in (({}, False), ({label: "True"}, True), ({label: "false"}, False)):
        harness.label_service(labels)
        routes = [harness.route()]
        assert {each.is_discoverable for each in routes[0].backends} == {is_open}
        assert (b"web" in render_prometheus_targets(routes)) is is_open
        assert (Zone(routes).find(("web",)) is not None) is is_open


def test_public_port_does_not_open_target_of_restricted_port() -> None:
    harness = Harness(IngressConfig(allow=("192.0.2.0/24",)), None, PortConfig(target_port=80, published_port=8081))
    harness.write(create(Cluster(id=ClusterId("c"), spec=ClusterSpec(ingress=ClusterIngressConfig(encrypted=False)))))
    harness.label_service({"swarmbus.discovery": "true"})
    routes = harness.builder.build_full_table().routes
    assert {(each.is_private, each.is_discoverable) for route in routes for each in route.backends} == {(True, False)}


@pytest.mark.parametrize("state", list(NodeState))
def test_data_plane_learns_whether_node_of_backend_is_down(state: NodeState) -> None:
    harness = Harness(IngressConfig())
    node = harness.state.nodes[NodeId("n2")]
    harness.write(build_update_op(_replace(node, status=_replace(node.status, state=state))))
    harness.builder.refresh(harness.state)
    route = to_data_plane_route(harness.route(), "n2", 1)
    (endpoint,) = (each for each in route.endpoints if each.node_id == "n2")
    assert _build_backend_target(endpoint, route.settings, "").is_node_down is (state is NodeState.DOWN)


def set_capabilities(harness: Harness, name: str, role: Role, *capabilities: NodeCapability) -> list[str]:
    """Return the tasks that the leader sends again after this change of a node."""
    old = harness.state.nodes[NodeId(name)]
    new = _replace(old, role=role, description=CAPABILITIES.add(a_node(name).description, frozenset(capabilities)))
    harness.write(build_update_op(new))
    return [each.id for each in list_tasks_after_node_change(harness.state, SimpleNamespace(old=old, new=new))]


@pytest.mark.parametrize(
    ("ingress", "labels", "access"),
    [
        (IngressConfig(), {}, PortAccess.MESH),
        (IngressConfig(), {"traefik.enable": "true"}, PortAccess.LISTED),
        (IngressConfig(allow=("192.0.2.0/24",)), {"traefik.enable": "true"}, PortAccess.RESTRICTED),
    ],
)
def test_ports_move_to_loopback_after_last_manager_is_upgraded(
    ingress: IngressConfig, labels: dict[str, str], access: PortAccess
) -> None:
    harness = Harness(ingress)
    harness.label_service(labels)
    set_capabilities(harness, "n2", Role.MANAGER)
    assert not set_capabilities(harness, "n1", Role.WORKER, NodeCapability.LOOPBACK_PORTS)
    assert set_capabilities(harness, "n2", Role.MANAGER, *NodeCapability) == ["t1"]
    assert find_port_access(harness.state, harness.state.tasks[TaskId("t1")]) == {"80/tcp": access}


def test_port_on_loopback_is_reached_only_through_its_gateway_on_unencrypted_mesh() -> None:
    harness = Harness(IngressConfig())
    harness.write(create(Cluster(id=ClusterId("c"), spec=ClusterSpec(ingress=ClusterIngressConfig(encrypted=False)))))
    assert not set_capabilities(harness, "n1", Role.MANAGER, NodeCapability.LOOPBACK_PORTS)
    task, port = harness.state.tasks[TaskId("t1")], PortStatus(target_port=80, port=20_001, address="127.0.0.1")
    harness.write(build_update_op(_replace(task, status=_replace(task.status, ports=(port,)))))
    harness.builder.refresh(harness.state)
    assert [each.is_private for each in harness.route().backends] == [True, False]


def test_native_process_without_firewall_is_reached_only_through_its_gateway_on_unencrypted_mesh() -> None:
    harness = Harness(IngressConfig(), TaskSpec(driver="process"))
    harness.write(create(Cluster(id=ClusterId("c"), spec=ClusterSpec(ingress=ClusterIngressConfig(encrypted=False)))))
    set_capabilities(harness, "n1", Role.MANAGER, NodeCapability.LOOPBACK_PORTS)
    set_capabilities(harness, "n2", Role.MANAGER, *NodeCapability)
    assert find_port_access(harness.state, harness.state.tasks[TaskId("t1")]) == {"80/tcp": PortAccess.MESH}
    (route,) = RouteTableBuilder(harness.state).build_full_table().routes
    assert [each.is_private for each in route.backends] == [True, False]
