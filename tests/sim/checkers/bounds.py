"""Checks that every queue stays within its limit."""

from __future__ import annotations

from typing import cast

from swarmbus.agent.shell.app import AgentApp
from swarmbus.raft.core.queue import IN_FLIGHT_MAX
from swarmbus.raft.member.member import Member
from tests.sim.node import SimNode
from tests.sim.promise import Checker
from tests.sim.world import World

TASKS_MAX = 400
"""The limit on asyncio tasks per process, far above what its protocols need in a cluster of this size."""
INBOX_MAX = 1000


class Bounds(Checker):
    """Measures the structures that could grow without limit."""

    promise = "every queue stays within its limit"

    def turned(self, node: SimNode, member: Member) -> None:
        """Measure a member."""
        if member.is_leader and member.log.entries.last_index - member.commit_index > 4 * IN_FLIGHT_MAX:
            raise self.broken(
                f"{node.name} has {member.log.entries.last_index - member.commit_index} entries in flight"
            )

    def ticked(self, world: World) -> None:
        """Measure every process."""
        for node in world.nodes.values():
            for process in node.processes.values():
                if process.dead:
                    continue
                if len(process.tasks) > TASKS_MAX:
                    raise self.broken(f"{process} has {len(process.tasks)} tasks")
                for connection in process.bus._connections:
                    if connection._outbox_bytes > connection.limits.outbox_bytes_max:
                        raise self.broken(
                            f"{process} buffers {connection._outbox_bytes} bytes for {connection.peer.node_id}"
                        )
            app = cast("AgentApp | None", node.app("agent"))
            if app is not None and app._session._inbox.qsize() > INBOX_MAX:
                raise self.broken(f"{node.name}'s session has {app._session._inbox.qsize()} queued events")
