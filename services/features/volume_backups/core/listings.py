"""Defines the result of listing a repository, which a task passes to a workflow as JSON."""

from __future__ import annotations

from enum import StrEnum

from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.kit.model.value import Value


class ListingFailure(StrEnum):
    NO_REPOSITORY = "no-repository"
    """The destination responded that it has no such repository or bucket."""
    WRONG_KEY = "wrong-key"
    """If the key determines the repository's directory, a wrong key causes ``NO_REPOSITORY`` instead."""
    REJECTED_CREDENTIALS = "rejected-credentials"
    UNREACHABLE = "unreachable"
    OTHER = "other"


class Listing(Value, frozen=True, kw_only=True):
    snapshots: tuple[Snapshot, ...] = ()
    """The complete backups, oldest first."""
    is_partial: bool = False
    """Whether restic skipped a snapshot that it couldn't load, which may be the newest."""
    failure: ListingFailure | None = None
    message: str = ""
    """The cause of the failure, without credentials."""
