"""Checks that every member's state, and every replica built from a watch, equals the committed history at the same
version.

Objects are compared by decoded value, because a field with its default value may be either encoded or omitted.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import cast

from swarmbus.dispatcher.shell.app import DispatcherApp
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table, decode_object
from swarmbus.raft.member.member import Member
from tests.sim.node import SimNode
from tests.sim.promise import Checker
from tests.sim.reference import Commit
from tests.sim.world import World

EVERY = 40
"""A member is compared once in this many of the iterations in which its state changed."""


class States(Checker):
    """Tracks the digest of the state at each version."""

    promise = "replicas at the same version have the same state"

    def __init__(self) -> None:
        self._objects: dict[tuple[Table, str], int] = {}
        self._sum = 0
        self._at: dict[int, int] = {0: 0}
        self._turns: dict[str, int] = {}
        self._seen: dict[str, int] = {}
        self._ticks = 0

    def committed(self, commit: Commit) -> None:
        """Update the digest."""
        for event in commit.events:
            key = (event.table, event.object.id)
            self._sum -= self._objects.pop(key, 0)
            if event.new is not None:
                self._objects[key] = _digest(event.table, event.new.id, event.new)
                self._sum += self._objects[key]
        self._at[commit.version] = self._sum

    def turned(self, node: SimNode, member: Member) -> None:
        """Compare a member's state periodically."""
        version = member.machine.state.version
        if self._seen.get(node.name) == version:
            return
        self._seen[node.name] = version
        turns = self._turns[node.name] = self._turns.get(node.name, 0) + 1
        if turns % EVERY == 0:
            self._compare(f"the store on {node.name}", member.machine.state)

    def ticked(self, world: World) -> None:
        """Compare the replica of one dispatcher."""
        self._ticks += 1
        managers = world.managers
        self._compare_copy(managers[self._ticks % len(managers)])

    def healed(self, world: World) -> None:
        """Compare all members and replicas."""
        for node in world.managers:
            member = world.member(node)
            if member is not None:
                self._compare(f"the store on {node.name}", member.machine.state)
            self._compare_copy(node)

    def _compare_copy(self, node: SimNode) -> None:
        app = cast("DispatcherApp | None", node.app("dispatcher"))
        if app is not None and app._replica.synced:
            self._compare(f"the dispatcher's replica on {node.name}", app._replica.state)

    def _compare(self, description: str, state: StoreState) -> None:
        found = sum(
            _digest(change.table, change.id, decode_object(change.table, change.object))
            for change in state.iter_objects_as_creates()
        )
        if state.version in self._at and self._at[state.version] != found:
            raise self.broken(f"{description} differs at version {state.version}")
        if state.version > max(self._at):
            raise self.broken(f"{description} is at version {state.version}, which was never committed")


def _digest(table: Table, object_id: str, value: object) -> int:
    text = f"{table.value}/{object_id}/{value!r}"
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")
