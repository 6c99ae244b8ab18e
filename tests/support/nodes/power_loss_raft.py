"""The raft process on a disk that can lose power. It records how much of each file is durable, and ``lose_power``
discards the rest.

A killed process loses no writes, because the kernel still has them. After a simulated power failure, a file retains
what the last completed fdatasync covered, plus a random part of the rest, whose end may be corrupted.
"""

from __future__ import annotations

import os
import random
import time
from functools import partial
from pathlib import Path

from swarmbus.kit.lifecycle.process import run_process
from swarmbus.kit.runtime import interpreter
from swarmbus.kit.runtime.files import DurableFileSystem
from swarmbus.raft.config import RaftSettings
from swarmbus.raft.shell.app import RaftApp

MODULE = "tests.support.nodes.power_loss_raft"
NOTES = "durable"
_SIZE_BYTES = 8
SLOW_S = 0.002
"""The minimum duration of a sync, as on a slow disk, so that kills occur between a write and its sync."""


class DurabilityTrackingDisk(DurableFileSystem):
    """A real disk that also records the durable size of each file being written."""

    def __init__(self, notes: Path) -> None:
        notes.mkdir(exist_ok=True)
        self._notes = notes
        self._open: dict[int, tuple[Path, int]] = {}
        """The path and record file, by descriptor."""

    def create(self, path: Path, mode: int = 0o600) -> int:
        descriptor = super().create(path, mode)
        note = os.open(self._note(path), os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        os.pwrite(note, bytes(_SIZE_BYTES), 0)
        self._open[descriptor] = (path, note)
        return descriptor

    def sync(self, descriptor: int) -> None:
        size = os.lseek(descriptor, 0, os.SEEK_CUR)
        time.sleep(SLOW_S)  # sleep: simulates a slow disk
        super().sync(descriptor)
        os.pwrite(self._open[descriptor][1], size.to_bytes(_SIZE_BYTES, "big"), 0)

    def close(self, descriptor: int) -> None:
        super().close(descriptor)
        os.close(self._open.pop(descriptor)[1])

    def replace(self, path: Path, target: Path) -> None:
        super().replace(path, target)
        self._note(path).replace(self._note(target))

    def remove(self, path: Path) -> None:
        super().remove(path)
        self._note(path).unlink(missing_ok=True)

    def truncate(self, path: Path, size: int) -> None:
        super().truncate(path, size)
        self._note(path).write_bytes(size.to_bytes(_SIZE_BYTES, "big"))

    def sync_existing_file(self, path: Path) -> None:
        size = path.stat().st_size
        super().sync_existing_file(path)
        self._note(path).write_bytes(size.to_bytes(_SIZE_BYTES, "big"))

    def _note(self, path: Path) -> Path:
        return self._notes / str(path.relative_to(self._notes.parent)).replace("/", ":")


def lose_power(state_dir: Path, rng: random.Random) -> int:
    """Discard non-durable data after the process was killed. Returns the number of truncated or corrupted files."""
    damaged = 0
    for note in sorted((state_dir / NOTES).iterdir()):
        path = state_dir / note.name.replace(":", "/")
        if not path.exists():
            continue
        durable = int.from_bytes(note.read_bytes(), "big")
        data = path.read_bytes().rstrip(b"\0")  # strip preallocated space
        if len(data) <= durable:
            continue
        surviving = bytearray(data[: durable + rng.randint(0, len(data) - durable)])
        if len(surviving) > durable and rng.random() < 0.3:
            surviving[rng.randrange(durable, len(surviving))] ^= 0xFF
        path.write_bytes(bytes(surviving))
        damaged += 1
    return damaged


if __name__ == "__main__":
    interpreter.shorten_thread_switch_interval()
    interpreter.reduce_gc_frequency(interpreter.STORE)
    directory = Path(os.environ["SWARMBUS_STATE_DIR"])
    run_process("raft", RaftSettings, partial(RaftApp, disk=DurabilityTrackingDisk(directory / NOTES)))
