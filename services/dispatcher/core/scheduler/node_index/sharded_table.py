"""A mapping that is split across many small dicts, so that a very large table grows without long pauses.

Python rebuilds a dict when it grows, and rebuilding a large one blocks for too long. Sharding keeps each dict small.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

_UNSHARDED_MAX = 1 << 12
"""A table is split into shards when it exceeds this size. The split takes half a millisecond."""
_SHARD_COUNT = 256
"""The number of shards. A million keys give about 4,000 keys per shard.

It is a power of two, so that the low bits of a hash select the shard.
"""


class ShardedTable[KeyT: str, ValueT](Mapping[KeyT, ValueT]):
    """A mapping with unspecified iteration order."""

    __slots__ = ("_shard_mask", "_shards")

    def __init__(self) -> None:
        self._shards: tuple[dict[KeyT, ValueT], ...] = ({},)
        self._shard_mask = 0
        """The mask that selects the shard from a hash."""

    def __getitem__(self, key: KeyT) -> ValueT:
        return self._shards[hash(key) & self._shard_mask][key]

    def __len__(self) -> int:
        return sum(map(len, self._shards))

    def __contains__(self, key: object) -> bool:
        return key in self._shards[hash(key) & self._shard_mask]

    def __iter__(self) -> Iterator[KeyT]:
        return chain.from_iterable(self._shards)

    def iter_missing_keys(self, keys: Iterable[KeyT]) -> Iterator[KeyT]:
        for key in keys:
            if key not in self._shards[hash(key) & self._shard_mask]:
                yield key

    def get(self, key: KeyT, default: ValueT | None = None) -> ValueT | None:  # type: ignore[override]
        return self._shards[hash(key) & self._shard_mask].get(key, default)

    def put(self, key: KeyT, value: ValueT) -> None:
        self.put_all(((key, value),))

    def put_all(self, pairs: Iterable[tuple[KeyT, ValueT]]) -> None:
        """Store key-value pairs. Don't pass many more pairs in one call than a shard holds."""
        shards, shard_mask = self._shards, self._shard_mask
        if shard_mask:
            for key, value in pairs:
                shards[hash(key) & shard_mask][key] = value
            return
        (unsharded,) = shards
        unsharded.update(pairs)
        if len(unsharded) > _UNSHARDED_MAX:
            self._shards, self._shard_mask = tuple({} for _ in range(_SHARD_COUNT)), _SHARD_COUNT - 1
            self.put_all(unsharded.items())

    def pop(self, key: KeyT) -> ValueT | None:
        return self._shards[hash(key) & self._shard_mask].pop(key, None)
