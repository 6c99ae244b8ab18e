"""Drivers are loaded and unloaded while the agent runs, like kernel modules, without affecting tasks."""

from __future__ import annotations

import asyncio
import shutil
import sys
from pathlib import Path

import pytest

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.drivers import list_available_drivers, select_drivers_to_load
from swarmbus.agent.shell.stop_tasks import stop_all_tasks
from swarmbus.kit.model.states import TaskState
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.components.installed_driver import install
from tests.support.fakes.scripted_dispatcher import (
    CLUSTER,
    NODE,
    World,
    describe_tasks,
    last_description,
    make_spec,
    make_task,
    one_agent,
    one_world,
    task_id,
)
from tests.support.running import run_async
from tests.support.waiting import eventually

BUILT_IN = "process\ndocker  # not here\n\noci\n"
SCAN_INTERVAL_S = 0.05
PAPER = """
from swarmbus.agent.drivers.fake import FakeController, FakeDriver

class PaperController(FakeController):
    async def close(self):
        raise RuntimeError("it tears")

class PaperDriver(FakeDriver):
    name = "paper"

    async def controller(self, bundle, handle=None):
        return PaperController(self._open(), bundle)
"""
CLUMSY = """
import asyncio
from swarmbus.agent.drivers.fake import FakeDriver

class ClumsyDriver(FakeDriver):
    name = "clumsy"
    crash = asyncio.Event()
    reload = asyncio.Event()

    async def load(self, context):
        if self.crash.is_set():
            await self.reload.wait()
        await super().load(context)
        if not self.crash.is_set():
            context.tasks.spawn("work", self.crash_on_request())

    async def crash_on_request(self):
        await self.crash.wait()
        raise RuntimeError("background work failed")
"""

STUCK = """
import asyncio
from swarmbus.agent.drivers.fake import FakeDriver

class StuckDriver(FakeDriver):
    name = "stuck"

    async def load(self, context):
        await asyncio.Event().wait()
"""
MUDDLED = """
from swarmbus.agent.drivers.fake import FakeDriver

class MuddledDriver(FakeDriver):
    name = "muddled"
    answers = False

    async def recover(self):
        if not type(self).answers:
            type(self).answers = True
            raise KeyError("no notes")
        async for found in super().recover():
            yield found

    async def discard(self, orphan):
        if type(self).answers != "well":
            type(self).answers = "well"
            raise KeyError("no notes")
        await super().discard(orphan)
"""

ABSENT = """
from swarmbus.agent.drivers.api import Fingerprint
from swarmbus.agent.drivers.fake import FakeDriver

class AbsentDriver(FakeDriver):
    name = "absent"
    is_there = True

    async def fingerprint(self):
        async for seen in super().fingerprint():
            yield seen if type(self).is_there else Fingerprint(healthy=False, reason="its engine is off")
"""

RETURNING = """
import asyncio
from swarmbus.agent.drivers.api import Fingerprint, Temporary
from swarmbus.agent.drivers.fake import FakeController, FakeDriver

IS_BACK = asyncio.Event()

class ReturningController(FakeController):
    async def prepare(self):
        if not IS_BACK.is_set():
            raise Temporary("the engine is not responding", retry_after_s=3600)
        await super().prepare()

class ReturningDriver(FakeDriver):
    name = "returning"

    async def fingerprint(self):
        yield Fingerprint(healthy=False, reason="its engine is off")
        await IS_BACK.wait()
        async for seen in super().fingerprint():
            yield seen

    async def controller(self, bundle, handle=None):
        return ReturningController(self._open(), bundle)
"""

SLUGGISH = """
import asyncio
from swarmbus.agent.drivers.fake import FakeController, FakeDriver

STEPS = []

class SluggishController(FakeController):
    async def start(self):
        try:
            STEPS.append("start")
            return await super().start()
        finally:
            await asyncio.sleep(0.05)
            STEPS.append("started or given up")

    async def remove(self):
        STEPS.append("remove")
        await asyncio.sleep(0.05)
        await super().remove()

class SluggishDriver(FakeDriver):
    name = "sluggish"

    async def controller(self, bundle, handle=None):
        return SluggishController(self._open(), bundle)
"""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a directory in which packages can be installed."""
    monkeypatch.syspath_prepend(tmp_path / "site")
    return tmp_path / "site"


def block(world: World, *names: str) -> None:
    (world.state_dir / "blocked-drivers").write_text(BUILT_IN + "".join(f"{name}\n" for name in names))


def drivers_of(world: World) -> tuple[str, ...]:
    """Return the drivers that the node has reported."""
    return last_description(world.dispatcher).drivers if world.dispatcher.registrations else ()


@pytest.mark.crashes("it tears")
def test_newly_installed_driver_is_loaded_and_its_tasks_keep_running_after_it_is_removed(
    tmp_path: Path, site: Path
) -> None:
    one, two = task_id(1), task_id(2)

    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            block(world)
            dispatcher = world.dispatcher
            async with world.agent(drivers=(), describe_interval_s=SCAN_INTERVAL_S):
                await eventually(lambda: drivers_of(world) == ("fake",))
                install(site, "paper", PAPER)
                await eventually(lambda: drivers_of(world) == ("fake", "paper"))
                dispatcher.assign(make_task(1), specs=(make_spec("paper"),))
                before = await dispatcher.saw(one, TaskState.RUNNING)

                block(world, "paper")
                await eventually(lambda: drivers_of(world) == ("fake",))
                await eventually(lambda: "may still be running" in dispatcher.status(one).error)
                assert dispatcher.state(one) is TaskState.RUNNING, (
                    "the task must stay RUNNING while its driver is missing"
                )
                dispatcher.assign(make_task(2))
                assert "no driver 'paper'" in (await dispatcher.saw(two, TaskState.REJECTED)).error
                dispatcher.assign(removed=(two,))

            async with world.agent(drivers=(), describe_interval_s=SCAN_INTERVAL_S):
                await eventually(lambda: drivers_of(world) == ("fake",))
                await eventually(lambda: dispatcher.state(one) is TaskState.RUNNING)
                block(world)
                await eventually(lambda: not dispatcher.status(one).error)
                assert dispatcher.status(one).container_id == before.container_id
                dispatcher.assign(make_task(1, desired=TaskState.SHUTDOWN))
                assert (await dispatcher.saw(one, TaskState.SHUTDOWN)).exit_code == 128 + 15

    run_async(scenario())


@pytest.mark.crashes("background work failed")
def test_broken_driver_is_disabled_until_reloaded(tmp_path: Path, site: Path) -> None:
    async def scenario() -> None:
        install(site, "clumsy", CLUMSY)
        install(site, "torn", "this is no Python")
        async with one_world(tmp_path) as world:
            dispatcher = world.dispatcher
            async with world.agent(drivers=("fake", "clumsy", "torn"), describe_interval_s=0.3) as agent:
                await eventually(lambda: drivers_of(world) == ("clumsy", "fake"))
                dispatcher.assign(make_task(), specs=(make_spec("clumsy"),))
                await dispatcher.saw(task_id(1), TaskState.RUNNING)
                driver = sys.modules["clumsy_driver"].ClumsyDriver
                driver.crash.set()
                await eventually(lambda: drivers_of(world) == ("fake",))
                driver.reload.set()
                await eventually(lambda: drivers_of(world) == ("clumsy", "fake"))
                await eventually(lambda: describe_tasks(agent)[0]["verb"] == "wait")
                dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
                await dispatcher.saw(task_id(1), TaskState.SHUTDOWN)
                names = {task.get_name() for task in asyncio.all_tasks()}
                assert sum(name.startswith("agent/watch driver") for name in names) == 2, (
                    "expected one watcher per loaded driver"
                )

    run_async(scenario())


def test_driver_hanging_on_load_does_not_block_other_tasks(tmp_path: Path, site: Path) -> None:
    install(site, "stuck", STUCK)

    async def scenario(loop: VirtualLoop) -> None:
        async with one_world(tmp_path) as world:
            world.clock = VirtualClock(loop)
            async with world.agent(drivers=("fake", "stuck")):
                world.dispatcher.assign(make_task(), specs=(make_spec(),))
                await world.dispatcher.saw(task_id(1), TaskState.RUNNING)

    run_virtual(scenario)


@pytest.mark.crashes("no notes")
def test_orphaned_task_cleanup_is_retried_when_driver_fails_to_list_or_discard(tmp_path: Path, site: Path) -> None:
    install(site, "muddled", MUDDLED)

    async def scenario(loop: VirtualLoop) -> None:
        orphan = tmp_path / "worker" / "muddled" / task_id(1)
        async with one_world(tmp_path) as world:
            world.clock = VirtualClock(loop)
            settings = {"drivers": ("muddled",), "describe_interval_s": SCAN_INTERVAL_S}
            async with world.agent(**settings):
                world.dispatcher.assign(make_task(), specs=(make_spec("muddled"),))
                await world.dispatcher.saw(task_id(1), TaskState.RUNNING)
            world.dispatcher.assign(removed=(task_id(1),))
            shutil.rmtree(tmp_path / "worker", ignore_errors=True)
            orphan.parent.mkdir(parents=True)
            orphan.write_text('{"phase":"started"}')
            sys.modules["muddled_driver"].MuddledDriver.answers = False
            async with world.agent(**settings):
                await eventually(lambda: not orphan.exists())

    run_virtual(scenario)


@pytest.mark.crashes("no notes")
def test_stop_all_tasks_reports_failure_while_driver_cannot_list_tasks(tmp_path: Path, site: Path) -> None:
    install(site, "muddled", MUDDLED)
    settings = AgentSettings(drivers=("muddled",), state_dir=tmp_path)
    orphan = tmp_path / "worker" / "muddled" / task_id(1)
    orphan.parent.mkdir(parents=True)
    orphan.write_text('{"phase":"started"}')
    left = [run_async(stop_all_tasks(settings, NODE, CLUSTER)) for _ in range(3)]
    assert left == [1, 1, 0], "the task must remain while listing fails and while removal fails"
    assert not orphan.exists()


def test_stop_all_tasks_reports_failure_while_container_engine_is_down(tmp_path: Path, site: Path) -> None:
    """Containers outlive their engine, and their owner couldn't be identified after the node has left."""
    install(site, "absent", ABSENT)
    settings = AgentSettings(drivers=("absent",), state_dir=tmp_path)

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("absent",)) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec("absent"),))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
        driver = sys.modules["absent_driver"].AbsentDriver
        driver.is_there = False
        assert await stop_all_tasks(settings, NODE, CLUSTER) == 1
        driver.is_there = True
        assert await stop_all_tasks(settings, NODE, CLUSTER) == 0

    run_async(scenario())


def test_task_is_retried_as_soon_as_its_engine_returns(tmp_path: Path, site: Path) -> None:
    install(site, "returning", RETURNING)

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("returning",)) as (agent, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec("returning"),))
            await eventually(lambda: any(each.machine.status.error for each in agent.tasks.entries.values()))
            sys.modules["returning_driver"].IS_BACK.set()
            assert not (await dispatcher.saw(task_id(1), TaskState.RUNNING)).error

    run_async(scenario())


def test_agent_cancels_in_progress_start_before_removing_task(tmp_path: Path, site: Path) -> None:
    install(site, "sluggish", SLUGGISH)

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("sluggish",)) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec("sluggish", start_delay="1000"),))
            await dispatcher.saw(task_id(1), TaskState.STARTING)
            steps = sys.modules["sluggish_driver"].STEPS
            await eventually(lambda: steps == ["start"])
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            dispatcher.assign(removed=(task_id(1),))
            await eventually(lambda: "remove" in steps)
            assert steps == ["start", "started or given up", "remove"]

    run_async(scenario())


def test_task_follows_latest_assignment_when_reassigned_while_being_removed(tmp_path: Path, site: Path) -> None:
    install(site, "sluggish", SLUGGISH)

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("sluggish",)) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec("sluggish"),))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            dispatcher.assign(removed=(task_id(1),))
            dispatcher.assign(make_task(), specs=(make_spec("sluggish"),))
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(task_id(1), TaskState.SHUTDOWN)

    run_async(scenario())


def test_all_known_drivers_are_enabled_unless_blocked(site: Path) -> None:
    install(site, "paper", PAPER)
    assert list_available_drivers() == ("process", "docker", "oci", "fake", "paper")
    assert select_drivers_to_load((), BUILT_IN) == ("fake", "paper")
    assert select_drivers_to_load(("docker", "fake"), "fake") == ("docker",)
    assert select_drivers_to_load(("docker",), "") == ("docker",)
