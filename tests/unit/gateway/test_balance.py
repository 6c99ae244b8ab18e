"""Tests for choosing and ejecting backend tasks."""

from __future__ import annotations

from collections import Counter

from swarmbus.gateway.core.load_balancing.load_balancer import (
    EJECTION_FIRST_S,
    EJECTION_MAX_S,
    PROBE_S,
    STRIKES_TO_EJECT,
    BackendPool,
    BackendTarget,
    LoadBalancingPolicy,
    RandomSource,
)


def pool_of(*names: str) -> BackendPool:
    pool = BackendPool(RandomSource(7))
    pool.replace([BackendTarget(name, "127.0.0.1", 8000 + number) for number, name in enumerate(names)])
    return pool


def count_choices(pool: BackendPool, now: float, times: int = 200) -> Counter[str]:
    found: Counter[str] = Counter()
    for _ in range(times):
        target = pool.choose_target(now)
        assert target is not None
        found[target.task_id] += 1
    return found


def eject(pool: BackendPool, name: str, now: float) -> None:
    for _ in range(STRIKES_TO_EJECT):
        pool.record_failure(pool.targets[name], now, timed_out=False)


def test_less_busy_of_two_tasks_is_chosen() -> None:
    pool = pool_of("idle", "busy")
    pool.targets["busy"].open = 5
    assert set(count_choices(pool, 0.0)) == {"idle"}


def test_requests_avoid_backlogs_after_autoscaled_service_scales_out() -> None:
    def measure_backlogged_share(now: float, *, avoids_backlogs: bool) -> float:
        pool = pool_of("0")
        targets = [BackendTarget(str(number), "127.0.0.1", 8000 + number) for number in range(20)]
        pool.replace(targets, 0.0, LoadBalancingPolicy(avoids_backlogs=avoids_backlogs))
        for name, target in pool.targets.items():
            target.open = 500 if int(name) < 6 else 9
        choices = count_choices(pool, now, 5000)
        return sum(choices[str(number)] for number in range(6)) / choices.total()

    assert measure_backlogged_share(1.0, avoids_backlogs=True) < 0.002
    assert measure_backlogged_share(1.0, avoids_backlogs=False) > 0.05
    assert measure_backlogged_share(100.0, avoids_backlogs=True) > 0.05


def test_open_connections_are_balanced() -> None:
    pool = pool_of(*"abcdefgh")
    for _ in range(800):
        target = pool.choose_target(0.0)
        assert target is not None
        target.open += 1
    counts = [target.open for target in pool.targets.values()]
    assert max(counts) - min(counts) <= 6


def test_backend_already_tried_for_connection_is_not_chosen_again() -> None:
    pool = pool_of("a", "b")
    a, b = pool.targets.values()
    assert pool.choose_target(0.0, (a,)) is b
    assert pool.choose_target(0.0, (a, b)) is None


def test_draining_task_is_never_chosen() -> None:
    pool = BackendPool(RandomSource(1))
    pool.replace([BackendTarget("a", "h", 1, draining=True)])
    assert pool.choose_target(0.0) is None


def test_ejection_requires_three_consecutive_connection_failures() -> None:
    pool = pool_of("good", "bad", "other")
    bad = pool.targets["bad"]
    for _ in range(10):
        pool.record_failure(bad, 0.0, timed_out=False)
        pool.record_failure(bad, 0.0, timed_out=False)
        pool.record_success(bad)
    assert pool.ejected_count == 0
    eject(pool, "bad", 0.0)
    assert "bad" not in count_choices(pool, 0.0)


def test_single_timeout_ejects_task() -> None:
    pool = pool_of("a", "b", "c")
    pool.record_failure(pool.targets["a"], 0.0, timed_out=True)
    assert "a" not in count_choices(pool, 0.0)


def test_ejected_task_gets_one_probe_connection_at_a_time_until_it_recovers() -> None:
    pool = pool_of("a", "b", "c")
    eject(pool, "a", 0.0)
    later = 2 * EJECTION_FIRST_S
    assert count_choices(pool, later)["a"] == 1
    assert count_choices(pool, later + PROBE_S / 2)["a"] == 0
    assert count_choices(pool, later + PROBE_S)["a"] == 1
    pool.record_success(pool.targets["a"])
    assert count_choices(pool, later + PROBE_S)["a"] > 10
    assert pool.ejected_count == 0


def test_ejection_duration_grows_up_to_limit() -> None:
    pool = pool_of("a", "b", "c")
    now, before = 0.0, 0.0
    for _ in range(12):
        eject(pool, "a", now)
        lasts_s = pool.targets["a"].ejected_until - now
        assert lasts_s <= 1.2 * EJECTION_MAX_S
        assert lasts_s > before * 0.6
        before, now = lasts_s, pool.targets["a"].ejected_until
    assert before > 0.8 * EJECTION_MAX_S


def test_at_most_half_of_tasks_are_ejected() -> None:
    pool = pool_of("a", "b", "c", "d", "e")
    for name in "abcde":
        eject(pool, name, 0.0)
    assert pool.ejected_count == 2
    assert pool_with_only_task_ejected().choose_target(0.0) is not None


def pool_with_only_task_ejected() -> BackendPool:
    pool = pool_of("only")
    eject(pool, "only", 0.0)
    return pool


def test_ejected_task_is_used_when_no_other_remains() -> None:
    pool = pool_of("a", "b")
    eject(pool, "a", 0.0)
    b = pool.targets["b"]
    assert pool.choose_target(0.0, (b,)) is pool.targets["a"]


def test_backend_list_update_preserves_connection_counts_and_returns_removed_backends() -> None:
    pool = pool_of("a", "b")
    a, b = pool.targets.values()
    a.open, b.open = 3, 4
    left = pool.replace([BackendTarget("a", a.addr, a.port, draining=True)])
    assert left == [b]
    assert pool.targets["a"] is a
    assert a.draining
    assert a.open == 3


def test_task_with_new_address_is_treated_as_new_backend() -> None:
    pool = pool_of("a")
    old = pool.targets["a"]
    assert pool.replace([BackendTarget("a", "127.0.0.2", 9)]) == [old]
    assert pool.targets["a"] is not old
