"""Tests the subsets of backends that the gateways of a large cluster receive."""

from __future__ import annotations

import random
from collections import Counter
from types import SimpleNamespace
from zlib import crc32

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.pacing import (
    get_reconnection_delay_s,
    get_table_interval_s,
)
from swarmbus.dispatcher.core.routing.backend_subsets import (
    BACKENDS_PER_ROUTE,
    BUSY_GATEWAYS_MAX,
    GROUPS,
    RATE_HALF_LIFE_S,
    REPLACEMENT_INTERVAL_S,
    SUBSET_MIN,
    BackendSubsets,
    BusyGateways,
    GatewayGroups,
)
from swarmbus.dispatcher.core.sessions.sessions import AgentSessions
from swarmbus.kit.bus.channel import PAUSE_MAX_S
from swarmbus.kit.bus.session import PAUSES_PER_FAILOVER
from swarmbus.kit.messages.routes import Backend, Route, RouteTable
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.model.states import BalanceAlgorithm, DataPlane, Protocol
from tests.support.simulated.convergence import a_node


def make_backends(count, prefix="t", **fields):
    return tuple(
        Backend(task_id=f"{prefix}{each}", node_id=f"n{each}", addr="10.0.0.1", port=20000, **fields)
        for each in range(count)
    )


def make_subsets(backends, nodes=5000, **fields):
    route = Route(service_id="s", published_port=80, backends=backends, **fields)
    return BackendSubsets(RouteTable(epoch=1, full=True, routes=(route,)), nodes)


def get_subset(subsets, group):
    return tuple(each for each in subsets.build_group_table(group).routes[0].backends if not each.is_standby)


@pytest.mark.parametrize("nodes", [257, 300, 700, 1000, 5000])
@pytest.mark.parametrize("tasks", [5, 37, 150, 1001, 10_000])
def test_traffic_at_all_nodes_is_balanced(nodes, tasks):
    subsets, groups, shares = make_subsets(make_backends(tasks), nodes), GatewayGroups(), Counter()
    for group, members in Counter(groups.join() for _ in range(nodes)).items():
        subset = get_subset(subsets, group)
        assert len(set(subset)) == len(subset) <= max(SUBSET_MIN, BACKENDS_PER_ROUTE // nodes, tasks // 40)
        shares.update({each.task_id: members / len(subset) for each in subset})
    assert len(shares) == tasks
    assert max(shares.values()) <= 1.35 * nodes / tasks


def test_subset_has_each_version_and_only_usable_backends():
    backends = (
        *make_backends(100, "down", is_node_down=True),
        *make_backends(100, "draining", draining=True),
        *make_backends(100, "stable"),
        *make_backends(1, "canary", is_canary=True),
    )
    subsets = make_subsets(backends)
    for group in range(GROUPS):
        kinds = Counter(each.task_id.rstrip("0123456789") for each in get_subset(subsets, group))
        assert kinds == {"stable": SUBSET_MIN, "canary": 1}
    own = [each.task_id for more in subsets.get_own_backends("n7") for each in more.backends]
    assert own == ["down7", "draining7", "stable7"]


@pytest.mark.parametrize(("old", "age_s"), [(1, 5), (3, 5), (20, 3600)])
def test_every_gateway_keeps_an_old_backend_after_scaling_up(old, age_s):
    subsets = make_subsets((*make_backends(old, "old"), *make_backends(200, "new", created_at=age_s)))
    tables = [subsets.build_group_table(group).routes[0].backends for group in range(GROUPS)]
    for backends in tables:
        assert any(each.task_id.startswith("old") for each in backends)
        assert len({each.task_id for each in backends}) == len(backends)
        assert all(each.draining is each.is_standby for each in backends)
    assert len({each.task_id for backends in tables for each in backends if each.is_standby}) == old


def test_subset_spans_two_nodes_when_one_node_has_most_tasks():
    crowded = tuple(replace(each, node_id="big") for each in make_backends(20, "old"))
    subsets = make_subsets((*crowded, *make_backends(1, "new", created_at=1000)))
    for group in range(GROUPS):
        assert {each.node_id for each in subsets.build_group_table(group).routes[0].backends} == {"big", "n0"}


def test_backends_on_nodes_that_are_down_are_the_last_resort():
    assert len(get_subset(make_subsets(make_backends(100, is_node_down=True)), 0)) == SUBSET_MIN


@pytest.mark.parametrize(
    "fields",
    [
        {"ingress": IngressConfig(algorithm=BalanceAlgorithm.MAGLEV)},
        {"ingress": IngressConfig(http=HttpConfig(sticky_cookie="id"))},
        {"ingress": IngressConfig(weight_label="weight")},
        {"ingress": replace(IngressConfig(), plane=next(each for each in DataPlane if each is not DataPlane.USERLAND))},
        {"protocol": Protocol.UDP},
    ],
)
def test_port_that_depends_on_all_backends_has_no_subsets(fields):
    subsets = make_subsets(backends := make_backends(100), **fields)
    assert (get_subset(subsets, 3), subsets.get_own_backends("n1")) == (backends, ())


def test_group_that_a_gateway_left_is_filled_first():
    groups = GatewayGroups()
    joined = [groups.join() for _ in range(2 * GROUPS)]
    groups.leave(joined[9])
    assert groups.join() == joined[9]


def test_much_busier_gateway_replaces_the_idlest_one_at_a_limited_rate():
    busy = BusyGateways()
    for number in range(BUSY_GATEWAYS_MAX):
        busy.record_load(f"n{number}", 10 + number, 0)
    busy.record_load("similar", 20, 0)
    busy.record_load("edge1", 1000, 0)
    busy.record_load("edge2", 1000, 1)
    assert [node in busy for node in ("similar", "edge1", "edge2", "n0", "n1")] == [False, True, False, False, True]
    busy.record_load("edge2", 1000, REPLACEMENT_INTERVAL_S)
    busy.record_load("later", 1, 10 * RATE_HALF_LIFE_S)
    assert [node in busy for node in ("edge1", "edge2", "later")] == [True, True, True]


def test_only_urgent_changes_reach_a_large_cluster_quickly():
    assert [get_table_interval_s(5000, is_urgent=each) for each in (True, False)] == [1.5, 23.72]
    assert get_table_interval_s(20, is_urgent=False) == 0.05


def test_few_nodes_that_serve_a_port_get_all_of_its_backends():
    subsets = make_subsets(make_backends(100), nodes=5000)
    [route] = subsets._table.routes
    subsets = BackendSubsets(replace(subsets._table, routes=(replace(route, nodes=("edge",)),)), 5000)
    assert [len(subsets.get_own_backends(node)) for node in ("edge", "n1")] == [100, 1]


def test_subset_does_not_consist_of_consecutive_slots():
    backends = tuple(replace(each, task_id=f"{crc32(each.task_id.encode())}") for each in make_backends(100))
    newest = set(backends[-10:])
    assert not any(set(get_subset(make_subsets(backends), group)) <= newest for group in range(GROUPS))


@pytest.mark.parametrize(("count", "down_at"), [(3, 30.0), (GROUPS + 1, 44.0)])
def test_large_clusters_new_leader_waits_for_missing_nodes_while_others_reconnect(count, down_at):
    sessions = AgentSessions(random.Random(1), period_s=5.0)
    sessions.start_heartbeat_deadlines([a_node(f"n{each}") for each in range(count)], 0.0)
    sessions.register("n0", "", "session", 29.0)
    assert "n1" not in sessions.close_expired_sessions(29.9)
    assert [at for at in (30.0, 43.0, 44.0) if "n1" in sessions.close_expired_sessions(at)] == [down_at]


def test_deadline_of_a_large_clusters_node_covers_its_longest_wait_to_reconnect():
    delays = [get_reconnection_delay_s(SimpleNamespace(nodes=range(count))) for count in (500, 5000)]
    assert delays == [0, PAUSES_PER_FAILOVER * PAUSE_MAX_S]
    sessions = AgentSessions(random.Random(1), period_s=50.0)
    sessions.reconnection_delay_s = delays[1]
    sessions.record_heartbeat("n", sessions.register("n", "", "session", 0.0), 0.0)
    sessions.register("only registered", "", "session", 0.0)
    assert [len(sessions.close_expired_sessions(at)) for at in (310.0, 350.0, 500.0, 520.0)] == [0, 1, 0, 1]


def test_new_leader_waits_for_the_next_turn_of_a_node_whose_last_attempt_failed():
    sessions = AgentSessions(random.Random(1), period_s=50.0)
    sessions.reconnection_delay_s = round_s = PAUSES_PER_FAILOVER * PAUSE_MAX_S
    sessions.start_heartbeat_deadlines([a_node(f"n{each}") for each in range(GROUPS + 1)], 0.0)
    sessions.register("n0", "", "session", round_s)
    assert [len(sessions.close_expired_sessions(at)) for at in (2 * round_s + 10, 2 * round_s + 60)] == [0, GROUPS]
