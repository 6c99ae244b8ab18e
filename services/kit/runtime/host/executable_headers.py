"""Reads an executable's header to find its operating system, CPU architecture, dynamic loader, and libraries."""

from __future__ import annotations

import re
import struct
from pathlib import Path
from typing import IO, Final, NamedTuple

_MACHINES: Final = {3: "386", 40: "arm", 62: "amd64", 183: "arm64", 243: "riscv64"}
"""Maps ELF machine numbers to the architecture names that images use."""
_NON_LINUX_MAGIC: Final = {b"\xcf\xfa\xed\xfe": "macOS", b"\xca\xfe\xba\xbe": "macOS", b"MZ": "Windows"}
"""Magic numbers of executables for other operating systems."""
_PT_INTERP: Final = 3
"""Type of the segment (PT_INTERP) that contains the loader's path."""
_SHT_DYNAMIC: Final = 6
_DT_NEEDED: Final = 1
_SECTION_BYTES_MAX: Final = 64 << 20
_SEGMENTS_MAX: Final = 64
_NAME_BYTES_MAX: Final = 4096


class BinaryPlatformInfo(NamedTuple):
    """A compiled program or library."""

    architecture: str
    """Empty if the architecture is unknown."""
    loader: str = ""
    """Path of the dynamic loader, which is part of a libc. Empty for libraries and static executables."""
    system: str = "Linux"


def read_binary_platform(path: Path) -> BinaryPlatformInfo | None:
    """Return the platform that a file is compiled for, or None if it isn't a binary, such as a script."""
    with path.open("rb") as file:
        head = file.read(64)
        if foreign := next((system for start, system in _NON_LINUX_MAGIC.items() if head.startswith(start)), ""):
            return BinaryPlatformInfo("", system=foreign)
        if not head.startswith(b"\x7fELF") or len(head) < 20:
            return None
        order = "<" if head[5] == 1 else ">"
        architecture = _MACHINES.get(struct.unpack_from(f"{order}H", head, 18)[0], "")
        is_64_bit = head[4] == 2 and len(head) == 64
        return BinaryPlatformInfo(architecture, _read_elf_interpreter(file, head, order) if is_64_bit else "")


def read_elf_requirements(path: Path) -> tuple[int, list[str]]:
    """Return the minor version of glibc and the shared libraries that a 64-bit, little-endian ELF file needs.

    Returns 0 and no libraries for any other file, and for one that is static, truncated, or without section headers.
    """
    with path.open("rb") as file:

        def read(offset: int, size: int) -> bytes:
            file.seek(offset)
            return file.read(min(size, _SECTION_BYTES_MAX))

        try:
            magic, start, count = struct.unpack("<6s34xQ12xH", file.read(62))
            table = read(start, count * 64) if magic == b"\x7fELF\x02\x01" else b""
            sections = list(struct.iter_unpack("<4xI16xQQI20x", table))
            _, offset, size, link = next(each for each in sections if each[0] == _SHT_DYNAMIC)
            strings = read(*sections[link][1:3])
            needed = [value for tag, value in struct.iter_unpack("<QQ", read(offset, size)) if tag == _DT_NEEDED]
            names = [strings[each : strings.index(0, each)].decode(errors="replace") for each in needed]
        except struct.error, StopIteration, IndexError, OSError, OverflowError, ValueError:
            return 0, []
    return max(map(int, re.findall(rb"\0GLIBC_2\.(\d{1,4})", strings)), default=0), names


def _read_elf_interpreter(file: IO[bytes], head: bytes, order: str) -> str:
    start = struct.unpack_from(f"{order}Q", head, 32)[0]
    size, count = struct.unpack_from(f"{order}HH", head, 54)
    try:
        for number in range(min(count, _SEGMENTS_MAX)):
            file.seek(start + number * size)
            kind, _, offset, _, _, length = struct.unpack(f"{order}IIQQQQ", file.read(40))
            if kind == _PT_INTERP:
                file.seek(offset)
                return file.read(min(length, _NAME_BYTES_MAX)).rstrip(b"\0").decode(errors="replace")
    except struct.error, OSError, OverflowError, ValueError:  # The file is truncated or has invalid offsets.
        return ""
    return ""
