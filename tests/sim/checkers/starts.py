"""Checks that a restarted manager doesn't serve older state, so that reads on it are monotonic."""

from __future__ import annotations

from typing import cast

from swarmbus.dispatcher.shell.app import DispatcherApp
from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.member.member import Member
from tests.sim.node import SimNode
from tests.sim.promise import Checker


class Starts(Checker):
    """Tracks the replica version that each manager has served to users."""

    promise = "a restarted manager never serves an older version"

    def __init__(self) -> None:
        self._served: dict[NodeId, tuple[DispatcherApp, int]] = {}

    def turned(self, node: SimNode, member: Member) -> None:
        """Compare a new replica with the previous one. An older replica is acceptable if no leader was reachable."""
        app = cast("DispatcherApp | None", node.app("dispatcher"))
        if app is None or not app._replica.synced:
            return
        version = app._replica.version
        before, served_version = self._served.get(node.node_id, (app, 0))
        if version < served_version and (before is app or member.is_caught_up):
            raise self.broken(f"{node.name} served version {served_version}, but restarted at {version}")
        self._served[node.node_id] = app, version
