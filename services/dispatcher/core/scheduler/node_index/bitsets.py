"""Represents sets of nodes as integer bitsets.

Each node has a position in the scheduler's node index, called its row. Bit r is set if the node at row r is in the set.

The node index stores every node attribute in this form. A filter over all nodes is therefore a single ``&``, and
counting the rejected nodes is a single ``bit_count``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from swarmbus.dispatcher.core.planning.time_slicing import Slices

Bits = int
"""A set of nodes, with one bit for each node's row in the index."""
ALL: Bits = -1
"""The set of all possible rows, which is the identity for ``&``."""
_FEW = 12
_SPARSE = 40
"""A set that contains fewer than one in this many rows is decoded bit by bit, which skips empty ranges at no cost."""
_DENSE = 16
"""A set that contains more than one in this many rows is built from a string of binary digits, which is faster per row."""
BLOCK = 1024
"""The number of rows in a block. Large sets are built one block at a time, so each step uses a small integer."""
_ONE = ord("1")
_OFFSETS = tuple(tuple(bit for bit in range(8) if byte >> bit & 1) for byte in range(256))


def bitset_to_indexes(bits: Bits) -> list[int]:
    """Return the rows of a set, ascending."""
    length = bits.bit_length()
    if bits.bit_count() > max(_FEW, length // _SPARSE):
        octets = bits.to_bytes((length + 7) >> 3, "little")
        return [8 * index + offset for index, octet in enumerate(octets) if octet for offset in _OFFSETS[octet]]
    rows = []
    while bits:
        row = bits.bit_length() - 1
        rows.append(row)
        bits ^= 1 << row
    rows.reverse()
    return rows


def indexes_to_bitset(rows: Iterable[int]) -> Bits:
    rows = list(rows)
    if len(rows) > 2 * _FEW:
        length = max(rows) + 1
        if length <= _DENSE * len(rows):
            digits = bytearray(b"0") * length
            for row in rows:
                digits[row] = _ONE
            digits.reverse()
            return int(digits, 2)
        octets = bytearray((length + 7) >> 3)
        for row in rows:
            octets[row >> 3] |= 1 << (row & 7)
        return int.from_bytes(octets, "little")
    bits = 0
    for row in rows:
        bits |= 1 << row
    return bits


def group_indexes_by_value[ValueT](column: Sequence[ValueT]) -> Slices[dict[ValueT, dict[int, Bits]]]:
    """Group rows by their value in ``column``, which has one value per row.

    Returns, for each value, the bitset of its rows in each block of ``BLOCK`` rows, keyed by block number.
    """
    found: dict[ValueT, dict[int, Bits]] = {}
    for first in range(0, len(column), BLOCK):
        yield
        block = column[first : first + BLOCK]
        alike: dict[ValueT, Bits] = dict.fromkeys(block, 0)
        if len(alike) == 1:
            alike[block[0]] = (1 << len(block)) - 1
        else:
            for row, value in enumerate(block):
                alike[value] |= 1 << row
        for value, bits in alike.items():
            found.setdefault(value, {})[first // BLOCK] = bits
    return found


def join_block_bitsets(blocks: Mapping[int, Bits]) -> Bits:
    """Combine per-block sets into one set."""
    if len(blocks) == 1:
        ((number, bits),) = blocks.items()
        return bits << number * BLOCK
    octets = bytearray((max(blocks, default=0) + 1) * BLOCK >> 3)
    for number, bits in blocks.items():
        first = number * BLOCK >> 3
        octets[first : first + (BLOCK >> 3)] = bits.to_bytes(BLOCK >> 3, "little")
    return int.from_bytes(octets, "little")


def keep_highest_bits(bits: Bits, count: int) -> Bits:
    """Return the ``count`` highest rows of a set. The set must contain at least ``count`` rows."""
    shift, window = 0, bits
    width = count
    while (at := bits.bit_length() - width) > 0:
        upper = bits >> at
        if upper.bit_count() >= count:
            shift, window = at, upper
            break
        width += (width >> 1) + 64
    return _clear_lowest_bits(window, window.bit_count() - count) << shift


def _clear_lowest_bits(bits: Bits, surplus: int) -> Bits:
    """Return the set without its ``surplus`` lowest rows."""
    while surplus > 16:
        half = bits.bit_length() >> 1
        low = bits & ((1 << half) - 1)
        while low.bit_count() > surplus:
            half >>= 1
            low = bits & ((1 << half) - 1)
        if not low:
            break
        bits ^= low
        surplus -= low.bit_count()
    for _ in range(surplus):
        bits &= bits - 1
    return bits
