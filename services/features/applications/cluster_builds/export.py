"""Passes an image from the build program to the leader, which runs a second command in the same task to read it."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import IO, Final

from swarmbus.addons.images.store import DIGEST
from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.images.push import iter_compressed_chunks

_TASK_DIRECTORY: Final = Path.cwd()


def offer_image(image_id: str, archive: IO[bytes]) -> None:
    """Make a ``docker save`` archive available to the leader, for as long as the file stays open."""
    archive.flush()
    link = _get_link(image_id)
    link.unlink(missing_ok=True)
    link.symlink_to(f"/proc/{os.getpid()}/fd/{archive.fileno()}")


def offer_image_file(image_id: str, archive: Path) -> None:
    """Offer an archive by its path, because a command can't read the open files of another user namespace."""
    _get_link(image_id).symlink_to(archive)


def export_image() -> None:
    """Write an offered image to standard output. Standard input has its ID, and then the digests of layers to omit."""
    image_id, *held = sys.stdin.read().split() or [""]
    with _get_link(image_id).open("rb") as archive:
        sys.stdout.buffer.writelines(iter_compressed_chunks(archive, frozenset(held)))
    sys.stdout.buffer.flush()


def _get_link(image_id: str) -> Path:
    if not DIGEST.fullmatch(image_id):
        raise InvalidArgument.at("image_id", "must be a SHA-256 digest", image_id)
    return _TASK_DIRECTORY / image_id


if __name__ == "__main__":
    export_image()
