"""Tasks are measured only while a viewer is connected, once for all viewers, and within limits that leave exec sessions
for users.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from types import SimpleNamespace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.exec import Measured
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Task, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.web.shell.stats_collector import INTERVAL_S, PER_NODE_MAX, RETRY_S, TOTAL_MAX, StatsCollector
from tests.support.replay import ManualClock


class FakeExec:
    """A fake exec client that yields two measurements and then waits, like a running task."""

    def __init__(self, rejected: Iterable[str] = ()) -> None:
        self.started: Counter[str] = Counter()
        self.open: set[str] = set()
        self.rejected = set(rejected)
        self.peak_concurrency = 0

    async def stats(self, task: TaskId, interval_s: float) -> AsyncIterator[Measured]:
        self.started[task] += 1
        if task in self.rejected:
            raise FailedPrecondition("the driver of this task measures nothing")
        self.open.add(task)
        self.peak_concurrency = max(self.peak_concurrency, len(self.open))
        try:
            yield Measured(at=1.0, cpu_s=1.0, memory_bytes=10)
            await asyncio.sleep(0)
            yield Measured(at=2.0, cpu_s=1.5, memory_bytes=20)
            await asyncio.Event().wait()
        finally:
            self.open.discard(task)


def running(number: int, node: str = "n") -> Task:
    status = TaskStatus(state=TaskState.RUNNING)
    return Task(
        id=TaskId(f"{node}-{number}"), service_id=ServiceId("s"), spec_version=1, node_id=NodeId(node), status=status
    )


def make_gauge(inside: FakeExec) -> tuple[StatsCollector, ManualClock]:
    clock = ManualClock()
    return StatsCollector(SimpleNamespace(exec=inside), clock), clock


async def settled() -> None:
    """Run the event loop until all ready tasks have progressed."""
    for _ in range(10):
        await asyncio.sleep(0)


def test_dashboard_viewers_share_one_task_stats_stream_until_last_disconnects() -> None:
    async def scenario() -> None:
        inside = FakeExec()
        gauge, _ = make_gauge(inside)
        async with gauge.register_viewer():
            async with gauge.register_viewer():
                gauge.set_measured_tasks([running(1)])
                gauge.set_measured_tasks([running(1)])
                await settled()
            assert inside.started == {"n-1": 1}
            gauge.record_node_usage_history()
            assert gauge.use.to_json() == {"tasks": {"n-1": [0.5, 20]}, "nodes": {"n": [[0.5, 20]]}, "hosts": {}}
        assert inside.open == set()
        assert gauge.use.to_json() == {"tasks": {}, "nodes": {}, "hosts": {}}

    asyncio.run(scenario())


def test_task_stats_collection_respects_per_node_and_total_concurrency_limits() -> None:
    async def scenario() -> None:
        inside = FakeExec()
        gauge, _ = make_gauge(inside)
        async with gauge.register_viewer():
            gauge.set_measured_tasks([running(number) for number in range(2 * PER_NODE_MAX)])
            await settled()
            assert inside.peak_concurrency == PER_NODE_MAX
        async with gauge.register_viewer():
            gauge.set_measured_tasks([running(number, f"n{number % 50}") for number in range(2 * TOTAL_MAX)])
            await settled()
            assert inside.peak_concurrency == TOTAL_MAX

    asyncio.run(scenario())


def test_stats_collection_rotates_through_tasks_when_they_exceed_concurrency_limit() -> None:
    async def scenario() -> None:
        inside = FakeExec()
        gauge, clock = make_gauge(inside)
        tasks = [running(number) for number in range(3 * PER_NODE_MAX)]
        async with gauge.register_viewer():
            gauge.set_measured_tasks(tasks)
            for _ in range(3):
                await settled()
                clock.advance(INTERVAL_S)
                gauge.record_node_usage_history()
            assert set(gauge.use.to_json()["tasks"]) == {task.id for task in tasks}
            assert gauge.use.to_json()["nodes"]["n"][-1] == [0.5 * len(tasks), 20 * len(tasks)]

    asyncio.run(scenario())


def test_failed_task_stats_collection_is_retried_after_long_delay() -> None:
    async def scenario() -> None:
        inside = FakeExec(rejected=["n-1"])
        gauge, clock = make_gauge(inside)
        async with gauge.register_viewer():
            for _ in range(3):
                gauge.set_measured_tasks([running(1)])
                await settled()
            assert inside.started["n-1"] == 1
            clock.advance(RETRY_S + 1)
            gauge.set_measured_tasks([running(1)])
            await settled()
            assert inside.started["n-1"] == 2

    asyncio.run(scenario())
