"""Tests usage measurement and metric commands with real tasks of each driver."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.api import Stats, SupportsExec, UsageSource
from swarmbus.agent.drivers.docker.task import find_container_cgroups
from swarmbus.agent.shell import metric_commands
from swarmbus.agent.shell.metric_commands import CONCURRENT_MAX, MetricCommandRunner
from swarmbus.agent.shell.usage import TaskUsageMonitor
from swarmbus.kit.messages.service_load import MetricCommand, unpack_usage
from swarmbus.kit.model.specs import ContainerSpec, ResourceRequirements, Resources, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.components.process_tasks import ProcessDriverHarness, bundle_of, logged, run, shell
from tests.support.components.taskd_cleanup import stop_all
from tests.support.fakes.scripted_dispatcher import describe_tasks, make_spec, make_task, one_agent, task_id
from tests.support.oracles.task_usage import (
    BUSY_SCRIPT,
    GREEDY_SCRIPT,
    build_entry,
    check_memory_kills,
    check_metric_commands,
    check_usage,
)
from tests.support.running import run_async
from tests.support.waiting import eventually

ONE = task_id(1)


def test_process_task_is_measured_and_runs_metric_commands() -> None:
    async def work(harness: ProcessDriverHarness) -> None:
        controller = await harness.running(bundle_of("t1", shell(BUSY_SCRIPT)))
        await check_usage(controller)
        await check_metric_commands(controller)

    run(work)


@pytest.mark.skipif(
    not os.access("/sys/fs/cgroup/memory", os.W_OK), reason="on cgroup v2, a limit kills the whole task"
)
def test_child_killed_for_memory_is_reported() -> None:
    async def work(harness: ProcessDriverHarness) -> None:
        spec = TaskSpec(resources=ResourceRequirements(limits=Resources(memory_bytes=32 << 20)))
        await check_memory_kills(await harness.running(bundle_of("t1", shell(GREEDY_SCRIPT), spec=spec)))

    run(work)


def test_task_without_cgroups_is_measured_with_its_exited_children_and_daemons() -> None:
    async def work(harness: ProcessDriverHarness) -> None:
        for script in (BUSY_SCRIPT, f"(setsid sh -c '{BUSY_SCRIPT}' &); exec sleep 1000"):
            controller = await harness.running(bundle_of(ONE, shell(script)))
            source = UsageSource(pid=(await controller.inspect()).pid)
            await check_usage(SimpleNamespace(locate_usage=lambda source=source: asyncio.sleep(0, source)))
            await controller.remove()

    run(work)


def test_cgroups_of_unrelated_process_are_not_attributed_to_container() -> None:
    assert find_container_cgroups("f" * 64, 1) is None
    assert find_container_cgroups("f" * 64, 0) is None


@pytest.mark.crashes("KeyError: 'bug'")
def test_hanging_or_crashing_stats_method_does_not_affect_other_tasks() -> None:
    async def crash() -> Stats:
        raise KeyError("bug")

    async def measure() -> Stats:
        return Stats(memory_bytes=7)

    async def scenario() -> None:
        entries: dict[Any, Any] = {}
        monitor = TaskUsageMonitor(SystemClock(), entries, driver_timeout_s=0.05, kills_file=None)
        await monitor.measure()
        for number, stats in enumerate((*[asyncio.Event().wait] * 5, crash, measure)):
            entries[task_id(number)] = build_entry(number, SimpleNamespace(stats=stats))
        for _ in range(20):
            if rows := unpack_usage(await monitor.measure() or b""):
                break
        assert [(row.tasks, row.memory_bytes) for row in rows] == [(1, 7)]

    run_async(scenario())


def test_slow_metric_command_never_overlaps_and_stops_when_unassigned(tmp_path: Path) -> None:
    async def work(harness: ProcessDriverHarness) -> None:
        container = ContainerSpec(command=("sh", "-c", "echo up; exec sleep 1000"), isolation="none")
        controller = await harness.running(bundle_of("t1", container))
        await logged(controller, "up")
        runner = MetricCommandRunner(SystemClock(), {ONE: build_entry(1, controller)}, interval_s=0.01)
        runs = tmp_path / "runs"
        runs.touch()
        for number in range(1, 4):
            line = f"echo start >>{runs}; sleep 0.05; echo end >>{runs}; echo {number}"
            runner.set_commands([MetricCommand(task_id=ONE, name="jobs", command=line)])
            assert runner.get_latest_values() == (), "the result of the previous command is discarded"
            await eventually(runner.get_latest_values)
            assert [each.value for each in runner.get_latest_values()] == [number]
        runner.set_commands([])
        assert runner.get_latest_values() == ()
        await runner.close()
        assert "start\nstart" not in runs.read_text()

    run(work)


def test_hanging_metric_commands_of_one_task_do_not_delay_other_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_command(_: object, line: str, __: float) -> float:
        return await asyncio.Event().wait() if line == "hang" else 1.0

    async def scenario() -> None:
        entries = {task_id(number): build_entry(number, Mock(spec=SupportsExec)) for number in (1, 2)}
        runner = MetricCommandRunner(SystemClock(), entries)
        hanging = [MetricCommand(task_id=ONE, name=f"m{number}", command="hang") for number in range(CONCURRENT_MAX)]
        runner.set_commands([*hanging, MetricCommand(task_id=task_id(2), name="jobs", command="echo 1")])
        await eventually(runner.get_latest_values)
        assert [(each.name, each.value) for each in runner.get_latest_values()] == [("jobs", 1.0)]
        await runner.close()

    monkeypatch.setattr(metric_commands, "run_metric_command", run_command)
    run_async(scenario())


def test_heartbeat_reports_usage_of_fake_tasks(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.period_s = 0.1
            dispatcher.assign(make_task(1), make_task(2), specs=(make_spec(millicpus="250", memory_bytes="1000"),))
            await eventually(lambda: sum(rows[0].tasks == 2 for rows in dispatcher.usage if rows) >= 2)
            (row,) = dispatcher.usage[-1]
            assert (row.cpu_cores, row.memory_bytes, row.young_tasks) == (pytest.approx(0.5, rel=0.2), 2000, 2)
            assert dispatcher.beats > len(dispatcher.usage), "a measurement is sent only once"

    run_async(scenario())


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs Redis")
def test_heartbeat_reports_length_of_redis_queue(tmp_path: Path) -> None:
    client = "redis-cli -s redis.sock"
    server = (
        f"redis-server --port 0 --unixsocket redis.sock & until {client} rpush jobs a b c; do sleep 0.02; done; "
        "touch filled; wait"
    )
    commands = {
        "jobs": f"{client} llen jobs",
        "formatted": f"{client} --no-raw llen jobs",
        "wrong": f"{client} get jobs",
        "down": "redis-cli -s missing.sock llen jobs",
    }

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("process",)) as (agent, dispatcher):
            dispatcher.period_s = 0.05
            container = ContainerSpec(command=("sh", "-c", server), isolation="none")
            dispatcher.assign(make_task(), specs=(make_spec("process", container=container),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            await eventually((tmp_path / "worker/process" / ONE / "work/filled").exists)
            dispatcher.metric_commands = tuple(
                MetricCommand(task_id=ONE, name=name, command=line) for name, line in commands.items()
            )
            await eventually(lambda: len(dispatcher.metric_values) == len(commands))
            values = {each.name: each.error or each.value for each in dispatcher.metric_values}
            assert (values["jobs"], values["formatted"]) == (3, 3)
            assert "instead of one number" in str(values["wrong"])
            assert str(values["down"]).startswith("exit code 1: Could not connect")
            dispatcher.assign(removed=(ONE,))
            await eventually(lambda: not describe_tasks(agent))

    (tmp_path / "run").mkdir(mode=0o700)
    try:
        run_async(scenario())
    finally:
        stop_all(tmp_path / "worker", tmp_path / "run" / "taskd.sock")


@pytest.mark.parametrize("hanging", [1, 2, 4])
def test_hanging_metric_commands_do_not_delay_other_stacks(hanging: int) -> None:
    async def scenario() -> None:
        started: list[str] = []

        async def hang(command: Any) -> None:
            started.append(command.argv[-1])
            await asyncio.Event().wait()

        entries = {
            task_id(number): build_entry(number, Mock(spec=SupportsExec, open_exec=hang)) for number in range(20)
        }
        stacks = {key: f"a{number % hanging}" for number, key in enumerate(entries)} | {max(entries): "b"}
        for key, entry in entries.items():
            entry.spec = replace(
                entry.spec, annotations=replace(entry.spec.annotations, labels={STACK_LABEL: stacks[key]})
            )
        runner = MetricCommandRunner(SystemClock(), entries)
        runner.set_commands(MetricCommand(task_id=key, name="m", command=stack) for key, stack in stacks.items())
        await eventually(lambda: "b" in started)
        assert sum(each in stacks.values() for each in started[: started.index("b")]) < CONCURRENT_MAX
        await runner.close()

    run_async(scenario())


def test_metric_commands_of_more_stacks_than_slots_all_run() -> None:
    async def scenario() -> None:
        failing = Mock(spec=SupportsExec, open_exec=Mock(side_effect=OSError))
        entries = {task_id(number): build_entry(number, failing) for number in range(3 * CONCURRENT_MAX)}
        runner = MetricCommandRunner(SystemClock(), entries)
        runner.set_commands(MetricCommand(task_id=key, name=name, command="true") for key in entries for name in "ab")
        await eventually(lambda: len(runner.get_latest_values()) == 2 * len(entries))
        await runner.close()

    run_async(scenario())
