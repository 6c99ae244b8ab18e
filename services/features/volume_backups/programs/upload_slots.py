"""Staggers the uploads of a node's archives, which all start on the minute. Each restic needs about 100 MiB.

Invariant: a slot protects no data, so an upload that gets none starts anyway.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from swarmbus.kit.runtime.clock import poll_blocking

_HOST_BYTES_PER_SLOT: Final = 1 << 30
_WAIT_S: Final = 20.0
"""Limits the delay that a long upload causes for the others."""
_POLL_S: Final = 0.1


def count_upload_slots() -> int:
    return max(1, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // _HOST_BYTES_PER_SLOT)


@contextmanager
def hold_upload_slot(cache: Path, slots: int, wait_s: float = _WAIT_S) -> Iterator[bool]:
    """Wait for a slot, and yield whether this process has one."""
    is_held = False
    with ExitStack() as stack:
        with suppress(OSError):  # The disk may be full.
            file = stack.enter_context((cache / "upload-slots").open("ab"))
            is_held = any(_lock_byte(file, each) for _ in poll_blocking(wait_s, _POLL_S) for each in range(slots))
        yield is_held


def _lock_byte(file: IO[bytes], offset: int) -> bool:
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
    except BlockingIOError:
        return False
    return True
