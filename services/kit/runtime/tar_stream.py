"""Reads the files and links of a tar stream, several times faster than ``tarfile``.

Invariant: the caller has verified the digest of the archive, so the checksums of its headers are redundant.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

FILE, HARD_LINK, SYMBOLIC_LINK = b"0", b"1", b"2"
_DIRECTORY, _PAX, _GLOBAL_PAX = b"5", b"x", b"g"
_GNU_NAMES: Final = {b"L": b"path", b"K": b"linkpath"}
_HEADER: Final = struct.Struct("100s8s16x12s12s8xc100s6s82x155s12x")
_CHUNK_BYTES: Final = 1 << 17


class TarMember(NamedTuple):
    name: str
    kind: bytes
    link: str
    mode: int
    mtime: float
    chunks: Iterator[bytes]
    """The content, which is available until the next member is read."""


def read_tar_stream(read: Callable[[int], bytes]) -> Iterator[TarMember]:
    """Yield the members of a ustar, pax, or GNU archive, except for directories. Raises ValueError."""
    extended: dict[bytes, bytes] = {}
    while any(header := b"".join(_read_chunks(read, _HEADER.size))):
        name, mode, size, mtime, kind, link, magic, parent = [x.partition(b"\0")[0] for x in _HEADER.unpack(header)]
        size_bytes = int(extended[b"size"]) if b"size" in extended else int(size or b"0", 8)
        chunks = _read_chunks(read, size_bytes)
        if kind == _PAX:
            extended.update(_parse_pax_records(b"".join(chunks)))
        elif kind in _GNU_NAMES:
            extended[_GNU_NAMES[kind]] = b"".join(chunks).rstrip(b"\0")
        else:
            path = os.fsdecode(extended.get(b"path", parent + b"/" + name if parent and magic == b"ustar" else name))
            if kind in {b"", FILE, HARD_LINK, SYMBOLIC_LINK}:
                target = os.fsdecode(extended.get(b"linkpath", link))
                time = float(extended.get(b"mtime") or int(mtime or b"0", 8))
                yield TarMember(path, kind or FILE, target, int(mode or b"0", 8), time, chunks)
            elif kind not in {_DIRECTORY, _GLOBAL_PAX}:
                raise ValueError(f"{path!r} is not a file, directory, or link")
            extended = {}
        for _ in chunks:
            pass
        read(-size_bytes % _HEADER.size)


def _read_chunks(read: Callable[[int], bytes], size_bytes: int) -> Iterator[bytes]:
    while size_bytes > 0:
        if not (chunk := read(min(size_bytes, _CHUNK_BYTES))):
            raise ValueError("the archive is truncated")
        size_bytes -= len(chunk)
        yield chunk


def _parse_pax_records(content: bytes) -> Iterator[tuple[bytes, bytes]]:
    """A record has the form ``LENGTH KEY=VALUE``, and ends with a line break."""
    while content:
        length = int(content[: content.index(b" ")])
        key, _, value = content[: length - 1].partition(b" ")[2].partition(b"=")
        if length <= 0 or key.startswith(b"GNU.sparse."):
            raise ValueError("the archive has an invalid header or a sparse file")
        yield key, value
        content = content[length:]
