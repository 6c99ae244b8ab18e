"""Provides the input file of a program that runs without an agent."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
import pytest

from swarmbus.features.volume_backups.programs.upload_plans import read_job_settings
from swarmbus.features.volume_backups.records import BackupRun
from swarmbus.kit.model.workloads.task_input import INPUT_VARIABLE


def write_input(path: Path, **fields: object) -> dict[str, str]:
    """Write the file, and return the variable with its path."""
    path.write_bytes(msgspec.json.encode(fields))
    path.chmod(0o644)
    return {INPUT_VARIABLE: str(path)}


def change_job_input(patch: pytest.MonkeyPatch, directory: Path, **changes: object) -> None:
    """Change the settings or the requests of the backups that this process runs."""
    settings = read_job_settings(os.environ)
    requests = {name: changes.pop(name) for name in BackupRun.__struct_fields__ if name in changes}
    settings = msgspec.structs.replace(settings, run=msgspec.structs.replace(settings.run, **requests), **changes)
    path = directory / f"input-{os.urandom(8).hex()}.json"  # Undoing the patch restores the earlier file.
    patch.setenv(INPUT_VARIABLE, write_input(path, settings=settings)[INPUT_VARIABLE])
