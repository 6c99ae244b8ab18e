"""Defines the result of inspecting a volume before its backup, which only a database's job does."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from swarmbus.kit.model.value import Value


class UploadPlan(Value, frozen=True, kw_only=True):
    """The instructions for a backup of the current contents of its volume."""

    tags: tuple[str, ...] = ()
    """More tags for the snapshot. They can't contain commas."""
    skip_reason: str = ""
    """If set, the job logs this and succeeds without contacting the destination. The backup still becomes overdue."""
    fingerprint: str | None = None
    """For a job with ``SKIP_UNCHANGED``, a text that changes whenever the data does. ``tags`` aren't compared.

    None selects the metadata of the volume's files. An empty string forces an upload.
    """
    as_of: float | None = None
    """The time up to which the data is complete. A job with ``SKIP_UNCHANGED`` reports it as its last backup's time."""


PlanUpload = Callable[[Path, Mapping[str, str]], UploadPlan]
"""Takes the volume's directory and the job's environment. A SwarmError fails the job."""
