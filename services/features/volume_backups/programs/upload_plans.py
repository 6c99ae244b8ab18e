"""Reads a backup job's input, and defines the result of inspecting its volume, which only a database's job does."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from swarmbus.features.volume_backups.previous_release import parse_variables
from swarmbus.features.volume_backups.records import JobInput, JobSettings
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.task_input import INPUT_VARIABLE


class UploadPlan(Value):
    """The instructions for a backup of the current contents of its volume."""

    tags: tuple[str, ...] = ()
    """More tags for the snapshot. They can't contain commas."""
    skip_reason: str = ""
    """If set, the job logs this and succeeds without contacting the destination. The backup still becomes overdue."""
    fingerprint: str | None = None
    """For a job with ``BackupRun.upload``, a text that changes whenever the data does. ``tags`` aren't compared.

    None selects the metadata of the volume's files. An empty string forces an upload.
    """
    as_of: float | None = None
    """The time up to which the data is complete. A job with ``BackupRun.upload`` reports it as its last backup's time."""


PlanUpload = Callable[[Path, Mapping[str, str]], UploadPlan]
"""Takes the volume's directory and the job's environment. A SwarmError fails the job."""


def read_job_settings(environment: Mapping[str, str]) -> JobSettings:
    """Return the settings of a task, or the defaults if it isn't a backup. Raises InvalidArgument or OSError."""
    if path := environment.get(INPUT_VARIABLE):
        return decode_json(Path(path).read_bytes(), JobInput, InvalidArgument, "the task's input is invalid").settings
    return parse_variables(environment)
