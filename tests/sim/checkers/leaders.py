"""Checks that each term has at most one leader."""

from __future__ import annotations

from swarmbus.raft.member.member import Member
from tests.sim.node import SimNode
from tests.sim.promise import Checker


class Leaders(Checker):
    """Records the leader of each term."""

    promise = "each term has at most one leader"

    def __init__(self) -> None:
        self._leaders: dict[int, str] = {}

    def turned(self, node: SimNode, member: Member) -> None:
        """Compare the current leader with the recorded one."""
        if member.is_leader:
            known = self._leaders.setdefault(member.term, node.name)
            if known != node.name:
                raise self.broken(f"{known} and {node.name} are both leaders in term {member.term}")
