"""After any sequence of full tables and incremental changes, the gateway has the latest route table."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmbus.gateway.core.load_balancing.route_table import MissedRouteUpdate, RouteTableChange, RouteTableReplica
from swarmbus.kit.messages.routes import Backend, Route, RouteTable
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId

backends = st.builds(
    lambda task, port, draining: Backend(
        task_id=TaskId(task), node_id=NodeId("n"), addr="127.0.0.1", port=port, draining=draining
    ),
    st.sampled_from("abcd"),
    st.integers(20_000, 20_004),
    st.booleans(),
)
tables = st.dictionaries(st.integers(80, 86), st.lists(backends, max_size=3), max_size=6).map(
    lambda ports: {
        route.key: route
        for route in (
            Route(service_id=ServiceId("s"), published_port=port, backends=tuple(found))
            for port, found in ports.items()
        )
    }
)


def between(epoch: int, before: dict[str, Route], now: dict[str, Route]) -> RouteTable:
    return RouteTable(
        epoch=epoch,
        full=False,
        routes=tuple(route for key, route in now.items() if before.get(key) != route),
        removed=tuple(key for key in before if key not in now),
    )


@given(st.lists(st.tuples(tables, st.booleans(), st.booleans()), min_size=1, max_size=12), st.integers(0, 1000))
def test_gateway_copy_of_route_table_matches_latest_table_from_leader(
    steps: list[tuple[dict[str, Route], bool, bool]], epoch: int
) -> None:
    replica = RouteTableReplica()
    mirror: dict[str, Route] = {}
    table: dict[str, Route] = {}
    must_be_full = True
    for wanted, full, is_lost in steps:
        epoch += 1
        full = full or must_be_full
        update = (
            RouteTable(epoch=epoch, full=True, routes=tuple(wanted.values())) if full else between(epoch, table, wanted)
        )
        table = wanted
        if is_lost:
            stale = dict(replica.routes)
            assert isinstance(replica.apply(between(epoch + 1, wanted, wanted)), MissedRouteUpdate), (
                "a change after a gap must be detected"
            )
            assert replica.routes == stale, "a change after a gap must not be applied"
            must_be_full = True
            continue
        change = replica.apply(update)
        must_be_full = False
        assert isinstance(change, RouteTableChange)
        if change.full:
            mirror = {}
        for key in change.removed:
            del mirror[key]
        mirror.update((route.key, route) for route in change.routes)
        assert replica.routes == table
        assert mirror == table, "applying only the changes must produce the same table"
        assert replica.epoch == epoch


@given(st.lists(st.binary(min_size=1, max_size=4), max_size=5))
def test_gateway_copy_of_route_table_keeps_revoked_keys_until_update_replaces_them(keys: list[bytes]) -> None:
    replica = RouteTableReplica()
    replica.apply(RouteTable(epoch=1, full=True, revoked=tuple(keys)))
    replica.apply(RouteTable(epoch=2, full=False))
    assert replica.revoked == frozenset(keys)
    replica.apply(RouteTable(epoch=3, full=False, revoked=(b"new",)))
    assert replica.revoked == {b"new"}
    replica.apply(RouteTable(epoch=1, full=True))
    assert replica.revoked == frozenset()


def test_gateway_keeps_the_last_mesh_address_that_a_new_leader_does_not_know() -> None:
    replica = RouteTableReplica()

    def apply(via: str, node: str = "n") -> str:
        backend = Backend(task_id=TaskId("t"), node_id=NodeId(node), addr="10.0.0.1", port=80, is_private=True, via=via)
        route = Route(service_id=ServiceId("s"), published_port=80, backends=(backend,))
        return replica.apply(RouteTable(epoch=1, full=True, routes=(route,))).routes[0].backends[0].via

    assert [apply(via) for via in ("", "10.0.0.1:1", "", "10.0.0.1:2", "")] == [
        "",
        *2 * ["10.0.0.1:1"],
        *2 * ["10.0.0.1:2"],
    ]
    assert apply("", "other") == ""
