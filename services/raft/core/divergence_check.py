"""Detects when a Raft member's state has diverged from that of the other members.

Each member periodically reports its applied log index and its state version at that index. The state version is the
number of transactions that took effect. If one member accepts a transaction that another rejects, because of a bug or
because their releases have different rules, their versions differ from that entry on.

A member whose state differs from the others' must exit. Otherwise, it would serve reads from that state and could
become the leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Set

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.members import quorum_size

HISTORY_ENTRIES = 4096
"""The number of recent log entries whose state versions are kept for comparison.

Peers are rarely more than a few entries behind.
"""


class DivergenceCheck:
    def __init__(self) -> None:
        self._versions: deque[int] = deque(maxlen=HISTORY_ENTRIES)
        self._last = 0
        self._reported: dict[NodeId, tuple[int, int]] = {}

    def record_local_version(self, index: int, version: int) -> None:
        """Record the state version after an entry was applied locally."""
        if index != self._last + 1:
            self._versions.clear()
        self._versions.append(version)
        self._last = index

    def record_peer_version(self, peer: NodeId, index: int, version: int) -> None:
        self._reported[peer] = (index, version)

    def get_peer_applied_index(self, peer: NodeId) -> int:
        """Return the applied index that a peer last reported."""
        return self._reported.get(peer, (0, 0))[0]

    def describe_divergence(self, me: NodeId, leader: NodeId | None, members: Set[NodeId]) -> str:
        """Describe how this member has diverged, or return an empty string if it hasn't.

        The member has diverged if a quorum disagrees with it, or if the leader disagrees and no quorum agrees with it.
        """
        same, others = {me}, {}
        for peer in sorted(members - {me}):
            index, version = self._reported.get(peer, (0, 0))
            mine = self._get_version_at_index(index)
            if mine == version:
                same.add(peer)
            elif mine is not None:
                others[peer] = f"entry {index} produced version {mine} on this member but version {version} on {peer}"
        needed = quorum_size(len(members))
        has_diverged = len(others) >= needed or (leader in others and len(same) < needed)
        return "; ".join(others.values()) if has_diverged else ""

    def _get_version_at_index(self, index: int) -> int | None:
        back = self._last - index
        return self._versions[-1 - back] if 0 <= back < len(self._versions) else None
