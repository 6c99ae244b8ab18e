"""Tests that the activity feed groups repeated events, including those of autoscaling."""

from __future__ import annotations

from typing import Any

from swarmbus.web.core.activity_feed import LINES_MAX, MERGE_WINDOW_S, SCALING_LINES_MAX, ActivityFeed


def task(
    slot: int, state: str, *, attempt: int = 0, why: str = "", number: int = 0, status: str = "good"
) -> dict[str, Any]:
    name = f"web.{slot}"
    location = {"node_name": "alpha", "since": 1.0 + slot}
    return {
        "id": f"{name}-{number}",
        "service": "web",
        "name": name,
        "state": state,
        "standing": status,
        "attempt": attempt,
        "why": why,
        "cause": why,
        **location,
    }


def node(name: str, state: str = "ready") -> dict[str, Any]:
    return {"id": name, "name": name, "state": state, "availability": "active", "standing": "good"}


def dashboard_state(
    *tasks: dict[str, Any],
    nodes: tuple[dict[str, Any], ...] = (),
    leader: str = "alpha",
    services: tuple[dict[str, Any], ...] = (),
) -> dict[str, Any]:
    return {"tasks": list(tasks), "nodes": list(nodes), "leader": leader, "services": list(services)}


def texts(lines: list[dict[str, Any]]) -> list[str]:
    return [line["text"] for line in lines]


def test_repeated_task_failures_are_grouped_in_one_line() -> None:
    feed = ActivityFeed()
    feed.update_and_list_entries(dashboard_state(), 0.0)
    for number in range(30):
        feed.update_and_list_entries(dashboard_state(task(1, "starting", number=number)), 5.0 * number)
        lines = feed.update_and_list_entries(
            dashboard_state(task(1, "failed", attempt=number, why="exit code 1", number=number)), 5.0 * number
        )
    assert texts(lines) == ["web.1 failed 30 times, last on alpha: exit code 1"]


def test_task_starts_are_grouped_by_time() -> None:
    feed = ActivityFeed()
    feed.update_and_list_entries(dashboard_state(), 0.0)
    feed.update_and_list_entries(dashboard_state(task(1, "running")), 1.0)
    assert texts(feed.update_and_list_entries(dashboard_state(task(1, "running"), task(2, "running")), 2.0)) == [
        "web: 2 tasks started"
    ]
    later = feed.update_and_list_entries(
        dashboard_state(task(1, "running"), task(2, "running"), task(3, "running")), 3.0 + MERGE_WINDOW_S
    )
    assert texts(later) == ["web.3 started on alpha", "web: 2 tasks started"]


def test_restarted_task_is_not_reported_as_started_until_it_is_stable() -> None:
    feed = ActivityFeed()
    feed.update_and_list_entries(dashboard_state(), 0.0)
    feed.update_and_list_entries(dashboard_state(task(1, "failed", attempt=3, status="bad", number=1)), 1.0)
    lines = feed.update_and_list_entries(dashboard_state(task(1, "running", attempt=4, status="bad", number=2)), 2.0)
    assert texts(lines) == ["web.1 failed 4 times, last on alpha"]
    lines = feed.update_and_list_entries(dashboard_state(task(1, "running", attempt=4, number=2)), 20.0)
    assert texts(lines)[0] == "web.1 started on alpha"


def test_feed_includes_initial_state_and_node_events() -> None:
    feed = ActivityFeed()
    first = dashboard_state(task(1, "running"), nodes=(node("a"), node("b")))
    assert texts(feed.update_and_list_entries(first, 100.0)) == ["web.1 started on alpha"]
    now = dashboard_state(task(1, "running"), nodes=(node("a", "down"), node("c")), leader="")
    assert set(texts(feed.update_and_list_entries(now, 101.0))) == {
        "web.1 started on alpha",
        "node a is down",
        "node b was removed",
        "node c joined",
        "the leader was lost",
    }


def test_activity_feed_length_is_limited() -> None:
    feed = ActivityFeed()
    feed.update_and_list_entries(dashboard_state(), 0.0)
    for number in range(3 * LINES_MAX):
        lines = feed.update_and_list_entries(dashboard_state(nodes=(node(f"n{number}"),)), float(number))
    assert len(lines) == LINES_MAX


def autoscaled(desired: int, name: str = "web", *, updating: bool = False) -> dict[str, Any]:
    scaling = {"pinned": False, "reason": f"{20 * desired} requests in flight", "changed_at": 0}
    return {"id": name, "name": name, "desired": desired, "scaling": scaling, "updating": updating}


def test_autoscaling_decisions_and_their_tasks_appear_as_one_line() -> None:
    feed = ActivityFeed()
    for number, desired in enumerate((2, 5, 3, 7)):
        tasks = [task(slot, "running", number=number) for slot in range(desired)]
        tasks += [task(8, "shutdown", number=number), task(9, "pending", number=number)]
        lines = feed.update_and_list_entries(dashboard_state(*tasks, services=(autoscaled(desired),)), 400.0 * number)
    assert texts(lines) == ["web scaled to 7 replicas (3 recent changes): 140 requests in flight"]


def test_autoscaled_service_still_reports_task_problems_and_updates() -> None:
    feed, services = ActivityFeed(), (autoscaled(2),)
    feed.update_and_list_entries(dashboard_state(services=services), 0.0)
    problems = (task(1, "failed", why="exit code 1"), task(2, "pending", why="no node can run it"))
    feed.update_and_list_entries(dashboard_state(*problems, services=services), 1.0)
    updating = dashboard_state(task(3, "running"), services=(autoscaled(2, updating=True),))
    assert texts(feed.update_and_list_entries(updating, 2.0)) == [
        "web.3 started on alpha",
        "web.2 is pending on alpha: no node can run it",
        "web.1 failed on alpha: exit code 1",
    ]


def test_autoscaling_of_many_services_does_not_displace_failure() -> None:
    feed = ActivityFeed()
    feed.update_and_list_entries(dashboard_state(task(1, "failed", why="exit code 1")), 0.0)
    services = tuple(autoscaled(2, f"s{number}") for number in range(2 * LINES_MAX))
    lines = texts(feed.update_and_list_entries(dashboard_state(services=services), 10.0))
    assert (len(lines), lines[-1]) == (SCALING_LINES_MAX + 1, "web.1 failed on alpha: exit code 1")
