"""A state directory on its own file system, which is small enough to fill. Requires root."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import NamedTemporaryFile
from types import TracebackType
from typing import Self

BLOCK = b"x" * 4096
_SHRINK_MARGIN_BYTES = 64 << 20
"""A tmpfs rejects a size below its usage, which can grow in the meantime."""


def is_possible() -> bool:
    """Return whether this process can mount a file system."""
    return os.geteuid() == 0


class SmallDisk:
    """A tmpfs of a given size, mounted at a directory."""

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self.directory = directory
        self._size_bytes = size_bytes
        self._ballast = directory / "ballast"

    def __enter__(self) -> Self:
        self.directory.mkdir(parents=True, exist_ok=True)
        options = f"size={self._size_bytes},mode=0700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(self.directory)], check=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        subprocess.run(["umount", "-l", str(self.directory)], check=True)

    def fill(self) -> None:
        """Fill all free space."""
        with self._ballast.open("ab") as file, contextlib.suppress(OSError):
            while True:
                os.write(file.fileno(), BLOCK)

    def spare(self) -> None:
        """Free the space again."""
        self._ballast.unlink(missing_ok=True)

    @contextlib.contextmanager
    def full(self) -> Iterator[None]:
        """Leave no free space during the block. It shrinks the disk first, so a large one needs no memory to fill."""
        self._resize(shutil.disk_usage(self.directory).used + _SHRINK_MARGIN_BYTES)
        try:
            self.fill()
            yield
        finally:
            self.spare()
            self._resize(self._size_bytes)

    def _resize(self, size_bytes: int) -> None:
        subprocess.run(["mount", "-o", f"remount,size={size_bytes}", str(self.directory)], check=True)


@contextlib.contextmanager
def loop_disk(directory: Path, size_bytes: int) -> Iterator[Path]:
    """Mount an empty ext4 file system without blocks that are reserved for root."""
    directory.mkdir(parents=True, exist_ok=True)
    with NamedTemporaryFile(prefix="swarmbus-disk-") as image:  # The loop device keeps the deleted file open.
        image.truncate(size_bytes)
        subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", image.name], capture_output=True, check=True)
        subprocess.run(["mount", "-o", "loop", image.name, directory], check=True)
    try:
        (directory / "lost+found").rmdir()
        yield directory
    finally:
        subprocess.run(["umount", "-l", directory], check=True)
