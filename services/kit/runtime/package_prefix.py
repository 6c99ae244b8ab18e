"""Moves an application's conda packages to another directory, whose path many of their files contain.

In an image, that path is ``PLACEHOLDER``, in the packages and in the output of the build. A build and a node each
replace it with a path of the same length, so the offsets and the string lengths in every file format stay valid.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import mkstemp
from typing import Final

PREFIX_VARIABLE: Final = "CONDA_PREFIX"
PREFIX_DIRECTORY: Final = "conda"
"""The subdirectory of an application's runtime that has the packages, apart from its Python and Node.js."""
PLACEHOLDER: Final = "/nonexistent/swarmbus-packages".ljust(220, "_")
"""Stored in images, so it must not change. A shebang line with this prefix must fit in 255 bytes."""
_CHUNK_BYTES: Final = 1 << 20


def relocate_directory(top: Path, old: str, new: str, reserve: Callable[[int], None] = lambda _: None) -> None:
    """Call ``relocate_file`` for each file in a directory, without following links."""
    for parent, _, names in os.walk(top):
        for path in (Path(parent, name) for name in names):
            if not path.is_symlink() and path.is_file():
                relocate_file(path, old, new, reserve)


def relocate_file(path: Path, old: str, new: str, reserve: Callable[[int], None] = lambda _: None) -> None:
    """Replace an absolute path in a file with one that is padded with slashes. Raises OSError.

    The file is replaced by a copy, because it can have other hard links. ``reserve`` first receives its size.
    """
    before, after = os.fsencode(old), os.fsencode(new)
    if next(_find_offsets(path, before), None) is None:
        return
    if len(after) > len(before):
        raise OSError(f"{path.name} cannot refer to {new}, which is longer than {len(before)} bytes")
    reserve(path.stat().st_size)
    descriptor, copy = mkstemp(dir=path.parent)
    with open(descriptor, "wb") as file:
        shutil.copy2(path, copy)
        for offset in _find_offsets(path, before):
            file.seek(offset)
            file.write(after.ljust(len(before), b"/"))
    os.replace(copy, path)


def _find_offsets(path: Path, text: bytes) -> Iterator[int]:
    with path.open("rb") as file:
        window = b""
        while chunk := file.read(_CHUNK_BYTES):
            window = window[1 - len(text) :] + chunk
            index = window.find(text)
            while index >= 0:
                yield file.tell() - len(window) + index
                index = window.find(text, index + len(text))
