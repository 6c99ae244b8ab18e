"""The slots that stagger the uploads of a node's archives."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from swarmbus.features.volume_backups.programs.upload_slots import hold_upload_slot
from tests.support.waiting import scaled

HOLDER = f"""
import pathlib, sys
from {hold_upload_slot.__module__} import hold_upload_slot
with hold_upload_slot(pathlib.Path(sys.argv[1]), 1) as is_held:
    print(is_held, flush=True)
    sys.stdin.read()
"""


def test_upload_slot_is_exclusive_until_holder_is_killed(tmp_path: Path) -> None:
    with subprocess.Popen(
        (sys.executable, "-c", HOLDER, tmp_path), stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as job:
        assert job.stdout.readline() == b"True\n"
        with hold_upload_slot(tmp_path, 1, 0.01) as is_held:
            assert not is_held
        with hold_upload_slot(tmp_path, 2, 0) as is_held:
            assert is_held
        job.kill()
        with hold_upload_slot(tmp_path, 1, scaled(10)) as is_held:
            assert is_held


def test_upload_starts_when_slots_cannot_be_created(tmp_path: Path) -> None:
    with hold_upload_slot(tmp_path / "missing", 1) as is_held:
        assert not is_held
