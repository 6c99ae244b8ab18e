"""Tests that route and overlay tables agree on forwarded ports, and expose only published ports."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.routing.forwarded_ports import FORWARDED_PORTS
from swarmbus.dispatcher.core.routing.overlay_table import GATEWAY_NETWORK, OverlayTableBuilder
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.overlay import OverlayNode, OverlayTask, WatchOverlays
from swarmbus.kit.messages.routes import Backend
from swarmbus.kit.model.cluster_specs import ClusterIngressConfig, ClusterSpec, NetworkingConfig
from swarmbus.kit.model.ids import ClusterId, NetworkId, NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import (
    Cluster,
    Endpoint,
    Network,
    NetworkAddresses,
    Node,
    NodeStatus,
    PortStatus,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import NodeState, Protocol, PublishMode, TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, build_update_op, create

NODE, NETWORK, SERVICE, ADDRESS = NodeId("n1"), NetworkId("back"), ServiceId("web"), "10.0.0.5"
PORTS = (
    PortConfig(target_port=80, published_port=8080),
    PortConfig(target_port=53, published_port=53, protocol=Protocol.UDP),
    PortConfig(target_port=81, published_port=8081, publish_mode=PublishMode.HOST),
    PortConfig(target_port=82),
)
IN_KERNEL = WatchOverlays(public_key=bytes(32), port=4245, plain_port=4246, tunnel="wireguard")


def build_tables(
    tunnel_endpoint: WatchOverlays = IN_KERNEL,
    *,
    driver: str = "overlay",
    encrypted: bool = True,
    address: str = "",
    container_id: str = "",
) -> tuple[OverlayNode | None, OverlayTask | None, Backend]:
    """Return the table entries for a node and its single task, which publishes port 8080."""
    state = StoreState()
    task_spec = TaskSpec(networks=(NetworkAttachmentConfig(target=NETWORK),))
    named = Annotations(name="web")
    spec = ClusterSpec(
        ingress=ClusterIngressConfig(encrypted=encrypted), networking=NetworkingConfig(overlay_encrypted=encrypted)
    )
    objects = (
        Cluster(id=ClusterId("c"), spec=spec),
        Network(id=NETWORK, spec=NetworkSpec(annotations=Annotations(name="b"), driver=DriverConfig(name=driver))),
        Node(id=NODE, status=NodeStatus(addr="192.0.2.1", state=NodeState.READY)),
        Service(id=SERVICE, spec=ServiceSpec(annotations=named, task=task_spec), endpoint=Endpoint(ports=PORTS)),
        SpecVersion(
            id=build_spec_version_id(SERVICE, 1), service_id=SERVICE, version=1, annotations=named, task=task_spec
        ),
        Task(
            id=TaskId("t1"),
            service_id=SERVICE,
            spec_version=1,
            node_id=NODE,
            networks=(NetworkAddresses(network_id=NETWORK, addresses=(ADDRESS,)),),
            status=TaskStatus(
                state=TaskState.RUNNING,
                ports=(PortStatus(target_port=80, port=32001, address=address),),
                container_id=container_id,
            ),
        ),
    )
    result, _ = state.apply(Transaction(client="t", sequence=1, at=1.0, ops=tuple(map(create, objects))))
    assert result.conflict is None
    overlays = OverlayTableBuilder(state)
    overlays.set_tunnel_endpoint(state, NODE, tunnel_endpoint)
    overlays.refresh(state)
    table = overlays.build_full_table(frozenset({NETWORK, GATEWAY_NETWORK}))
    routes = RouteTableBuilder(state)
    routes.record_gateway_mesh_port(state, NODE, 4240)
    routes.refresh(state)
    (backend,) = next(route.backends for route in routes.build_full_table().routes if route.published_port == 8080)
    return next(iter(table.nodes), None), next(iter(table.tasks), None), backend


def test_route_and_overlay_tables_agree_on_forwarded_port() -> None:
    node, task, backend = build_tables()
    assert node is not None
    assert task is not None
    address, _, port = backend.entrance.rpartition(":")
    assert address == node.room
    assert task.entrances == {int(port): 80}, "only the port that gateways serve may be forwarded"
    assert int(port) in FORWARDED_PORTS


def test_overlay_namespace_gets_no_address_when_wireguard_runs_in_userspace() -> None:
    tunnel_endpoint = WatchOverlays(public_key=bytes(32), port=4245, plain_port=4246, tunnel="wireguard-go")
    node, _, _ = build_tables(tunnel_endpoint)
    assert node is not None
    assert not node.room
    node, _, _ = build_tables(tunnel_endpoint, encrypted=False)
    assert node is not None
    assert node.room, "the namespace must have an address only if the kernel forwards its traffic"


def test_task_on_docker_bridge_network_gets_no_forwarded_port() -> None:
    _, _, backend = build_tables(driver="bridge")
    assert backend.entrance == ""


def test_unencrypted_route_goes_directly_to_task_unless_its_address_is_private() -> None:
    _, _, backend = build_tables(encrypted=False)
    assert (backend.is_private, backend.via, backend.entrance) == (False, "", "")
    _, _, backend = build_tables(encrypted=False, address=ADDRESS)
    assert (backend.is_private, backend.via) == (True, "192.0.2.1:4240")
    assert backend.entrance


def test_tunnel_key_must_be_unique_among_live_nodes() -> None:
    state, other = StoreState(), NodeId("n2")
    nodes = tuple(Node(id=each, status=NodeStatus(addr="192.0.2.1", state=NodeState.READY)) for each in (NODE, other))
    state.apply(Transaction(client="t", sequence=1, at=1.0, ops=tuple(map(create, nodes))))
    overlays = OverlayTableBuilder(state)
    overlays.set_tunnel_endpoint(state, NODE, IN_KERNEL)
    with pytest.raises(InvalidArgument, match="another node"):
        overlays.set_tunnel_endpoint(state, other, IN_KERNEL)
    gone = replace(state.nodes[NODE], status=NodeStatus(addr="192.0.2.1", state=NodeState.DOWN))
    state.apply(Transaction(client="t", sequence=2, at=2.0, ops=(build_update_op(gone),)))
    overlays.set_tunnel_endpoint(state, other, IN_KERNEL)


def test_invalid_tunnel_key_is_rejected_and_invalid_container_id_is_not_used_as_dns_name() -> None:
    with pytest.raises(InvalidArgument, match="must be 32 bytes long"):
        build_tables(replace(IN_KERNEL, public_key=b"key"))
    for container_id, is_name in (("0123456789abcdef", True), ("example.org", False), ("vault", False)):
        _, task, _ = build_tables(container_id=container_id)
        assert task is not None
        assert (container_id[:12] in task.names) is is_name
