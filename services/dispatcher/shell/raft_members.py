"""Removes demoted managers from Raft, as decided by ``core/orchestrator/roles.py``.

The leader can't remove itself. On such a request, Raft transfers leadership to another manager, and the new leader
completes the removal.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from swarmbus.dispatcher.core.orchestrator.roles import NodeRoleLoop
from swarmbus.kit.bus.reconnect import Dial, SharedConnection
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import store
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.state.view import StoreView

RETRY_S = 1.0
LEAVE_TIMEOUT_S = 5.0


class RaftMemberRemover:
    """Removes Raft members while this manager is the leader."""

    def __init__(
        self,
        dial: Dial,
        roles: NodeRoleLoop,
        view: StoreView,
        local_id: NodeId,
        on_left: Callable[[Sequence[NodeId]], None],
    ) -> None:
        """``on_left`` is called with the nodes whose roles can now change."""
        self._connection = SharedConnection(dial)
        self._roles = roles
        self._view = view
        self._local_id = local_id
        self._on_left = on_left
        self._changes = ChangeNotifier()
        self._log = Log("members")

    def on_membership_change(self) -> None:
        """Signal that the nodes or the Raft members have changed."""
        self._changes.notify_all()

    async def run(self) -> None:
        """Remove members one at a time and retry failures, until canceled."""
        try:
            while True:
                leaving = self._roles.members_to_remove(self._view, self._local_id)
                for node, number in leaving.items():
                    if await self._remove_member(node):
                        self._on_left(self._roles.confirm_raft_removal(node, number))
                await wait_at_most(RETRY_S if leaving else None, self._changes)
        finally:
            await self._connection.close()

    async def _remove_member(self, node: NodeId) -> bool:
        """Remove a node from Raft, even if it isn't a known member, because it may be joining."""
        try:
            connection = await self._connection.get_connection()
            await connection.call(store.LEAVE, store.LeaveRequest(node_id=node), timeout_s=LEAVE_TIMEOUT_S)
        except SwarmError as error:
            self._log.info("failed to remove manager from the Raft group, will retry", member=node, cause=str(error))
            return False
        self._log.info("manager removed from the Raft group", member=node)
        return True
