"""Checks that a node only receives the secrets of its own tasks, and drops each from memory when its last task stops."""

from __future__ import annotations

from typing import cast

from swarmbus.agent.shell.app import AgentApp
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import StoreState
from tests.sim.checkers.placement import running_tasks
from tests.sim.checkers.routes import QUIET_S
from tests.sim.node import SimNode
from tests.sim.promise import Checker
from tests.sim.reference import Commit
from tests.sim.world import World

TICKS_MAX = 12
"""The number of ticks, without faults, for which a node may keep an unneeded secret while the update propagates."""


class Secrets(Checker):
    """Tracks the secrets that each node has ever needed, and compares them with those that the agents hold."""

    promise = "a node holds only the secrets that its tasks need"

    def __init__(self) -> None:
        self._ever: dict[NodeId, set[str]] = {}
        self._needless: dict[tuple[str, str], int] = {}

    def committed(self, commit: Commit) -> None:
        """Record the secrets that an assigned task needs."""
        for event in commit.events:
            task = event.new
            if isinstance(task, Task) and task.node_id is not None:
                self._ever.setdefault(task.node_id, set()).update(needed(commit.state, task))

    def ticked(self, world: World) -> None:
        """Check every agent."""
        quiet = not world.faulty and world.quiet_since is not None and world.loop.time() - world.quiet_since > QUIET_S
        for node in [node for node in world.nodes.values() if not node.removed]:
            for secret_id in sorted(held(node)):
                if secret_id not in self._ever.get(node.node_id, ()):
                    raise self.broken(f"{node.name} holds secret {secret_id}, which none of its tasks ever needed")
                if quiet and node.node_id in world.reference.state.nodes:
                    self._count(world, node, secret_id)

    def _count(self, world: World, node: SimNode, secret_id: str) -> None:
        state = world.reference.state
        tasks = state.tasks_of_node(node.node_id).values()
        running = running_tasks(node)  # A stopping task keeps running while its connections drain.
        live = (task for task in tasks if task.desired_state <= TaskState.COMPLETE or task.id in running)
        is_needed = any(secret_id in needed(state, task) for task in live)
        ticks = 0 if is_needed else self._needless.get((node.name, secret_id), 0) + 1
        self._needless[node.name, secret_id] = ticks
        if ticks > TICKS_MAX:
            raise self.broken(f"{node.name} still holds secret {secret_id}, which none of its tasks needs anymore")


def needed(state: StoreState, task: Task) -> set[str]:
    """Return the secrets that a task needs, or none if it has stopped."""
    spec = state.spec(task.service_id, task.spec_version)
    if spec is None or task.status.state.terminal:
        return set()
    return {reference.secret_id for reference in spec.task.container.secrets}


def held(node: SimNode) -> set[str]:
    """Return the secrets that a node's agent has in memory."""
    app = cast("AgentApp | None", node.app("agent"))
    return set() if app is None else set(app.tasks._worker._secrets)
