"""Checks that a removed or demoted node stops acting: it doesn't lead or report, and without faults it stops its tasks."""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.raft.member.member import Member
from tests.sim.checkers.placement import running_tasks
from tests.sim.node import SimNode
from tests.sim.promise import Checker
from tests.sim.reference import Commit
from tests.sim.world import World

REPORTS_WITHIN_S = 8.0
"""A report that was received before the removal may be stored this long after it."""
STOPS_WITHIN_S = 40.0
"""The time, without faults, for a removed node to learn of its removal and stop its tasks."""


class Gone(Checker):
    """Records the time at which each node was removed."""

    promise = "a removed or demoted node stops acting in its former role"

    def __init__(self) -> None:
        self._removed: dict[NodeId, float] = {}

    def turned(self, node: SimNode, member: Member) -> None:
        """Check that a removed member doesn't lead a later term."""
        entry = node.world.reference.expelled.get(node.node_id)
        if entry is None or not member.is_leader or member.term <= entry.term:
            return
        membership = member.log.membership
        is_back = (
            node.node_id in membership.latest.members
            and node.node_id not in membership.get_configuration_at(entry.index).members
        )
        # a member that rejoined through an entry that isn't applied yet may lead, and then commits that entry
        if not is_back:
            raise self.broken(f"{node.name} is the leader in term {member.term} but was removed in term {entry.term}")

    def committed(self, commit: Commit) -> None:
        """Check for reports from removed nodes."""
        for event in commit.events:
            if isinstance(event.old, Node) and event.new is None:
                self._removed[event.old.id] = commit.at
            if not isinstance(event.old, Task) or not isinstance(event.new, Task) or event.new.node_id is None:
                continue
            gone_at = self._removed.get(event.new.node_id)
            moved = event.new.status.state is not event.old.status.state
            is_late = gone_at is not None and commit.at > gone_at + REPORTS_WITHIN_S
            if is_late and moved and event.new.status.state is not TaskState.ORPHANED:
                raise self.broken(
                    f"task {event.new.id} reached {event.new.status.state.name} on node {event.new.node_id}, which was removed"
                )

    def ticked(self, world: World) -> None:
        """Check that a node has stopped if it was removed some time ago and there are no faults."""
        if world.faulty or world.quiet_since is None:
            return
        now = world.loop.time()
        for node in world.nodes.values():
            gone_at = self._removed.get(node.node_id)
            if gone_at is None or now - max(gone_at, world.quiet_since) < STOPS_WITHIN_S:
                continue
            if not node.removed or running_tasks(node):
                raise self.broken(f"{node.name} was removed but is still running")
