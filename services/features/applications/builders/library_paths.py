"""Edits the library search path of an ELF executable, and leaves one with an unexpected layout unchanged."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final

from swarmbus.kit.runtime.elf_edits import read_sections

_DT_RPATH, _DT_DEBUG, _DT_RUNPATH = 15, 21, 29
_LIBRARY_PATH: Final = b"\0$ORIGIN/../lib\0"
_UNUSED_SYMBOL: Final = b"\0__gmon_start__\0"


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
    sections = read_sections(content)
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
    sections = read_sections(content)
    if (dynamic := sections.get(b".dynamic")) and (strings := sections.get(b".dynstr")):
        entries = struct.iter_unpack("<QQ", content[dynamic.start : dynamic.end])
        for start in (strings.start + offset for tag, offset in entries if tag in {_DT_RPATH, _DT_RUNPATH}):
            if content.index(0, start) - start >= len(path):
                content[start : start + len(path)] = path
        executable.write_bytes(content)
