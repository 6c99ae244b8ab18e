"""Injects faults right after a step of a volume move or restore. Faults at random times rarely hit those moments."""

from __future__ import annotations

import asyncio
import random

from swarmbus.kit.model.objects import LocalVolume, Node, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.system_tasks import find_unapplied_restore
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from tests.sim.faults import Fault, inject_fault
from tests.sim.promise import Checker
from tests.sim.reference import Commit
from tests.sim.world import World

KINDS = ("kill leader", "kill leader", "blackout", "power", "isolate", "kill", "halt")


class StepFaults(Checker):
    """Observes commits like a checker, but checks nothing. The seed determines these faults, so they aren't minimized."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}/step faults")
        self._chance = self._rng.choice((0.0, 0.05, 0.2))

    def committed(self, commit: Commit) -> None:
        """Sometimes inject a fault on the leader, or on the node that the step concerns."""
        world, rng = self._world, self._rng
        step = next((event.object for event in commit.events if _is_step(commit.state, event)), None)
        if not world.faulty or not isinstance(step, Node | LocalVolume | Task) or rng.random() >= self._chance:
            return
        node_id = step.id if isinstance(step, Node) else step.node_id
        ids = [node.node_id for node in world.nodes.values() if not node.removed]
        if node_id in ids:
            seconds = rng.choice((0.5, 3.0, 12.0))
            fault = Fault(
                at=0.0, kind=rng.choice(KINDS), node=ids.index(node_id), other=0, seconds=seconds, size=rng.random()
            )
            world.spawn(self._inject_later(fault, rng.choice((0.0, 0.0, 0.002, 0.3))))

    async def _inject_later(self, fault: Fault, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await inject_fault(self._world, fault)


def _is_step(state: StoreState, event: ObjectChangeEvent) -> bool:
    """Return whether a pin or move changed, a copy completed, or a node changed during a restore."""
    old, new = event.old, event.new
    if isinstance(new, LocalVolume):
        return (old.kept, old.move) != (new.kept, new.move) if isinstance(old, LocalVolume) else new.kept
    if isinstance(new, Task) and isinstance(old, Task):
        return old.status.state is not new.status.state is TaskState.COMPLETE
    return isinstance(new, Node) and any(find_unapplied_restore(each.spec) for each in state.services.values())
