"""Tests that the activity feed groups repeated events, and that task resource usage is summed by node."""

from __future__ import annotations

from typing import Any

from swarmbus.kit.messages.exec import Measured
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.web.core.activity_feed import LINES_MAX, MERGE_WINDOW_S, ActivityFeed
from swarmbus.web.core.resource_usage import ResourceUsage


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
        **location,
    }


def node(name: str, state: str = "ready") -> dict[str, Any]:
    return {"id": name, "name": name, "state": state, "availability": "active", "standing": "good"}


def dashboard_state(
    *tasks: dict[str, Any], nodes: tuple[dict[str, Any], ...] = (), leader: str = "alpha"
) -> dict[str, Any]:
    return {"tasks": list(tasks), "nodes": list(nodes), "leader": leader}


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


def test_resource_usage_needs_two_samples_and_is_summed_by_node() -> None:
    use, (one, two), node_id = ResourceUsage(), (TaskId("a"), TaskId("b")), NodeId("n")
    task_nodes = {one: node_id, two: node_id}
    for task_id in task_nodes:
        use.add(task_id, Measured(at=10.0, cpu_s=1.0, memory_bytes=100))
    use.record_node_usage(task_nodes)
    assert use.to_json() == {"tasks": {}, "nodes": {}, "hosts": {}}
    use.add(one, Measured(at=12.0, cpu_s=2.0, memory_bytes=200))
    use.add(two, Measured(at=12.0, cpu_s=1.5, memory_bytes=300))
    use.record_node_usage(task_nodes)
    assert use.to_json() == {"tasks": {"a": [0.5, 200], "b": [0.25, 300]}, "nodes": {"n": [[0.75, 500]]}, "hosts": {}}
    use.retain_only_tasks([one])
    use.record_node_usage({one: node_id})
    assert use.to_json() == {"tasks": {"a": [0.5, 200]}, "nodes": {"n": [[0.75, 500], [0.5, 200]]}, "hosts": {}}
