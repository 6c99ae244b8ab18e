"""Two tasks of a slot never write to its volume concurrently, however slowly the first stops and even if the agent
loses its state.

The test runs a real agent in virtual time, with a driver whose engine is sometimes slow, failing, or unavailable. The
leader replaces tasks in both update orders, and removes and recreates services. In the end, every slot has a running
task.
"""

from __future__ import annotations

import asyncio
import importlib
import random
import shutil
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from swarmbus.kit.model.ids import ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType, TaskState
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.components.installed_driver import install
from tests.support.fakes.scripted_dispatcher import World, make_spec, make_task, one_world

ACTIONS = 30
TIMEOUT_S = 3000
MOODY = """
import asyncio
from swarmbus.agent.drivers.api import DriverError, Temporary
from swarmbus.agent.drivers.fake import FakeController, FakeDriver

class Mood:
    rng = None
    is_well = True
    started = lambda task_id: None

def falter(share):
    if not Mood.is_well and Mood.rng.random() < share:
        raise Mood.rng.choice((Temporary("the engine is away"), DriverError("the engine refuses"), KeyError("a bug")))

class MoodyController(FakeController):
    async def start(self):
        falter(0.2)
        handle = await super().start()
        Mood.started(self._bundle.id)
        falter(0.1)  # it runs, and nobody hears of it
        return handle

    async def wait(self):
        falter(0.1)
        return await super().wait()

    async def shutdown(self, grace_s):
        falter(0.4)
        if self._running():
            await asyncio.sleep(Mood.rng.choice((0, 1, 100)))
        await super().shutdown(grace_s)

    async def remove(self):
        falter(0.4)
        await super().remove()

class MoodyDriver(FakeDriver):
    name = "moody"

    async def controller(self, bundle, handle=None):
        return MoodyController(self._open(), bundle)

    async def discard(self, orphan):
        falter(0.4)
        await asyncio.sleep(Mood.rng.choice((0, 1, 100)))
        await super().discard(orphan)
"""
SLOTS = (1, 2)


class Scenario:
    """A node, and a leader with one service that has a volume for each slot."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world = world
        self.rng = rng
        self.wanted: dict[int, Task] = {}
        """By slot."""
        self.stopped: dict[TaskId, Task] = {}
        """Tasks that were ordered to stop or are no longer assigned."""
        self.unassigned: set[TaskId] = set()
        self.slots: dict[TaskId, int] = {}
        self.before: dict[TaskId, set[TaskId]] = {}
        """For each task, the tasks of its slot that had been stopped when it was created."""
        self.faults: list[str] = []
        self.service = 0
        self._open = AsyncExitStack()
        self.mood: Any = importlib.import_module("moody_driver").Mood
        self.mood.rng = rng
        self.mood.started = self.check

    def check(self, started: TaskId) -> None:
        """Check that a task that just started shares its volume with no task that was stopped before it was created."""
        running = {path.name for path in self._records() if b'"started"' in path.read_bytes()}
        self.faults += [f"{started} writes beside {other}" for other in sorted(running & self.before[started])]

    def _records(self) -> list[Path]:
        return [path for path in (self.world.state_dir / "worker" / "moody").iterdir() if path.name[0] != "."]

    # -- the leader

    def make(self, slot: int, desired: TaskState) -> Task:
        number = len(self.slots) + 1
        task = replace(
            make_task(number, desired=desired, version=self.service),
            slot=slot,
            service_id=ServiceId(f"service{self.service}"),
        )
        self.slots[task.id] = slot
        self.before[task.id] = {old for old in self.stopped if self.slots[old] == slot}
        return task

    def spec(self) -> SpecVersion:
        mount = Mount(type=MountType.VOLUME, source="data-{{.Task.Slot}}", target="/data")
        made = make_spec(
            "moody", version=self.service, container=ContainerSpec(mounts=(mount,), stop_grace_period_s=300)
        )
        service = ServiceId(f"service{self.service}")
        return replace(made, id=build_spec_version_id(service, self.service), service_id=service)

    def order(self, *tasks: Task, removed: tuple[TaskId, ...] = ()) -> None:
        self.world.dispatcher.assign(*tasks, specs=(self.spec(),), removed=removed)

    def replace(self, slot: int) -> None:
        """Replace a slot's task, in either stop-first or start-first order."""
        old = self.wanted.pop(slot, None)
        desired = self.rng.choice((TaskState.READY, TaskState.RUNNING))
        if old is None:
            self.wanted[slot] = self.make(slot, desired)
            self.order(self.wanted[slot])
            return
        if self.rng.random() < 0.3:  # start first
            self.wanted[slot] = self.make(slot, desired)
            self.order(self.wanted[slot])
        self.stopped[old.id] = stop = replace(old, desired_state=TaskState.SHUTDOWN)
        if slot not in self.wanted:
            self.wanted[slot] = self.make(slot, desired)
        tasks = [stop, self.wanted[slot]]
        self.rng.shuffle(tasks)
        self.order(*tasks)

    def recreate_service(self) -> None:
        """Remove the service, and create another one with the same volumes."""
        known = (*self.wanted.values(), *(self.stopped[each] for each in self.stopped if each not in self.unassigned))
        gone = [replace(task, desired_state=TaskState.REMOVE) for task in known]
        self.stopped |= {task.id: task for task in gone}
        self.order(*gone)
        self.service += 1
        self.wanted = {slot: self.make(slot, TaskState.RUNNING) for slot in SLOTS}
        self.order(*self.wanted.values())

    def release(self) -> None:
        """Promote the tasks whose desired state is READY to RUNNING."""
        self.wanted = {slot: replace(task, desired_state=TaskState.RUNNING) for slot, task in self.wanted.items()}
        self.order(*self.wanted.values())

    def unassign(self) -> None:
        """Unassign some stopped tasks, whether or not they have exited."""
        some = tuple(each for each in self.stopped if each not in self.unassigned and self.rng.random() < 0.3)
        self.unassigned.update(some)
        self.order(removed=some)

    # -- the node

    async def restart(self) -> None:
        """Restart the agent, whose stored state may be lost or stale."""
        worker_dir, copy = self.world.state_dir / "worker", self.world.state_dir / "copy"
        if self.rng.random() < 0.3:
            shutil.rmtree(copy, ignore_errors=True)
            copy.mkdir()
            for each in worker_dir.glob("tasks.db*"):
                shutil.copy(each, copy)
        await self._open.aclose()
        fate = self.rng.random()
        if fate < 0.4:
            for each in worker_dir.glob("tasks.db*"):
                each.unlink()
            if fate < 0.2 and copy.exists():
                shutil.copytree(copy, worker_dir, dirs_exist_ok=True)
        for _ in range(self.rng.randrange(3)):
            self.act_as_leader()
        await self._open.enter_async_context(self.world.agent(drivers=("moody",), describe_interval_s=5.0))

    def act_as_leader(self) -> None:
        match self.rng.randrange(8):
            case 0:
                self.recreate_service()
            case 1 | 2:
                self.release()
            case 3:
                self.unassign()
            case _:
                self.replace(self.rng.choice(SLOTS))

    async def wait_until_running(self, task: TaskId) -> None:
        """Wait until a task runs. Time is virtual, so only the polling costs real time."""
        for _ in range(TIMEOUT_S):
            if self.world.dispatcher.state(task) is TaskState.RUNNING:
                return
            await asyncio.sleep(1.0)
        raise AssertionError(f"{task} is not running: {self.world.dispatcher.history.get(task)}")

    async def run(self) -> None:
        await self._open.enter_async_context(self.world.agent(drivers=("moody",), describe_interval_s=5.0))
        try:
            for _ in range(ACTIONS):
                self.mood.is_well = self.rng.random() < 0.3
                if self.rng.random() < 0.15:
                    await self.restart()
                else:
                    self.act_as_leader()
                await asyncio.sleep(self.rng.choice((0, 0.01, 1, 30)))
            self.mood.is_well = True
            for slot in SLOTS:
                self.replace(slot)
            self.release()
            for task in self.wanted.values():
                await self.wait_until_running(task.id)
            assert not self.faults
        finally:
            await self._open.aclose()


@pytest.mark.crashes("a bug")
def test_new_task_never_writes_to_volume_while_old_task_is_still_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path / "site")
    install(tmp_path / "site", "moody", MOODY)

    @settings(max_examples=20)
    @given(seed=st.integers(0, 2**32))
    def run_scenario(seed: int) -> None:
        note(f"seed {seed}")

        async def scenario(loop: VirtualLoop) -> None:
            with tempfile.TemporaryDirectory(dir=tmp_path) as name:
                async with one_world(Path(name)) as world:
                    world.clock = VirtualClock(loop)
                    await Scenario(world, random.Random(seed)).run()

        run_virtual(scenario)

    run_scenario()
