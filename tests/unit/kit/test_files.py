"""Tests that file writes are complete, private, atomic, and synced."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmbus.kit.runtime.files import REAL_DISK, write_atomic


def test_atomic_write_replaces_leftover_file_and_syncs_it_before_its_directory(tmp_path: Path) -> None:
    path, leftover, write, synced = tmp_path / "key", tmp_path / ".tmp-key", os.write, []
    path.write_bytes(b"old")
    leftover.write_bytes(b"from a process that crashed")
    leftover.chmod(0o644)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:2]))
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, lambda fd: synced.append((os.fstat(fd).st_ino, path.read_bytes())), raising=False)
        write_atomic(path, b"secret")
        REAL_DISK.sync_existing_file(path)
        REAL_DISK.truncate(path, 3)
    file, directory = path.stat().st_ino, tmp_path.stat().st_ino
    assert synced == [(file, b"old"), (directory, b"secret"), (file, b"secret"), (file, b"sec")]
    assert path.stat().st_mode & 0o777 == 0o600
