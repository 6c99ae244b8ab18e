"""Decides when this manager's dispatcher is active. The period for which it is active is called a term.

A term opens when this manager is the Raft leader, it has applied all earlier log entries, and the CA has created the
cluster object. The inputs are Raft status updates and changes to the store.

Invariants:

- At most one term is open.
- A term closes as soon as Raft no longer confirms this manager's leadership, or the Raft term number changes.
"""

from __future__ import annotations

from swarmbus.kit.errors import Details, Unavailable
from swarmbus.kit.messages.consensus import build_superseded_error
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import NodeId


class DispatcherLeadership:
    """Decides when the dispatcher's leadership term opens and closes."""

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self.status: RaftStatus | None = None
        """The latest Raft status, or None while the raft process is unreachable."""
        self.open_term: int | None = None

    def apply_raft_status(self, status: RaftStatus | None) -> bool:
        """Process a Raft status update. Return True if it closes the open term."""
        self.status = status
        if self.open_term is not None and (not self.is_leader or status is None or status.term != self.open_term):
            self.open_term = None
            return True
        return False

    @property
    def is_leader(self) -> bool:
        status = self.status
        return status is not None and status.ready and status.leader == self._node

    @property
    def is_other_leader_known(self) -> bool:
        """Whether another manager is known to be the leader. If not, this manager may be about to become the leader."""
        return self.status is not None and self.status.leader not in {None, self._node}

    def try_open_term(self, version: int, *, has_cluster: bool) -> bool:
        """Open a leadership term if this manager is the leader and its replica at ``version`` has caught up.

        Returns whether a term was opened.
        """
        status = self.status
        if (
            status is None
            or not self.is_leader
            or self.open_term is not None
            or not has_cluster
            or version < status.version
        ):
            return False
        self.open_term = status.term
        return True

    def abandon_term(self) -> None:
        """Close the term although this manager is still the leader.

        This forces a reload of the state, which is needed when a write's outcome is unknown.
        """
        self.open_term = None

    def not_leader_error(self) -> Unavailable:
        status = self.status
        if status is None:
            return Unavailable("this manager's store is not responding", Details(retry_ms=200))
        if status.is_superseded:
            return build_superseded_error()
        if status.leader is None:
            return Unavailable("the cluster currently has no leader", Details(retry_ms=200))
        if status.leader == self._node:
            return Unavailable("this manager has just become the leader", Details(retry_ms=50))
        peer = status.leader_peer
        return Unavailable(
            "another manager leads", Details(leader=status.leader, leader_addr="" if peer is None else peer.addr)
        )
