"""Tracks the exclusive claims that tasks hold on each node, such as host ports, for the scheduler's node index."""

from __future__ import annotations

from collections.abc import Hashable

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits


class _ClaimHolders:
    __slots__ = ("bits", "holders")

    def __init__(self) -> None:
        self.bits: Bits = 0
        self.holders: dict[int, int] = {}


class ExclusiveClaimIndex[KeyT: Hashable]:
    """The nodes on which each claim is held.

    If several tasks on a node hold a claim, it remains until all release it.
    """

    __slots__ = ("_claims",)

    def __init__(self) -> None:
        self._claims: dict[KeyT, _ClaimHolders] = {}

    def nodes_with_claim(self, key: KeyT) -> Bits:
        claim = self._claims.get(key)
        return 0 if claim is None else claim.bits

    def count_holders(self, key: KeyT, row: int) -> int:
        """Return the number of holders of a claim on a row."""
        claim = self._claims.get(key)
        return 0 if claim is None else claim.holders.get(row, 0)

    def __contains__(self, key: KeyT) -> bool:
        return key in self._claims

    def add(self, key: KeyT, row: int, holders: int) -> None:
        """Add holders of a claim to a row, or remove them if ``holders`` is negative."""
        claim = self._claims.get(key)
        if claim is None:
            claim = self._claims[key] = _ClaimHolders()
        count = claim.holders.get(row, 0) + holders
        if count:
            claim.holders[row] = count
            claim.bits |= 1 << row
            return
        claim.holders.pop(row, None)
        claim.bits &= ~(1 << row)
        if not claim.holders:
            del self._claims[key]
