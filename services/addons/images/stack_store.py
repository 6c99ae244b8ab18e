"""A node's store for the images of stacks, with a separate directory for each stack.

Stacks share no blobs, so a digest gives no access to another stack's content, and doesn't reveal whether it exists.

Invariants:

- Space is reserved under a lock before a blob is written, so concurrent uploads can't exceed a limit.
- An upload displaces older releases only of the stacks that share its limit, which all belong to the uploading user.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.addons.images.space_requests import SpaceLimit
from swarmbus.addons.images.store import STACK_BLOB_BYTES_MIN, BlobStore, RequestSpace, Shortfall, request_nothing
from swarmbus.addons.loopback_server import USER
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.syntax.image_names import decode_stack_name, encode_stack_name
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

RELATIVE_PATH: Final = "../../../stack-images"
"""Path of the store, relative to the working directory of its task. It isn't a volume, so no task can mount it."""
LIMIT_VARIABLE: Final = "STACK_IMAGES_BYTES"
"""The service's environment variable that replaces the default limit of each stack."""
TOTAL_SHARE: Final = 0.3
STACK_SHARE: Final = 0.1
"""The limits for all stacks and for one, as fractions of the disk's size, so that other data can't shrink them."""


class StackBlobStore(BlobStore):
    """One stack's blobs on one node."""

    blob_bytes_min = STACK_BLOB_BYTES_MIN

    def __init__(
        self,
        root: Path,
        stack: str,
        *,
        shared_with: str = "",
        limit_bytes: int | None = None,
        request_space: RequestSpace = request_nothing,
    ) -> None:
        """``shared_with`` is a pattern for the stacks that share one limit, such as a user's preview environments."""
        super().__init__(root / encode_stack_name(stack), request_space)
        self.stack = stack
        self._root = root
        self._own_stacks = (stack, shared_with or stack)
        self._limit_bytes = limit_bytes

    def open(self) -> None:
        open_directory(self._root)
        open_directory(self.directory)

    def list_digests(self) -> list[str]:
        return super().list_digests() if self.directory.exists() else []

    def create_temp_file(self) -> Path:
        if not self.directory.exists():
            self.open()
        return super().create_temp_file()

    def _find_shortfalls(self, size: int, temp_file: Path | None) -> Iterator[Shortfall]:
        usages = dict(self._measure_stacks(temp_file))
        used, disk = sum(usages.values()), os.statvfs(self._root)
        disk_bytes = disk.f_blocks * disk.f_frsize
        total = int(disk_bytes * TOTAL_SHARE)
        limit = min(total, int(disk_bytes * STACK_SHARE) if self._limit_bytes is None else self._limit_bytes)
        own = sum(each for stack, each in usages.items() if matches_any_stack(stack, self._own_stacks))
        if own + size > limit:
            explanation = (
                f"the images of {self._own_stacks[-1]} are limited to {limit / 1e6:.0f} MB, and use {own / 1e6:.0f} MB; "
                "the previous, current, and new versions must fit, so make the image smaller, or ask an admin to raise "
                "the limit"
            )
            yield Shortfall(SpaceLimit.OWN_STACKS, own + size - limit, limit, explanation)
        if used + size > total:
            explanation = f"the images of all stacks together are limited to {total / 1e6:.0f} MB; remove unused stacks"
            yield Shortfall(SpaceLimit.ALL_STACKS, used + size - total, total, explanation)
        yield from self._find_disk_shortfall(size)

    def _measure_stacks(self, temp_file: Path | None) -> Iterator[tuple[str, int]]:
        for directory in self._root.iterdir():
            if stack := decode_stack_name(directory.name):
                with suppress(FileNotFoundError):  # The agent removes empty directories.
                    store = BlobStore(directory)
                    store.remove_stale_temp_files()
                    files = store.list_file_sizes()
                    yield stack, sum(max(size, self.blob_bytes_min) for _, size, path in files if path != temp_file)


def locate_store() -> Path:
    """Return the store's directory, in a task of the service."""
    return Path(RELATIVE_PATH).resolve()


def open_directory(directory: Path) -> None:
    """Create a directory of the store. If this process is root, give it to the user that the server switches to."""
    make_directory(directory)
    if os.geteuid() == 0 and can_switch_users():
        os.chown(directory, USER, USER, follow_symlinks=False)


def read_configured_limit() -> int | None:
    """Return the limit for each stack that an admin set on the service, in bytes."""
    text = os.environ.get(LIMIT_VARIABLE, "")
    return int(text) if text.isdecimal() else None
