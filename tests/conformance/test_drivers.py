"""The contract that every driver must satisfy (see ``services/agent/drivers/api.py``)."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses

import msgspec
import pytest

from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import (
    AlreadyPrepared,
    AlreadyStarted,
    Command,
    Controller,
    Driver,
    Failed,
    Handle,
    Recovered,
    SupportsExec,
    SupportsHealth,
    SupportsLogs,
    TaskGone,
    Unsupported,
)
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.runtime.clock import SystemClock
from tests.conformance.rigs import Bench, Program
from tests.support.running import run_async

FOREVER = Program()
OBEDIENT = Program(lines=1)
"""Its signal handler is installed by the time that it writes its line."""
STUBBORN = Program(lines=1, stubborn=True)
GRACE_S = 5.0
SHORT_GRACE_S = 0.4
PROMPT_TIMEOUT_S = 4.0
KILLED = 128 + 9
CLOCK = SystemClock()


async def prepared(driver: Driver, bundle: TaskBundle) -> Controller:
    controller = await driver.controller(bundle)
    with contextlib.suppress(AlreadyPrepared):
        await controller.prepare()
    return controller


async def start(controller: Controller) -> Handle:
    try:
        return await controller.start()
    except AlreadyStarted as error:
        return error.handle


async def started(driver: Driver, bundle: TaskBundle) -> Controller:
    controller = await prepared(driver, bundle)
    await start(controller)
    return controller


async def recovered_tasks(driver: Driver) -> dict[TaskId, Recovered]:
    return {found.task_id: found async for found in driver.recover()}


async def lines_of(controller: Controller, options: LogOptions | None = None) -> list[str]:
    assert isinstance(controller, SupportsLogs)
    return [line.data.decode() async for batch in controller.logs(options or LogOptions()) for line in batch]


def test_waiting_for_task_returns_its_exit_code(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            for code in (0, 1, 42, 255):
                before = CLOCK.wall()
                controller = await started(driver, bench.bundle(Program(exit_code=code)))
                end = await controller.wait()
                assert (end.code, end.signal, end.oom, end.ok) == (code, None, False, code == 0)
                assert before - 1 <= end.finished_at <= CLOCK.wall() + 1

    run_async(scenario())


def test_every_operation_is_idempotent(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await prepared(driver, bench.bundle(OBEDIENT))
            with contextlib.suppress(AlreadyPrepared):
                await controller.prepare()
            handle = await start(controller)
            assert await start(controller) == handle
            await wait_for_output(controller)
            assert await controller.inspect() == await controller.inspect()
            for _ in range(2):
                await controller.shutdown(GRACE_S)
            first = await controller.wait()
            assert await controller.wait() == first
            assert first.status == bench.rig.stopped_status
            await controller.terminate()
            assert await controller.wait() == first
            assert await start(controller) == handle, "starting an exited task must have no effect"
            assert await controller.wait() == first
            for _ in range(2):
                await controller.remove()
            for _ in range(2):
                await controller.close()

    run_async(scenario())


def test_task_does_not_run_before_start(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await prepared(driver, bench.bundle(FOREVER))
            with pytest.raises(TaskGone):
                await controller.inspect()
            with pytest.raises(TaskGone):
                await controller.wait()
            assert not any(found.running for found in (await recovered_tasks(driver)).values())

    run_async(scenario())


def test_task_can_be_stopped_and_removed_at_every_lifecycle_stage(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            untouched = await driver.controller(bench.bundle(FOREVER))
            ready = await prepared(driver, bench.bundle(FOREVER))
            running = await started(driver, bench.bundle(FOREVER))
            ended = await started(driver, bench.bundle(Program(exit_code=0)))
            await ended.wait()
            for controller in (untouched, ready, running, ended):
                await controller.shutdown(GRACE_S)
                await controller.terminate()
                await controller.remove()
                with pytest.raises(TaskGone):
                    await controller.wait()
            assert not await recovered_tasks(driver)

    run_async(scenario())


def test_remove_stops_running_task(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(STUBBORN))
            await controller.remove()
            assert not await recovered_tasks(driver)

    run_async(scenario())


def test_task_is_not_killed_when_it_handles_stop_signal(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(OBEDIENT))
            await wait_for_output(controller)
            started_at = CLOCK.monotonic()
            await controller.shutdown(60.0)
            assert CLOCK.monotonic() - started_at < PROMPT_TIMEOUT_S
            assert (await controller.wait()).status == bench.rig.stopped_status

    run_async(scenario())


def test_task_is_killed_after_grace_period_when_it_ignores_stop_signal(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(STUBBORN))
            await wait_for_output(controller)
            started_at = CLOCK.monotonic()
            await controller.shutdown(SHORT_GRACE_S)
            assert SHORT_GRACE_S <= CLOCK.monotonic() - started_at < SHORT_GRACE_S + PROMPT_TIMEOUT_S
            assert (await controller.wait()).status == KILLED

    run_async(scenario())


def test_terminate_skips_grace_period(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(STUBBORN))
            started_at = CLOCK.monotonic()
            await controller.terminate()
            assert CLOCK.monotonic() - started_at < PROMPT_TIMEOUT_S
            assert (await controller.wait()).status == KILLED

    run_async(scenario())


def test_all_concurrent_wait_calls_return_when_task_exits(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(FOREVER))
            waits = [asyncio.ensure_future(controller.wait()) for _ in range(3)]
            cancelled = asyncio.ensure_future(controller.wait())
            await asyncio.sleep(0)
            cancelled.cancel()
            await asyncio.wait({cancelled})
            assert not any(wait.done() for wait in waits)
            await controller.terminate()
            assert {end.status for end in await asyncio.gather(*waits)} == {KILLED}

    run_async(scenario())


@pytest.mark.parametrize("turns", [0, 1, 3, 10])
def test_task_can_be_stopped_or_started_again_after_its_start_is_canceled(bench: Bench, turns: int) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            for repeat in (False, True):
                controller = await prepared(driver, bench.bundle(FOREVER))
                starting = asyncio.ensure_future(controller.start())
                for _ in range(turns):
                    await asyncio.sleep(0)
                starting.cancel()
                await asyncio.wait({starting})
                if repeat:
                    await start(controller)
                    await controller.inspect()
                await controller.shutdown(GRACE_S)
                assert not any(found.running for found in (await recovered_tasks(driver)).values())

    run_async(scenario())


def test_logs_are_complete_and_in_order(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(Program(lines=2000, exit_code=0)))
            await controller.wait()
            everything = [f"line {n}" for n in range(2000)]
            assert await lines_of(controller) == everything
            assert await lines_of(controller, LogOptions(tail=3)) == everything[-3:]
            assert await lines_of(controller, LogOptions(tail=0)) == []
            assert await lines_of(controller, LogOptions(since=CLOCK.wall() + 3600)) == []
            assert await lines_of(controller, LogOptions(since=CLOCK.wall() - 3600)) == everything

    run_async(scenario())


def test_successful_exit_before_first_wait_is_not_reported_as_failure(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(Program(exit_code=0)))
            await controller.wait()
            if isinstance(controller, SupportsHealth):
                await controller.ready()
            assert (await controller.wait()).ok

    run_async(scenario())


def test_log_follow_ends_when_task_exits(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(Program(lines=100)))
            await wait_for_output(controller, 100)
            following = asyncio.ensure_future(lines_of(controller, LogOptions(follow=True)))
            await controller.terminate()
            assert await following == [f"line {n}" for n in range(100)]

    run_async(scenario())


def test_exec_command_exits_with_its_own_code_while_task_keeps_running(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(FOREVER))
            if not isinstance(controller, SupportsExec):
                pytest.skip("this driver doesn't support exec")
            talking = await controller.open_exec(Command(argv=("cat",), input=True))
            await talking.write(b"hello\n")
            await talking.close_input()
            output = b""
            async with contextlib.aclosing(talking.output()) as chunks:
                async for _, chunk in chunks:
                    output += chunk
            assert output.endswith(b"hello\n")
            assert await talking.wait() == 0
            for _ in range(2):
                await talking.close()
            silent = await controller.open_exec(Command(argv=("sleep", "1000000"), input=True))
            await silent.close()
            await controller.inspect()
            await controller.terminate()
            with pytest.raises((TaskGone, Failed)):
                await controller.open_exec(Command(argv=("cat",)))

    run_async(scenario())


@pytest.mark.parametrize("crash", [False, True], ids=["unloaded", "crashed"])
def test_tasks_outlive_agent_and_are_recovered(bench: Bench, crash: bool) -> None:
    async def scenario() -> None:
        running, ended, waiting = bench.bundle(OBEDIENT), bench.bundle(Program(exit_code=9)), bench.bundle(FOREVER)
        async with bench.driver(crash=crash) as driver:
            controllers = [await started(driver, bundle) for bundle in (running, ended)]
            await prepared(driver, waiting)
            await wait_for_output(controllers[0])
            before = await controllers[0].inspect()
            await controllers[1].wait()
        async with bench.driver() as driver:
            found = await recovered_tasks(driver)
            assert found[running.id].running
            assert not found[ended.id].running
            assert waiting.id not in found or not found[waiting.id].running
            with_handle = await driver.controller(running, found[running.id].handle)
            assert await with_handle.inspect() == before, "the recovered task must be the original task"
            assert (await (await driver.controller(ended, None)).wait()).code == 9, (
                "recovery must work without a handle"
            )
            await start(await prepared(driver, waiting))
            await with_handle.shutdown(GRACE_S)
            assert (await with_handle.wait()).status == bench.rig.stopped_status

    run_async(scenario())


def test_exit_code_and_logs_are_preserved_when_agent_is_down(bench: Bench) -> None:
    async def scenario() -> None:
        bundles = [bench.bundle(Program(lines=10, exit_code=code)) for code in (0, 5, 77)]
        async with bench.driver(crash=True) as driver:
            for bundle in bundles:
                await started(driver, bundle)
        async with bench.driver() as driver:
            for bundle, code in zip(bundles, (0, 5, 77), strict=True):
                controller = await driver.controller(bundle)
                assert (await controller.wait()).code == code
                assert await lines_of(controller) == [f"line {n}" for n in range(10)]

    run_async(scenario())


def test_driver_can_discard_orphaned_tasks_found_during_recovery(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            await started(driver, bench.bundle(STUBBORN))
            await (await started(driver, bench.bundle(Program(exit_code=0)))).wait()
        async with bench.driver() as driver:
            orphans = await recovered_tasks(driver)
            assert len(orphans) == 2
            for orphan in orphans.values():
                for _ in range(2):
                    await driver.discard(orphan)
            assert not await recovered_tasks(driver)

    run_async(scenario())


def test_unknown_driver_option_is_rejected_and_named_in_error(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:
            bundle = bench.bundle(FOREVER)
            task = bundle.spec.task
            odd = msgspec.structs.replace(task, driver_options={**task.driver_options, "nonsense": "1"})
            bundle = dataclasses.replace(bundle, spec=msgspec.structs.replace(bundle.spec, task=odd))
            controller = await driver.controller(bundle)
            with pytest.raises(Unsupported) as rejected:
                await controller.prepare()
            assert rejected.value.fields == ("driver_options.nonsense",)
            await controller.remove()

    run_async(scenario())


def test_every_requested_port_is_reported(bench: Bench) -> None:
    async def scenario() -> None:
        ports = (
            PortConfig(name="web", target_port=8000, published_port=80),
            PortConfig(name="own", target_port=9000, publish_mode=PublishMode.HOST),
        )
        async with bench.driver() as driver:
            controller = await started(driver, bench.bundle(FOREVER, ports=ports))
            seen = (await controller.inspect()).ports
            assert [(port.name, port.target_port, port.protocol) for port in seen] == [
                ("web", 8000, "tcp"),
                ("own", 9000, "tcp"),
            ]
            assert all(0 < port.port < 65536 for port in seen)

    run_async(scenario())


def test_concurrent_tasks_report_their_own_exit_codes(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.driver() as driver:

            async def one(code: int) -> int | None:
                controller = await started(driver, bench.bundle(Program(lines=3, exit_code=code)))
                end = await controller.wait()
                assert await lines_of(controller) == ["line 0", "line 1", "line 2"]
                await controller.remove()
                return end.code

            codes = list(range(bench.rig.parallel))
            assert await asyncio.gather(*map(one, codes)) == codes
            assert not await recovered_tasks(driver)

    run_async(scenario(), timeout_s=55.0)


async def wait_for_output(controller: Controller, lines: int = 1) -> None:
    """Wait until a task has written this many lines, which means that its signal handlers are installed."""
    assert isinstance(controller, SupportsLogs)
    seen = 0
    async with (
        asyncio.timeout(PROMPT_TIMEOUT_S),
        contextlib.aclosing(controller.logs(LogOptions(follow=True))) as batches,
    ):
        while seen < lines:
            seen += len(await anext(batches))
