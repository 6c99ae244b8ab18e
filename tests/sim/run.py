"""Runs the simulator once, and minimizes failing runs.

``play`` boots a cluster, applies user actions and faults, clears the faults, and waits for convergence. The result
depends only on the seed and on which faults are omitted. Called by ``__main__`` and by tests.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import secrets
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pysyncobj.syncobj

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from tests.sim.checkers import all_checkers
from tests.sim.checkers.autoscaling import Autoscaling
from tests.sim.checkers.canary import CanaryReleases
from tests.sim.checkers.convergence import PROMISE, missing
from tests.sim.checkers.history import check_history
from tests.sim.faults import VOLUME_RUN_FACTOR, Fault, draw, heal, inject_faults
from tests.sim.loop import PARTY, Stalled, VirtualLoop
from tests.sim.process import SimProcess
from tests.sim.promise import Broken
from tests.sim.release_workload import ReleaseWorkload
from tests.sim.scaling_workload import ScalingWorkload
from tests.sim.seed_kinds import has_traffic, is_release_seed, is_scaling_seed, is_volume_seed
from tests.sim.trace import Trace
from tests.sim.traffic import Traffic
from tests.sim.volume_recovery import ClusterRecovery, VolumeRepair
from tests.sim.volume_workload import VolumeWorkload
from tests.sim.watcher import Watcher
from tests.sim.workload import Workload
from tests.sim.world import World

SECONDS = 40.0
"""Virtual seconds of faults in one run."""
CONVERGE_WITHIN_S = 120.0
CHECK_INTERVAL_S = 0.5
OPERATOR_DELAY_S = 15.0
"""The delay before a simulated operator repairs the nodes that can't rejoin automatically."""
STABLE_S = 8.0
"""How long the cluster must stay converged."""
WARM_UP_S = 8.0
"""How long a scaling run has traffic before the faults start."""
NO_WRITES = "a cluster under steady load writes nothing to the store"
NO_WRITES_S = 11.0
"""How long ``NO_WRITES`` is checked. It covers every report interval."""
CREEP_S = 1e-6
ROUNDS_MAX = 3_000_000

Story = Callable[[Any], Coroutine[Any, Any, None]]
"""A scenario, which receives the run's world."""
MakeWorld = Callable[[VirtualLoop, int, Path], World]


@dataclass(slots=True, kw_only=True)
class Result:
    """The result of a run."""

    seed: int
    faults: tuple[Fault, ...]
    failure: BaseException | None = None
    digest: str = ""
    lines: int = 0
    trace: Trace | None = None
    virtual_s: float = 0.0
    real_s: float = 0.0
    converged_s: float = 0.0
    commits: int = 0
    done: dict[str, int] = field(default_factory=dict)
    seen: dict[str, int] = field(default_factory=dict)

    @property
    def why(self) -> str:
        """The failure in one line, or an empty string if the run passed."""
        if self.failure is None:
            return ""
        return (
            str(self.failure) if isinstance(self.failure, Broken) else f"{type(self.failure).__name__}: {self.failure}"
        )

    @property
    def promise(self) -> str:
        """The invariant that was violated."""
        return self.failure.promise if isinstance(self.failure, Broken) else type(self.failure).__name__


def play(
    seed: int,
    *,
    seconds: float = SECONDS,
    faults: tuple[Fault, ...] | None = None,
    story: Story | None = None,
    make_world: MakeWorld | None = None,
) -> Result:
    """Run one simulation. If given, ``story`` replaces the random user actions and faults."""
    chosen = draw(seed, seconds) if faults is None else faults
    result = Result(seed=seed, faults=chosen)
    started = time.perf_counter()
    loop = VirtualLoop(creep_s=CREEP_S)
    with (
        _library_in_virtual_time(loop, seed),
        tempfile.TemporaryDirectory(dir=_tmpfs_directory(), prefix="swb-sim") as directory,
    ):
        world = (make_world or _world)(loop, seed, Path(directory))
        result.trace = world.trace
        world.trace.open()
        loop.set_exception_handler(world.on_loop_error)
        try:
            scenario = story(world) if story is not None else _choose_story(seed)(world, result, chosen, seconds)
            loop.run_until_complete(_play(world, result, scenario))
        except (Exception, Stalled) as error:  # noqa: BLE001 - any exception is the run's result
            result.failure = error
        finally:
            _tear_down(loop, world)
        result.digest, result.lines = world.trace.digest, world.trace.count
        result.virtual_s = loop.time()
        result.commits = world.reference.state.version
        result.seen = dict(sorted(world.faults_seen.items()))
    result.real_s = time.perf_counter() - started
    return result


def assert_passed(result: Result) -> None:
    """Fail with the end of the trace and the command that replays the run."""
    if result.failure is not None:
        assert result.trace is not None
        tail = "\n".join(list(result.trace.lines)[-30:])
        raise AssertionError(f"seed {result.seed}: {result.why}\n{tail}\n{format_next_steps(result)}")


def format_next_steps(result: Result) -> str:
    return (
        f"to replay: python -m tests.sim --seed {result.seed}\n"
        "The seed reproduces this failure only until the code changes. Commit the fix with a scripted test, and add the"
        " bug to tests/mutations/regressions.py."
    )


def shorten(result: Result, *, seconds: float = SECONDS, within_s: float = 60.0) -> Result:
    """Return a run that violates the same invariant with the fewest faults found within the time limit."""
    best = result
    deadline = time.perf_counter() + within_s
    size = max(1, len(best.faults) // 2)
    while size >= 1 and best.faults:
        at = 0
        while at < len(best.faults) and time.perf_counter() < deadline:
            fewer = best.faults[:at] + best.faults[at + size :]
            tried = play(result.seed, seconds=seconds, faults=fewer)
            if tried.failure is not None and tried.promise == result.promise:
                best = tried
            else:
                at += size
        size //= 2
    return best


def _world(loop: VirtualLoop, seed: int, directory: Path) -> World:
    rng = random.Random(f"{seed}/world")
    if is_volume_seed(seed):
        world = World(loop, seed, directory, (), managers=rng.choice((1, 1, 3)), workers=rng.choice((2, 3, 4)))
        world.raft_pace = 3.0
        return world
    managers = rng.choice((1, 3, 3) if has_traffic(seed) else (1, 3, 3, 3, 5))
    world = World(loop, seed, directory, all_checkers(), managers=managers, workers=rng.choice((1, 2, 3)))
    if rng.random() < 0.5:
        for node in world.nodes.values():
            node.clock.drift(rng.uniform(-5e-4, 5e-4))
            node.clock.wall_offset = rng.uniform(-30.0, 30.0)
    # Raft's heartbeats take most of the CPU time, and a scaling run is long.
    world.raft_pace = 3.0 if has_traffic(seed) else rng.choice((1.0, 3.0))
    return world


async def _play(world: World, result: Result, scenario: Coroutine[Any, Any, None]) -> None:
    story = asyncio.get_running_loop().create_task(scenario, name="story")
    either: list[asyncio.Future[Any]] = [story, world.failure]
    await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
    if world.failure.done():
        story.cancel()
        await asyncio.wait({story})
        result.failure = world.failure.result()
    else:
        story.result()


def _choose_story(seed: int) -> Callable[[World, Result, tuple[Fault, ...], float], Coroutine[Any, Any, None]]:
    if is_release_seed(seed):
        return _release_story
    return _volume_story if is_volume_seed(seed) else _scaling_story if is_scaling_seed(seed) else _story


async def _story(world: World, result: Result, faults: tuple[Fault, ...], seconds: float) -> None:
    await world.boot()
    workload = Workload(world, users=3)
    await workload.prepare()
    world.trace.note("world", "faults")
    world.faulty = True
    users = world.spawn(workload.run())
    watcher = Watcher(workload)
    world.watchers.append(watcher)
    watching = world.spawn(watcher.run())
    await inject_faults(world, faults, seconds)
    users.cancel()
    await asyncio.wait({users})
    heal(world)
    await world.builds.finish(list(world.nodes.values()))
    result.converged_s = await _converge(world)
    watching.cancel()
    await asyncio.wait({watching})
    check_history(world, workload)
    for checker in world.checkers:
        checker.healed(world)
    result.done = dict(sorted(workload.done.items()))


async def _scaling_story(world: World, result: Result, faults: tuple[Fault, ...], seconds: float) -> None:
    traffic = Traffic(world)
    autoscaling = Autoscaling(traffic)
    world.checkers += (autoscaling, CanaryReleases())
    await world.boot()
    workload = ScalingWorkload(world, traffic)
    await workload.prepare()
    world.spawn(traffic.run())
    users = world.spawn(workload.run())
    await asyncio.sleep(WARM_UP_S)
    world.trace.note("world", "faults")
    world.faulty = True
    await inject_faults(world, faults, seconds)
    users.cancel()
    await asyncio.wait({users})
    heal(world)
    await world.builds.finish(list(world.nodes.values()))
    result.converged_s = await _converge(world)
    autoscaling.has_converged = True
    await workload.resume_autoscaling()
    workload.reduce_load()
    await _converge(world, workload.list_unsettled_services)
    version, cluster = world.reference.state.version, find_cluster(world.reference.state, "")
    await asyncio.sleep(NO_WRITES_S)
    version += find_cluster(world.reference.state, "").migrated != cluster.migrated  # A leader records this once.
    if world.reference.state.version != version:
        raise Broken(NO_WRITES, f"the store went from version {version} to {world.reference.state.version}")
    for checker in world.checkers:
        checker.healed(world)
    result.done = dict(sorted(workload.done.items()))


async def _release_story(world: World, result: Result, faults: tuple[Fault, ...], seconds: float) -> None:
    workload = ReleaseWorkload(world)
    result.done = workload.done
    world.set_checkers(workload.create_checkers())
    await world.boot()
    await workload.prepare()
    workload.start_users()
    await asyncio.sleep(WARM_UP_S)
    world.trace.note("world", "faults")
    world.faulty = True
    restore = world.spawn(workload.restore_cluster(seconds))
    await inject_faults(world, faults, seconds)
    heal(world)
    await restore
    await world.builds.finish(list(world.nodes.values()))
    await workload.stop_users()
    finishing = world.spawn(workload.finish_updates())
    result.converged_s = await _converge(world, workload.list_unsettled_services)
    for checker in world.checkers:
        checker.healed(world)
    if workload.is_quiet:
        finishing.cancel()
        await asyncio.wait_for(workload.release_harmful_version(), CONVERGE_WITHIN_S)


async def _volume_story(world: World, result: Result, faults: tuple[Fault, ...], seconds: float) -> None:
    workload = VolumeWorkload(world)
    result.done = workload.done
    await world.boot()
    await workload.prepare()
    world.trace.note("world", "faults")
    world.faulty = True
    workload.start_users()
    recovery = world.spawn(ClusterRecovery(workload).run(VOLUME_RUN_FACTOR * seconds))
    await inject_faults(world, faults, VOLUME_RUN_FACTOR * seconds)
    heal(world)
    await recovery
    await workload.stop_users()
    result.converged_s = await VolumeRepair(workload).run()


async def _converge(world: World, list_unsettled: Callable[[], list[str]] = list) -> float:
    """Wait until the cluster converges and stays stable, and return the elapsed time."""
    started = world.loop.time()
    world.quiet_since = world.quiet_since or started
    stable_since: float | None = None
    while True:
        index = world.reference.index
        await asyncio.sleep(CHECK_INTERVAL_S)
        now = world.loop.time()
        if now - started > OPERATOR_DELAY_S:
            world.repair_manager_lists()
        pending = missing(world, index) + list_unsettled()
        if pending:
            if stable_since is not None:
                world.trace.note("world", f"not converged: {pending[0]}")
            stable_since = None
        else:
            stable_since = now if stable_since is None else stable_since
            if now - stable_since >= STABLE_S:
                return stable_since - started
        if now - started > CONVERGE_WITHIN_S:
            raise Broken(
                PROMISE,
                f"not within {CONVERGE_WITHIN_S:g} s: {'; '.join(pending[:5]) or 'the cluster never stays converged'}",
            )


def _tear_down(loop: VirtualLoop, world: World) -> None:
    """Kill all processes and wait for the cancelled tasks to finish."""
    world.close()

    async def wait() -> None:
        current = asyncio.current_task()
        left = [task for task in asyncio.all_tasks() if task is not current]
        for task in sorted(left, key=lambda task: task.get_name()):
            task.cancel()
        if left:
            await asyncio.wait(left, timeout=60.0)

    with contextlib.suppress(Stalled):
        loop.run_until_complete(wait())
    world.trace.close()
    loop.close()


def _tmpfs_directory() -> str | None:
    """Return an in-memory directory, so that thousands of small files are cheap."""
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


@contextlib.contextmanager
def _library_in_virtual_time(loop: VirtualLoop, seed: int) -> Iterator[None]:
    """Make the Raft library use the calling process's virtual clock and a seeded random generator.

    The standard library's secret tokens are seeded too, because a volume move names its objects after one.
    """

    def monotonic() -> float:
        party = PARTY.get()
        return party.node.clock.monotonic() if isinstance(party, SimProcess) else loop.time()

    known, random_state = pysyncobj.syncobj.monotonicTime, random.getstate()
    pysyncobj.syncobj.monotonicTime = monotonic
    random.seed(seed)
    token_bytes, tokens = secrets.token_bytes, random.Random(f"{seed}/tokens")
    secrets.token_bytes = lambda nbytes=None: tokens.randbytes(nbytes or 32)
    try:
        yield
    finally:
        pysyncobj.syncobj.monotonicTime = known
        secrets.token_bytes = token_bytes
        random.setstate(random_state)
