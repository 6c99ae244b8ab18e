"""Converts between HTTP/2 header blocks (HPACK, RFC 7541) and the header lines that ``core/http/messages`` parses.

The decoder's table stores validated lines of the form ``CRLF name: value``, so a repeated field costs one list lookup.

Invariants:

- A name or value that HTTP/1.1 could interpret differently is replaced with NUL bytes, which every parser rejects.
- The size of a header list is checked before its fields are joined.
- The encoder has no dynamic table, so the size of one response reveals nothing about another.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable
from functools import cache
from typing import Any

TABLE_BYTES = 4096
LITERAL_FIELDS_MAX = 1000
CACHED_FIELDS_MAX = 2048
CACHED_LINE_BYTES_MAX = 256
_FIELD_OVERHEAD = 32 - len(b"\r\n: ")
"""A field's size is its name, its value, and 32 bytes (section 4.1)."""
_SIZE_UPDATES_BYTES_MAX = 10
_UNCACHED = frozenset({b"set-cookie", b"cookie", b"authorization", b":path"})
_STATIC = (
    b":authority|:method=GET|:method=POST|:path=/|:path=/index.html|:scheme=http|:scheme=https|:status=200|:status=204|"
    b":status=206|:status=304|:status=400|:status=404|:status=500|accept-charset|accept-encoding=gzip, deflate|"
    b"accept-language|accept-ranges|accept|access-control-allow-origin|age|allow|authorization|cache-control|"
    b"content-disposition|content-encoding|content-language|content-length|content-location|content-range|content-type|"
    b"cookie|date|etag|expect|expires|from|host|if-match|if-modified-since|if-none-match|if-range|if-unmodified-since|"
    b"last-modified|link|location|max-forwards|proxy-authenticate|proxy-authorization|range|referer|refresh|retry-after|"
    b"server|set-cookie|strict-transport-security|transfer-encoding|user-agent|vary|via|www-authenticate"
).split(b"|")
_LINES = [b"", *(b"\r\n%b: %b" % field.partition(b"=")[::2] for field in _STATIC)]
_NAMES = {field.partition(b"=")[0]: index for index, field in enumerate(_STATIC, 1)}
_FIRST_DYNAMIC = len(_LINES)
_NAME = re.compile(rb":?[!#$%&'*+.^_`|~0-9a-z-]++")
_NUL, _CR, _LF = b"\0\r\n"
_ONE_BYTE_INDEXES = bytes(byte - 128 if 128 < byte < 255 else 0 for byte in range(256))
"""Translates a byte that is a whole indexed field to its index, and any other byte to 0."""
_SYMBOLS_BY_BITS = {
    5: b"012aceiost", 6: b" %-./3456789=A_bdfghlmnpru", 7: b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", 8: b"&*,;XZ",
    10: b'!"()?', 11: b"'+|", 12: b"#>", 13: b"\0$@[]~", 14: b"^}", 15: b"<`{", 19: b"\\\xc3\xd0",
    20: bytes.fromhex("808283a2b8c2e0e2"), 21: bytes.fromhex("99a1a7acb0b1b3d1d8d9e3e5e6"),
    22: bytes.fromhex("8184858688929a9ca0a3a4a9aaadb2b5b9babbbdbec4c6e4e8e9"),
    23: bytes.fromhex("0187898a8b8c8d8f93959697989b9d9ea5a6a8aeafb4b6b7bcbfc5e7ef"),
    24: bytes.fromhex("098e9091949fabced7e1eced"), 25: bytes.fromhex("c7cfeaeb"),
    26: bytes.fromhex("c0c1c8c9cacdd2d5dadbeef0f2f3ff"), 27: bytes.fromhex("cbccd3d4d6dddedff1f4f5f6f7f8fafbfcfdfe"),
    28: bytes.fromhex("020304050607080b0c0e0f1011121314151718191a1b1c1d1e1f7fdcf9"), 30: b"\n\r\x16",
}  # fmt: skip
"""The symbols of the Huffman code by code length. The code is canonical, so the lengths define it (appendix B)."""
_DEFLATE_BITS_MAX = 15
_CODE_BITS = bytes(next(bits for bits, group in _SYMBOLS_BY_BITS.items() if byte in group) for byte in range(256))
_REVERSED_BITS = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))

_HuffmanState = dict[str, Any]
"""Maps a hex digit to the next state and the decoded bytes. A string may end in a state that has the key ""."""


class HpackError(Exception):
    """A header block is invalid, so the connection's header table can no longer be trusted."""


@cache
def _build_huffman_states() -> _HuffmanState:
    """Return the initial state of a state machine that decodes four bits at a time."""
    symbols, number, previous_bits = {}, 0, 0
    for bits, group in _SYMBOLS_BY_BITS.items():
        number <<= bits - previous_bits
        previous_bits = bits
        for symbol in group:
            symbols[f"{number:0{bits}b}"] = bytes([symbol])
            number += 1
    states: dict[str, _HuffmanState] = {code[:end]: {} for code in symbols for end in range(len(code))}
    for prefix, state in states.items():
        for nibble in range(16):
            pending, decoded = prefix, b""
            for bit in f"{nibble:04b}":
                pending += bit
                if pending in symbols:
                    pending, decoded = "", symbols[pending]
            if pending in states:
                state[f"{nibble:x}"] = states[pending], decoded
        if len(prefix) < 8 and "0" not in prefix:
            state[""] = None
    return states[""]


def _build_inflater_factory() -> Callable[[], zlib._Decompress]:
    """Return a function that creates a zlib decompressor for the Huffman codes of up to 15 bits.

    DEFLATE also uses canonical codes, so a block header can declare these (RFC 1951, section 3.2.7). They cover all
    printable ASCII except the backslash. Every longer code starts with 15 ones, which become the end of the block. The
    block has no codes for repetition, so each byte of output takes at least five bits of input.
    """
    lengths = [bits if bits <= _DEFLATE_BITS_MAX else 0 for bits in _CODE_BITS] + [_DEFLATE_BITS_MAX, 0]
    header = (
        "1" + "01"  # This is the last block, and it declares its own codes.
        + "00000" + "00000" + "1111"  # It declares 257 literal codes, 1 distance code, and 19 codes for their lengths.
        + "000" * 3 + "001" * 16  # Each length from 0 to 15 is written with four bits.
        + "".join(f"{bits:04b}" for bits in lengths)
        + "010100"  # A space fills the last byte.
    )  # fmt: skip
    inflater = zlib.decompressobj(wbits=-9)
    inflater.decompress(int(header[::-1], 2).to_bytes(len(header) // 8, "little"))
    return inflater.copy


_create_inflater = _build_inflater_factory()


def _decode_huffman(text: bytes) -> bytes:
    """Raises KeyError or HpackError if the string is invalid."""
    inflated = _create_inflater().decompress(text.translate(_REVERSED_BITS))
    padding_bits = 8 * len(text) - sum(inflated.translate(_CODE_BITS))
    if padding_bits < 8 and not ~text[-1] & ((1 << padding_bits) - 1):
        return inflated
    # The string has a longer code, or is invalid.
    state, decoded = _build_huffman_states(), bytearray()
    for nibble in text.hex():
        state, symbol = state[nibble]
        decoded += symbol
    if "" not in state:
        raise HpackError("string has invalid padding")
    return bytes(decoded)


def _decode_integer(block: bytes, offset: int, mask: int) -> tuple[int, int]:
    number = block[offset] & mask
    if number < mask:
        return number, offset + 1
    for shift in 0, 7, 14, 21:
        offset += 1
        number += (block[offset] & 127) << shift
        if block[offset] < 128:
            return number, offset + 1
    raise HpackError("integer is too long")


def _decode_string(block: bytes, offset: int) -> tuple[bytes, int]:
    length, start = block[offset] & 127, offset + 1
    if length == 127:
        length, start = _decode_integer(block, offset, 127)
    end = start + length
    if end > len(block):
        raise HpackError("string is truncated")
    return _decode_huffman(block[start:end]) if block[offset] > 128 else block[start:end], end


class HpackDecoder:
    __slots__ = ("_head_bytes_max", "_sizes", "_table", "_table_bytes", "_table_bytes_max")

    def __init__(self, head_bytes_max: int) -> None:
        self._head_bytes_max = head_bytes_max
        self._table = _LINES.copy()
        self._sizes: list[int] = []
        """The size of each dynamic entry before its value was stripped, which is the size that the peer counts."""
        self._table_bytes = 0
        self._table_bytes_max = TABLE_BYTES

    def decode(self, block: bytes) -> bytes | None:
        """Return a block's header lines, or None if they exceed the size limit. Raises HpackError."""
        get_line, offset, end = self._table.__getitem__, 0, len(block)
        indexes = block.translate(_ONE_BYTE_INDEXES) + b"\0"
        lines: list[bytes] = []
        try:
            while offset < end:
                if indexes[offset]:
                    start, offset = offset, indexes.find(0, offset)
                    lines += map(get_line, indexes[start:offset])
                elif block[offset] >> 5 == 1:
                    self._table_bytes_max, offset = _decode_integer(block, offset, 31)
                    if lines or self._table_bytes_max > TABLE_BYTES or offset > _SIZE_UPDATES_BYTES_MAX:
                        raise HpackError("invalid table size update")
                    self._evict()
                else:
                    line, offset = self._decode_field(block, offset)
                    lines.append(line)
                    if len(lines) > LITERAL_FIELDS_MAX:
                        raise HpackError("too many fields")
        except IndexError, KeyError:
            raise HpackError("block is truncated, or has an invalid index or Huffman code") from None
        is_too_large = sum(map(len, lines)) + _FIELD_OVERHEAD * len(lines) > self._head_bytes_max
        return None if is_too_large else b"".join(lines)

    def _decode_field(self, block: bytes, offset: int) -> tuple[bytes, int]:
        byte = block[offset]
        index, offset = _decode_integer(block, offset, 127 if byte > 127 else 63 if byte > 63 else 15)
        if byte > 127:
            if not index:
                raise HpackError("index 0 is invalid")
            return self._table[index], offset
        if index:
            line = self._table[index]
            name = line[2 : line.index(b": ", 2)]
        else:
            name, offset = _decode_string(block, offset)
            name = name if _NAME.fullmatch(name) else bytes(len(name))
        value, offset = _decode_string(block, offset)
        if _NUL in value or _CR in value or _LF in value:
            line = b"\r\n%b: %b" % (name, bytes(len(value)))
        else:  # RFC 9113 forbids whitespace around a value, but gRPC libraries and websites send it.
            line = b"\r\n%b: %b" % (name, value if name[:1] == b":" else value.strip(b" \t"))
        if byte > 63:
            self._table.insert(_FIRST_DYNAMIC, line)
            self._sizes.insert(0, len(name) + len(value) + 32)
            self._table_bytes += self._sizes[0]
            self._evict()
        return line, offset

    def _evict(self) -> None:
        while self._table_bytes > self._table_bytes_max:
            self._table.pop()
            self._table_bytes -= self._sizes.pop()


def _encode_integer(number: int, mask: int) -> bytes:
    if number < mask:
        return bytes([number])
    encoded, number = bytearray([mask]), number - mask
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])


class _FieldCache(dict[bytes, bytes]):
    """Maps header lines to encoded fields. Most lines of a response also appear in other responses."""

    def __missing__(self, line: bytes) -> bytes:
        colon = line.index(b":", 1)
        name, value = line[:colon].lower(), line[colon + 1 :].strip(b" \t")
        index = _NAMES.get(name)
        prefix = _encode_integer(index, 15) if index else b"\0" + _encode_integer(len(name), 127) + name
        field = b"" if name == b"connection" else prefix + _encode_integer(len(value), 127) + value
        if len(line) < CACHED_LINE_BYTES_MAX and name not in _UNCACHED:
            if len(self) >= CACHED_FIELDS_MAX:
                self.clear()
            self[line] = field
        return field


_encode_field = _FieldCache().__getitem__


def encode_header_block(lines: bytes) -> bytes:
    """Encode header lines that are separated by CRLF. A Connection header is dropped, because HTTP/2 forbids it."""
    return b"".join(map(_encode_field, lines.split(b"\r\n")))
