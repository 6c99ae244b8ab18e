"""Passes an image from the build program to a second command in the same task, whose output goes to the image store."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from swarmbus.operations.images.push import iter_compressed_chunks

_TASK_DIRECTORY: Final = Path.cwd()


def offer_image(image_id: str, archive: Path) -> None:
    """Make a ``docker save`` archive available to ``export_image``."""
    (_TASK_DIRECTORY / image_id).symlink_to(archive)


def export_image() -> None:
    """Write an offered image to standard output. Standard input has its ID, and then the digests of layers to omit."""
    image_id, *held = sys.stdin.read().split() or [""]
    with (_TASK_DIRECTORY / Path(image_id).name).open("rb") as archive:
        sys.stdout.buffer.writelines(iter_compressed_chunks(archive, frozenset(held)))
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    export_image()
