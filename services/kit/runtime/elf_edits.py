"""Edits 64-bit, little-endian ELF files. The deploying host may lack strip and patchelf for the nodes' platform.

Each function leaves a file unchanged if it has another format or an unexpected layout.
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final, NamedTuple

_MAGIC: Final = b"\x7fELF\x02\x01"
_SEGMENT: Final = struct.Struct("<8xQ16xQ8xQ")
"""A program header's file offset, size in the file, and alignment."""
_SECTION: Final = struct.Struct("<I20xQQ24x")
"""A section header's name, file offset, and size."""
_DT_RPATH, _DT_DEBUG, _DT_RUNPATH = 15, 21, 29
_LIBRARY_PATH: Final = b"\0$ORIGIN/../lib\0"
_UNUSED_SYMBOL: Final = b"\0__gmon_start__\0"


class _Section(NamedTuple):
    header: int
    start: int
    end: int


def strip_debug_sections(content: bytearray) -> None:
    """Remove debugging information, which is most of conda-forge's Python and libstdc++."""
    sections = _read_sections(content)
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


def add_library_path(executable: Path) -> None:
    """Make an executable without a search path look for libraries in ``../lib`` first.

    LD_LIBRARY_PATH is no alternative. It would also apply to the host's programs that a task starts, and would be lost
    when Node.js starts a worker with its own environment.

    A search path is an entry in the dynamic section that refers to the string table. Neither can grow in place, so this
    reuses two things that linkers add to every executable. The entry replaces a spare terminator, or else DT_DEBUG,
    which only debuggers read. The string replaces the equally long name of gprof's hook. That symbol is weak and
    undefined, so it resolves to null under either name.
    """
    content = bytearray(executable.read_bytes())
    sections = _read_sections(content)
    if (dynamic := sections.get(b".dynamic")) is None or (strings := sections.get(b".dynstr")) is None:
        return
    tags = [tag for tag, _ in struct.iter_unpack("<QQ", content[dynamic.start : dynamic.end])]
    spare = 0 if tags.count(0) > 1 else _DT_DEBUG
    name = content.find(_UNUSED_SYMBOL, strings.start, strings.end)
    if name < 0 or spare not in tags or _DT_RPATH in tags or _DT_RUNPATH in tags:
        return
    content[name : name + len(_UNUSED_SYMBOL)] = _LIBRARY_PATH
    struct.pack_into("<QQ", content, dynamic.start + 16 * tags.index(spare), _DT_RPATH, name + 1 - strings.start)
    executable.write_bytes(content)


def replace_library_path(executable: Path, directories: str) -> None:
    """Replace an executable's search path, unless the old one is too short to overwrite."""
    content, path = bytearray(executable.read_bytes()), directories.encode() + b"\0"
    sections = _read_sections(content)
    if (dynamic := sections.get(b".dynamic")) and (strings := sections.get(b".dynstr")):
        entries = struct.iter_unpack("<QQ", content[dynamic.start : dynamic.end])
        for start in (strings.start + offset for tag, offset in entries if tag in {_DT_RPATH, _DT_RUNPATH}):
            if content.index(0, start) - start >= len(path):
                content[start : start + len(path)] = path
        executable.write_bytes(content)


def _read_sections(content: bytearray) -> dict[bytes, _Section]:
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
