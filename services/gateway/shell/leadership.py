"""Tracks the cluster's leader by watching this manager's raft process."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from swarmbus.kit.bus.reconnect import BackOff, SharedConnection
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import store
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most


class RaftLeaderTracker:
    """Holds the latest Raft status. ``ManagerListeners`` runs the background task that updates it."""

    def __init__(self, raft: SharedConnection, known_managers: Callable[[], tuple[ManagerPeer, ...]]) -> None:
        self._raft = raft
        self._known_managers = known_managers
        self._status: RaftStatus | None = None
        self._changes = ChangeNotifier()
        self.on_change: Callable[[], None] = _noop

    async def watch(self) -> None:
        back_off = BackOff()
        while True:
            with contextlib.suppress(SwarmError):
                connection = await self._raft.get_connection()
                async with connection.open(store.STATUS_FEED, Empty()) as statuses:
                    async for status in statuses:
                        back_off.reset()
                        self._apply_raft_status(status)
            await back_off.wait()

    async def wait_for_status_change(self) -> None:
        await self._changes.wait()

    async def wait_for_change(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` for a new Raft status. Return whether one arrived."""
        return await wait_at_most(timeout_s, self._changes)

    @property
    def leader(self) -> NodeId | None:
        """The leader that this manager's raft process last reported."""
        return None if self._status is None else self._status.leader

    @property
    def managers(self) -> frozenset[str]:
        """The node IDs of the managers, according to the Raft store. Empty if they aren't known yet."""
        return frozenset() if self._status is None else frozenset(self._status.managers)

    def peer(self, node_id: str, addr: str) -> ManagerPeer | None:
        """Return a manager's address and certificate, or None if they aren't known yet."""
        for known in self._peers():
            if known.node_id == node_id and known.certificate:
                return ManagerPeer(node_id=known.node_id, addr=known.addr or addr, certificate=known.certificate)
        return None

    def _peers(self) -> list[ManagerPeer]:
        status = self._status
        peers = []
        if status is not None:
            if status.leader_peer is not None:
                peers.append(status.leader_peer)
            peers += [member.peer for member in status.members]
        return peers + list(self._known_managers())

    def _apply_raft_status(self, status: RaftStatus) -> None:
        self._status = status
        self._changes.notify_all()
        self.on_change()


def _noop() -> None:
    """The default callback, which does nothing."""
