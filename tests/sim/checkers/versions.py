"""Checks that nothing is written that a manager's version can't read, to the extent that members know each other's
versions.
"""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.schema_compatibility import (
    collect_supported_schema_names,
    decompress_schema_names,
    required_schema_names,
)
from tests.sim.promise import Checker
from tests.sim.reference import Commit


class Versions(Checker):
    """Compares each transaction with the schema names that the members supported when it was written."""

    promise = "every manager supports everything that is written"

    def committed(self, commit: Commit) -> None:
        """Check for schema names that a member doesn't support."""
        for node_id, vocabulary in commit.vocabularies.items():
            lacking = collect_supported_schema_names() - decompress_schema_names(vocabulary)
            if lacking:
                self._check_transaction(commit, node_id, lacking)

    def _check_transaction(self, commit: Commit, node_id: NodeId, lacking: frozenset[str]) -> None:
        for op in commit.transaction.ops:
            unknown = lacking.intersection(required_schema_names(op))
            if unknown:
                raise self.broken(
                    f"{node_id} does not support {min(unknown)}, which entry {commit.index} writes to {op.id}"
                )
