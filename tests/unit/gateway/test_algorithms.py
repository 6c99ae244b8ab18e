"""Tests for the load balancing algorithms that a port can select."""

from __future__ import annotations

from collections import Counter

import pytest

from swarmbus.gateway.core.load_balancing.load_balancer import (
    LEAST_CONN,
    LOCAL_LEEWAY,
    MAGLEV,
    P2C,
    ROUND_ROBIN,
    SLOW_START_MIN_FRACTION,
    STRIKES_TO_EJECT,
    BackendPool,
    BackendTarget,
    LoadBalancingPolicy,
    RandomSource,
)
from swarmbus.gateway.core.load_balancing.maglev import build_lookup_table, hash_client_to_index


def target(name: str, *, weight: float = 1.0, local: bool = False, draining: bool = False) -> BackendTarget:
    return BackendTarget(name, "127.0.0.1", 8000, weight=weight, local=local, draining=draining)


def pool_of(rules: LoadBalancingPolicy, *targets: BackendTarget) -> BackendPool:
    pool = BackendPool(RandomSource(7))
    pool.replace(list(targets), 0.0, rules)
    return pool


def count_choices(pool: BackendPool, now: float = 0.0, times: int = 4000, *, keep_open: bool = False) -> Counter[str]:
    """Choose a task ``times`` times. With ``keep_open``, each connection remains open."""
    found: Counter[str] = Counter()
    for number in range(times):
        one = pool.choose_target(now, client=f"10.0.{number // 250}.{number % 250}")
        assert one is not None
        one.open += keep_open
        found[one.task_id] += 1
    return found


@pytest.mark.parametrize("algorithm", [P2C, LEAST_CONN, ROUND_ROBIN, MAGLEV])
def test_equal_weights_get_equal_shares(algorithm: str) -> None:
    counts = count_choices(
        pool_of(LoadBalancingPolicy(algorithm), *map(target, "abcd")), keep_open=algorithm != ROUND_ROBIN
    )
    assert set(counts) == set("abcd")
    assert max(counts.values()) < 1.25 * min(counts.values())


@pytest.mark.parametrize("algorithm", [P2C, LEAST_CONN, ROUND_ROBIN, MAGLEV])
def test_backend_with_triple_weight_gets_triple_connections(algorithm: str) -> None:
    counts = count_choices(
        pool_of(LoadBalancingPolicy(algorithm), target("light"), target("heavy", weight=3.0)), keep_open=True
    )
    assert 2.4 < counts["heavy"] / counts["light"] < 3.6


@pytest.mark.parametrize("algorithm", [P2C, ROUND_ROBIN])
def test_backend_weights_apply_when_there_are_no_open_connections(algorithm: str) -> None:
    counts = count_choices(pool_of(LoadBalancingPolicy(algorithm), target("light"), target("heavy", weight=3.0)))
    assert 2.4 < counts["heavy"] / counts["light"] < 3.6


@pytest.mark.parametrize("algorithm", [P2C, LEAST_CONN, ROUND_ROBIN, MAGLEV])
def test_load_balancer_skips_already_tried_draining_and_ejected_backends(algorithm: str) -> None:
    pool = pool_of(LoadBalancingPolicy(algorithm), *map(target, "abcd"), target("leaving", draining=True))
    for _ in range(STRIKES_TO_EJECT):
        pool.record_failure(pool.targets["b"], 0.0, timed_out=False)
    found = {one.task_id for n in range(300) if (one := pool.choose_target(0.0, (pool.targets["a"],), client=f"c{n}"))}
    assert found == {"c", "d"}


def test_least_connections_policy_chooses_least_busy_task() -> None:
    pool = pool_of(LoadBalancingPolicy(LEAST_CONN), *map(target, "abcdefgh"))
    for one in pool.targets.values():
        one.open = 3
    pool.targets["e"].open = 2
    assert set(count_choices(pool, times=50)) == {"e"}


def test_round_robin_cycles_evenly() -> None:
    pool = pool_of(LoadBalancingPolicy(ROUND_ROBIN), *map(target, "abc"))
    names = [pool.choose_target(0.0).task_id for _ in range(9)]  # type: ignore[union-attr]
    assert names == list("abc") * 3


def test_maglev_maps_client_to_same_task() -> None:
    pool = pool_of(LoadBalancingPolicy(MAGLEV), *map(target, "abcdefgh"))
    assert len({pool.choose_target(0.0, client="192.0.2.7") for _ in range(50)}) == 1


def test_maglev_is_consistent_across_gateways_regardless_of_task_order() -> None:
    one = pool_of(LoadBalancingPolicy(MAGLEV), *map(target, "abcdefgh"))
    other = pool_of(LoadBalancingPolicy(MAGLEV), *map(target, "hgfedcba"))
    for number in range(200):
        first, second = one.choose_target(0.0, client=f"c{number}"), other.choose_target(0.0, client=f"c{number}")
        assert first is not None
        assert second is not None
        assert first.task_id == second.task_id


def test_maglev_remaps_few_clients_when_task_leaves() -> None:
    names = [f"task-{number}" for number in range(10)]
    before, after = build_lookup_table(names, [1.0] * 10), build_lookup_table(names[:-1], [1.0] * 9)
    moved = sum(1 for one, other in zip(before, after, strict=True) if one != 9 and one != other)
    assert moved < 0.1 * len(before)


def test_maglev_table_gives_each_task_equal_share() -> None:
    table = build_lookup_table([f"t{number}" for number in range(50)], [1.0] * 50)
    counts = Counter(table)
    assert max(counts.values()) - min(counts.values()) <= 1
    assert 0 <= hash_client_to_index("2001:db8::1", len(table)) < len(table)


def test_slow_start_ramps_up_new_task() -> None:
    pool = pool_of(LoadBalancingPolicy(slow_start_s=10.0), *map(target, "abc"))
    pool.replace([*map(target, "abc"), target("new")], 100.0)
    full = 1000
    shares = [count_choices(pool, now)["new"] / full for now in (100.0, 105.0, 109.9)]
    assert shares[0] < 3 * SLOW_START_MIN_FRACTION
    assert 0.3 < shares[1] < 0.75
    assert 0.8 < shares[2] < 1.2


def test_slow_start_does_not_apply_to_initial_tasks() -> None:
    pool = pool_of(LoadBalancingPolicy(slow_start_s=10.0), *map(target, "ab"))
    assert pool.targets["a"].since < -1e9
    assert min(count_choices(pool).values()) > 1500


def test_local_first_policy_prefers_local_tasks_until_they_are_busier_than_remote_tasks() -> None:
    pool = pool_of(LoadBalancingPolicy(local_first=True), target("near", local=True), target("far"), target("farther"))
    assert set(count_choices(pool)) == {"near"}
    pool.targets["near"].open = LOCAL_LEEWAY + 1
    assert "near" not in count_choices(pool)


def test_local_first_falls_back_to_remote_tasks() -> None:
    pool = pool_of(
        LoadBalancingPolicy(local_first=True),
        target("near", local=True, draining=True),
        target("far"),
        target("farther"),
    )
    assert set(count_choices(pool)) == {"far", "farther"}
