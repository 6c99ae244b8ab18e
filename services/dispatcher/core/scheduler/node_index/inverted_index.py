"""Inverted indexes that map node attributes (labels, hostname, role, platform) and IP networks to sets of nodes.

Nodes are identified by their row number in the node index. Changing a label costs two small updates here and none
elsewhere, because the results of constraints aren't cached. They are computed from these sets each time that tasks are
scheduled.

Values are stored with their original case, and constraints compare them case-insensitively.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import (
    BLOCK,
    Bits,
    bitset_to_indexes,
    indexes_to_bitset,
    join_block_bitsets,
)

_SPARSE_MAX = 8
"""Sets with at most this many rows are stored as lists, so that a million hostnames don't need a million bitsets."""


class PostingList:
    """The set of nodes that have one attribute value: a posting list of the inverted index."""

    __slots__ = ("_bits", "_rows")

    def __init__(self) -> None:
        self._rows: list[int] | None = []
        self._bits: Bits = 0

    @property
    def node_bitset(self) -> Bits:
        return self._bits if self._rows is None else indexes_to_bitset(self._rows)

    def set_from_blocks(self, blocks: Mapping[int, Bits]) -> None:
        """Set the posting list to these nodes, given as one bitset per block of ``BLOCK`` rows."""
        if len(blocks) > _SPARSE_MAX or sum(bits.bit_count() for bits in blocks.values()) > _SPARSE_MAX:
            self._bits, self._rows = join_block_bitsets(blocks), None
        else:
            self._rows = [number * BLOCK + row for number, bits in blocks.items() for row in bitset_to_indexes(bits)]

    def add(self, row: int) -> None:
        if self._rows is None:
            self._bits |= 1 << row
        else:
            self._rows.append(row)
            if len(self._rows) > _SPARSE_MAX:
                self._bits, self._rows = indexes_to_bitset(self._rows), None

    def discard(self, row: int) -> None:
        if self._rows is None:
            self._bits &= ~(1 << row)
        else:
            self._rows.remove(row)

    def __bool__(self) -> bool:
        return bool(self._bits or self._rows)


_NO_POSTINGS: Mapping[str, PostingList] = frozendict()


class NodeAttributeIndex:
    """Maps each attribute key and value to the set of nodes that have it."""

    __slots__ = ("_by_value", "_spellings", "names")

    def __init__(self, names: Mapping[str, NodeNameIndex]) -> None:
        self.names = names
        """Indexes for keys whose values are nearly unique per node."""
        self._by_value: dict[str, dict[str, PostingList]] = {}
        self._spellings: dict[tuple[str, str], tuple[str, ...]] = {}
        """The original spellings of each lowercased value."""

    def add(self, key: str, value: str, row: int) -> None:
        """Add a row's value. The row must not already have a value for the key."""
        self._get_or_create_posting_list(key, value).add(row)

    def set_nodes_for_value(self, key: str, value: str, blocks: Mapping[int, Bits]) -> None:
        """Set all the nodes that have a value, given as one bitset per block of ``BLOCK`` rows."""
        self._get_or_create_posting_list(key, value).set_from_blocks(blocks)

    def _get_or_create_posting_list(self, key: str, value: str) -> PostingList:
        values = self._by_value.setdefault(key, {})
        posting = values.get(value)
        if posting is None:
            posting = values[value] = PostingList()
            folded = (key, value.lower())
            self._spellings[folded] = (*self._spellings.get(folded, ()), value)
        return posting

    def discard(self, key: str, value: str, row: int) -> None:
        values = self._by_value[key]
        values[value].discard(row)
        if values[value]:
            return
        del values[value]
        if not values:
            del self._by_value[key]
        folded = (key, value.lower())
        left = tuple(spelling for spelling in self._spellings[folded] if spelling != value)
        if left:
            self._spellings[folded] = left
        else:
            del self._spellings[folded]

    def find_nodes_with_value(self, key: str, value: str) -> Bits:
        """Return the rows that have this value, ignoring case."""
        if key in self.names:
            return self.names[key].find_nodes_by_name(value)
        bits = 0
        for spelling in self._spellings.get((key, value.lower()), ()):
            bits |= self._by_value[key][spelling].node_bitset
        return bits

    def values(self, key: str) -> Mapping[str, PostingList]:
        """Return all values under a key, each with its rows."""
        return self._by_value.get(key, _NO_POSTINGS)


class UnindexedNodes:
    """The nodes whose name or address isn't indexed yet. The values are read from the nodes on the first query."""

    __slots__ = ("_read", "rows")

    def __init__(self, read: Callable[[int], str]) -> None:
        self.rows: Bits = 0
        self._read = read

    def remove_if_unindexed(self, row: int) -> bool:
        """Remove a row. Return False if it has already been indexed."""
        if not self.rows >> row & 1:
            return False
        self.rows ^= 1 << row
        return True

    def pop_all(self) -> Iterator[tuple[int, str]]:
        """Yield each row with its value, and clear the set."""
        rows, self.rows = self.rows, 0
        return ((row, self._read(row)) for row in bitset_to_indexes(rows))


class NodeNameIndex:
    """Maps a nearly unique value, such as a hostname, to nodes.

    Values are indexed when a constraint first queries one.
    """

    __slots__ = ("_rows", "unindexed")

    def __init__(self, read: Callable[[int], str]) -> None:
        """``read`` returns the name of a row's node."""
        self._rows: dict[str, list[int]] = {}
        self.unindexed = UnindexedNodes(read)

    def add(self, row: int) -> None:
        self.unindexed.rows |= 1 << row

    def discard(self, row: int, name: str) -> None:
        if not self.unindexed.remove_if_unindexed(row):
            rows = self._rows[name.lower()]
            rows.remove(row)
            if not rows:
                del self._rows[name.lower()]

    def find_nodes_by_name(self, name: str) -> Bits:
        """Return the rows with this name, ignoring case."""
        for row, unindexed in self.unindexed.pop_all():
            self._rows.setdefault(unindexed.lower(), []).append(row)
        return indexes_to_bitset(self._rows.get(name.lower(), ()))


class NodeAddressIndex:
    """Maps IP addresses to nodes. Addresses are indexed when a constraint first queries one."""

    __slots__ = ("_cache", "_sorted", "unindexed")

    def __init__(self, read: Callable[[int], str]) -> None:
        """``read`` returns the address of a row's node."""
        self._sorted: list[tuple[int, int, int]] = []
        """Sorted tuples of IP version, numeric address, and the node's row."""
        self.unindexed = UnindexedNodes(read)
        self._cache: dict[str, Bits] = {}
        """Query results, cached until an address changes."""

    def add(self, row: int) -> None:
        """Add a row. If its node's address isn't a valid IP address, the row never matches."""
        self.unindexed.rows |= 1 << row
        self._cache.clear()

    def discard(self, address: str, row: int) -> None:
        self._cache.clear()
        if self.unindexed.remove_if_unindexed(row):
            return
        entry = _build_address_entry(address, row)
        if entry is not None:
            del self._sorted[bisect_left(self._sorted, entry)]

    def find_nodes_in_network(self, text: str) -> Bits | None:
        """Return the rows whose address equals this address or is in this network, or None if ``text`` is neither."""
        known = self._cache.get(text)
        if known is not None:
            return known
        network = _try_parse_network(text)
        if network is None:
            return None
        self._index_pending_nodes()
        first = (network.version, int(network.network_address), -1)
        last = (network.version, int(network.broadcast_address) + 1, -1)
        found = self._sorted[bisect_left(self._sorted, first) : bisect_left(self._sorted, last)]
        self._cache[text] = bits = indexes_to_bitset(row for _, _, row in found)
        return bits

    def _index_pending_nodes(self) -> None:
        """Index the rows that were added since the last query."""
        fresh = [
            entry
            for row, address in self.unindexed.pop_all()
            if (entry := _build_address_entry(address, row)) is not None
        ]
        if fresh:
            self._sorted += fresh
            self._sorted.sort()


def _build_address_entry(address: str, row: int) -> tuple[int, int, int] | None:
    try:
        parsed = ip_address(address)
    except ValueError:
        return None
    return parsed.version, int(parsed), row


def _try_parse_network(text: str) -> IPv4Network | IPv6Network | None:
    try:
        return ip_network(text, strict=False)
    except ValueError:
        return None
