"""Runs every combination of update settings and failure concurrently, while leaders are killed. Each update must finish
as configured.

The simulator's checkers run throughout. ``SIM_UPDATE_SEEDS`` sets the number of seeds (default 1).
"""

from __future__ import annotations

import asyncio
import os
import random
from dataclasses import dataclass
from itertools import product

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    Replicated,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateOrder, UpdateState
from tests.sim.run import play
from tests.sim.workload import Workload
from tests.sim.world import World
from tests.support.seeds import SEED

FIRST_SEED = SEED + 11
SEEDS = int(os.environ.get("SIM_UPDATE_SEEDS", "1"))
REPLICAS = 2
KILLS = 6
SETTLED_WITHIN_S = 240.0
PROCESSES = ("raft", "dispatcher", "gateway")
FAILURES = {
    "none": {},
    "at the start": {"fail_start": "broken"},
    "soon after": {"run_for": "0.5", "exit_code": "1"},
}


@dataclass(frozen=True, slots=True)
class Case:
    """One service's update settings and injected failure."""

    order: UpdateOrder
    action: FailureAction
    failure: str

    @property
    def name(self) -> str:
        return f"{self.order}-{self.action}-{self.failure}".replace("_", "-").replace(" ", "-")

    def spec(self) -> ServiceSpec:
        # A node reports a crash only after it has reconnected. A pause spares the next slot if the delay lasts longer.
        delay_s = 30.0 if (self.action, self.failure) == (FailureAction.PAUSE, "soon after") else 1.0
        config = UpdateConfig(order=self.order, failure_action=self.action, delay_s=delay_s, monitor_s=2.0)
        return ServiceSpec(
            annotations=Annotations(name=self.name),
            mode=Replicated(replicas=REPLICAS),
            task=TaskSpec(
                driver="fake",
                container=ContainerSpec(image="v1"),
                restart=RestartPolicy(delay_s=0.5, max_attempts=2),
            ),
            update=config,
            rollback=config,
        )

    def changed(self, spec: ServiceSpec) -> ServiceSpec:
        container = replace(spec.task.container, image="v2")
        return replace(spec, task=replace(spec.task, container=container, driver_options=FAILURES[self.failure]))

    def expected_result(self) -> tuple[UpdateState, set[str]]:
        """Return the update's final state, and the images that may be running then."""
        if self.failure == "none":
            return UpdateState.COMPLETED, {"v2"}
        match self.action:
            case FailureAction.ROLLBACK:
                return UpdateState.ROLLBACK_COMPLETED, {"v1"}
            case FailureAction.PAUSE:
                return UpdateState.PAUSED, {"v1"}
            case _:
                # The old task is retained until the new one runs, however briefly.
                keeps_old_task = self.order is UpdateOrder.START_FIRST and self.failure == "at the start"
                return UpdateState.COMPLETED, {"v1"} if keeps_old_task else set()


CASES = tuple(Case(*each) for each in product(UpdateOrder, FailureAction, FAILURES))


async def story(world: World) -> None:
    """Create and update all services while repeatedly killing the leader."""
    await world.boot()
    # A simulated older manager can reject restarts, which no released one does. A task's failure is stored in the same
    # transaction as its replacement, so the update would never see the failure.
    await world.builds.finish(list(world.nodes.values()))
    await until(world, lambda: world.leader() is not None, "a leader is elected")
    users = Workload(world, users=0)
    async with users.client(world.managers[0]) as client:
        for case in CASES:
            await client.services.create(case.spec())
        await until(
            world, lambda: all(len(images(world, case)) == REPLICAS for case in CASES), "all services are running"
        )
    rng = random.Random(f"{world.seed}/updates")
    killer = world.spawn(kill_leaders(world, rng))
    for case in rng.sample(CASES, len(CASES)):
        await update(world, users, case, rng)
    await asyncio.wait({killer})
    await until(
        world,
        lambda: all(map(is_update_finished, (service(world, case) for case in CASES))),
        "every update has finished",
    )
    await asyncio.sleep(20.0)
    for case in CASES:
        state, allowed = case.expected_result()
        status, running = service(world, case).update_status, images(world, case)
        assert status is not None
        assert status.state is state, f"{case.name} ended as {status.state}: {status.message}"
        assert set(running) <= allowed, f"{case.name} runs {running}"
        least = 0 if not allowed else REPLICAS - (state is UpdateState.PAUSED)
        assert len(running) >= least, f"{case.name} runs {running}"


async def kill_leaders(world: World, rng: random.Random) -> None:
    """Repeatedly kill a process on the current leader."""
    for _ in range(KILLS):
        await asyncio.sleep(rng.uniform(0.5, 4.0))
        leader = world.leader()
        if leader is not None:
            leader.kill(rng.choice(PROCESSES))


async def update(world: World, users: Workload, case: Case, rng: random.Random) -> None:
    """Retry an update until a manager accepts it."""
    while service(world, case).spec.task.container.image == "v1" and service(world, case).previous_spec is None:
        try:
            async with users.client(rng.choice(world.managers)) as client:
                await client.services.update(case.name, case.changed)
        except SwarmError as error:
            world.trace.note("user", f"{case.name}: {error}")
            await asyncio.sleep(0.2)
        else:
            return


async def until(world: World, condition: object, description: str) -> None:
    """Wait in virtual time until a condition is true."""
    assert callable(condition)
    deadline = world.loop.time() + SETTLED_WITHIN_S
    while not condition():
        assert world.loop.time() < deadline, f"timed out waiting until: {description}"
        await asyncio.sleep(0.25)


def service(world: World, case: Case) -> Service:
    found = world.reference.state.find_service_by_name(case.name)
    assert found is not None
    return found


def images(world: World, case: Case) -> list[str]:
    """Return the images of the tasks whose actual and desired state are both running."""
    state = world.reference.state

    def counts(task: Task) -> bool:
        return task.status.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING

    tasks = [task for task in state.tasks_of_service(service(world, case).id).values() if counts(task)]
    specs = [state.spec(task.service_id, task.spec_version) for task in tasks]
    return [spec.task.container.image for spec in specs if spec is not None]


def is_update_finished(service: Service) -> bool:
    status = service.update_status
    return status is not None and status.state not in {UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED}


@pytest.mark.timeout(60 + 60 * SEEDS)
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_updates_finish_as_configured_when_leaders_are_killed(seed: int) -> None:
    result = play(seed, faults=(), story=story)
    if result.failure is not None:
        assert result.trace is not None
        raise AssertionError(f"seed {seed}: {result.why}\n" + "\n".join(list(result.trace.lines)[-30:]))
