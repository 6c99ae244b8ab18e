"""Edits 64-bit, little-endian ELF files. The deploying host may lack strip and patchelf for the nodes' platform.

Each function leaves a file unchanged if it has another format or an unexpected layout.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

_MAGIC: Final = b"\x7fELF\x02\x01"
_SEGMENT: Final = struct.Struct("<8xQ16xQ8xQ")
"""A program header's file offset, size in the file, and alignment."""
_SECTION: Final = struct.Struct("<I20xQQ24x")
"""A section header's name, file offset, and size."""


class _Section(NamedTuple):
    header: int
    start: int
    end: int


def strip_debug_sections(content: bytearray) -> None:
    """Remove debugging information, which is most of conda-forge's Python and libstdc++."""
    sections = read_sections(content)
    debug = [each for name, each in sections.items() if name.startswith(b".debug_")]
    if not debug:
        return
    start, end = min(each.start for each in debug), max(each.end for each in debug)
    segment_table, section_table, count = struct.unpack_from("<32xQQ8xH", content)
    headers = range(segment_table, segment_table + count * _SEGMENT.size, _SEGMENT.size)
    segments = [_SEGMENT.unpack_from(content, each) for each in headers]
    used = [(offset, offset + size) for offset, size, _ in segments] + [(section_table, section_table + 1)]
    used += [(each.start, each.end) for name, each in sections.items() if each not in debug and b"bss" not in name]
    if segment_table > start or any(first < end and start < last for first, last in used):
        return
    alignment = max([8, *(each for offset, _, each in segments if offset >= end)])
    removed = (end - start) // alignment * alignment
    for section in debug:
        struct.pack_into("<QQ", content, section.header + 24, start, 0)
    # These are the positions of the file offsets of the section table, the segments, and the sections.
    for position in (40, *(each + 8 for each in headers), *(each.header + 24 for each in sections.values())):
        if (offset := struct.unpack_from("<Q", content, position)[0]) >= end:
            struct.pack_into("<Q", content, position, offset - removed)
    del content[start : start + removed]


def read_sections(content: bytearray) -> dict[bytes, _Section]:
    if not content.startswith(_MAGIC):
        return {}
    try:
        table, count, names_index = struct.unpack_from("<40xQ12xHH", content)
        headers = range(table, table + count * _SECTION.size, _SECTION.size)
        entries = [_SECTION.unpack_from(content, each) for each in headers]
        names = entries[names_index][1]
        sections = {
            bytes(content[names + name : content.index(0, names + name)]): _Section(header, offset, offset + size)
            for header, (name, offset, size) in zip(headers, entries, strict=True)
        }
    except struct.error, IndexError, ValueError, OverflowError:
        return {}
    return sections if len(sections) == count else {}
