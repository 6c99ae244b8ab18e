"""Simulates mixed versions. In some runs, hosts start with an older build and are upgraded on restart, a few only
temporarily.

All hosts run the same code. An older build is simulated by managers that report that they don't know one or two of the
schema names that the newest build writes to the store. An entry with such a name makes them exit
(``raft.core.vocabulary``), and the host is then upgraded to the newest build.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import TYPE_CHECKING

from swarmbus.raft.core.commands import decode_transactions
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.schema_compatibility import Vocabulary, collect_supported_schema_names, required_schema_names
from tests.sim.seed_kinds import has_traffic, is_volume_seed

if TYPE_CHECKING:
    from tests.sim.node import SimNode

MIXED = 0.3
"""The fraction of runs that simulate an upgrade."""
NEW_NAMES = (
    "GenericResource.count",
    "Seen.container_id",
    "Service.update_status",
    "ServiceSpec.rollback",
    "Task.attempt",
    "Task.networks",
    "Task.reason",
    "Task.volumes",
    "UpdateConfig.parallelism",
)
"""Schema names that users or control loops write, and that a cluster can start without."""
UNUSED_BY_SCALING = ("Task.networks", "Task.volumes")
"""The new names of a scaling run. A manager that supports autoscaling also knows everything else that the run writes."""


class Builds:
    """Tracks the build that each host has in a run."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(f"{seed}/builds")
        mixed = self._rng.random() < MIXED and not is_volume_seed(seed)
        names = UNUSED_BY_SCALING if has_traffic(seed) else NEW_NAMES
        self.new_names = frozenset(self._rng.sample(names, self._rng.choice((1, 2)))) if mixed else frozenset()
        self.older: set[str] = set()
        """The names of the hosts that run the older build."""
        self._finished = False

    def on_boot(self, node: SimNode) -> None:
        """Select the build for a host that is starting, which may differ from its previous one."""
        if not self.new_names:
            return
        chance = 0.8 if node.boots == 1 else 0.4 if node.name in self.older else 0.1
        if self._rng.random() < chance and not self._finished:
            self.older.add(node.name)
        else:
            self.older.discard(node.name)

    async def finish(self, nodes: Iterable[SimNode]) -> None:
        """Upgrade the hosts one at a time."""
        self._finished = True
        for node in nodes:
            if node.name in self.older:
                await node.shut_down()
                node.power_on()

    def supported_names(self, node: SimNode) -> Vocabulary:
        """Return the schema names that this host's build reports as supported."""
        return (
            collect_supported_schema_names() - self.new_names
            if node.name in self.older
            else collect_supported_schema_names()
        )

    def unknown(self, node: SimNode, entry: Entry) -> str:
        """Return a schema name in an entry that the host's build doesn't support, if there is one."""
        if node.name not in self.older:
            return ""
        names = (
            name
            for transaction in decode_transactions(entry)
            for op in transaction.ops
            for name in required_schema_names(op)
        )
        return next((name for name in names if name in self.new_names), "")
