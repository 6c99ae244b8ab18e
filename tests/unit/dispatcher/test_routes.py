"""Tests for the route table sent to gateways: revoked node keys and task locations."""

from __future__ import annotations

from swarmbus.dispatcher.core.routing.routes import CONFIG_BYTES_MAX, RouteTableBuilder
from swarmbus.gateway.core.load_balancing.route_table import RouteTableReplica
from swarmbus.kit.model.ids import ClusterId, NodeId, SecretId, ServiceId
from swarmbus.kit.model.objects import Cluster, Endpoint, RevokedCertificate, Secret, Service
from swarmbus.kit.model.specs import Annotations, EndpointSpec, IngressConfig, PortConfig, SecretSpec, ServiceSpec
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import ANY_VERSION, Action, Transaction, build_remove_op, create


def cluster_with(*keys: bytes) -> Cluster:
    revoked = tuple(RevokedCertificate(node_id=NodeId("gone"), public_key=key, expires_at=1e12) for key in keys)
    return Cluster(id=ClusterId("c"), revoked=revoked)


def state_with(cluster: Cluster) -> StoreState:
    state = StoreState()
    state.apply(Transaction(client="t", sequence=1, at=1.0, ops=(create(cluster),)))
    return state


def test_full_route_table_lists_all_revoked_node_keys() -> None:
    table = RouteTableBuilder(state_with(cluster_with(b"a", b"b"))).build_full_table()
    assert (table.revoked, set(RouteTableReplica().apply(table).removed_nodes)) == ((b"a", b"b"), {"gone"})


def website(number: int) -> Service:
    """Return a service with a TLS certificate on its port."""
    port = PortConfig(target_port=80, published_port=number, ingress=IngressConfig(tls_secret="long"))
    spec = ServiceSpec(annotations=Annotations(name=f"s{number}"), endpoint=EndpointSpec(ports=(port,)))
    return Service(id=ServiceId(f"s{number}"), spec=spec, endpoint=Endpoint(spec=spec.endpoint, ports=(port,)))


def test_routes_are_omitted_when_route_table_would_exceed_size_limit() -> None:
    secret = Secret(id=SecretId("long"), spec=SecretSpec(annotations=Annotations(name="long"), data=b"x" * 500_000))
    most = CONFIG_BYTES_MAX // 500_000
    services = [website(number) for number in range(1, most + 3)]
    state = StoreState()
    state.apply(Transaction(client="t", sequence=1, at=1.0, ops=(create(secret), *map(create, services))))
    builder = RouteTableBuilder(state)
    assert [route.published_port for route in builder.build_full_table().routes] == [*range(1, most + 1)]
    assert [problem.port for problem in builder.get_port_problems()] == [f"{most + 1}/tcp", f"{most + 2}/tcp"]
    state.apply(Transaction(client="t", sequence=2, at=1.0, ops=(build_remove_op(services[0], base=ANY_VERSION),)))
    builder.on_store_event(
        state, ObjectChangeEvent(action=Action.REMOVE, table=Table.SERVICE, old=services[0], new=None)
    )
    while builder.is_stale:
        builder.refresh(state)
    assert [route.published_port for route in builder.build_full_table().routes] == [*range(2, most + 2)]
    assert [problem.port for problem in builder.get_port_problems()] == [f"{most + 2}/tcp"]


def test_route_update_includes_revoked_keys_only_when_they_change() -> None:
    old, new = cluster_with(b"a"), cluster_with(b"a", b"b")
    builder = RouteTableBuilder(state_with(old))
    event = ObjectChangeEvent(action=Action.UPDATE, table=Table.CLUSTER, old=old, new=new)
    state = state_with(new)
    builder.on_store_event(state, event)
    table = builder.refresh(state)
    assert table is not None
    assert (table.full, table.revoked, table.epoch) == (False, (b"a", b"b"), builder.epoch)
    assert set(table.removed_nodes) == {"gone"}
    builder.on_store_event(state, event)
    assert builder.refresh(state) is None
