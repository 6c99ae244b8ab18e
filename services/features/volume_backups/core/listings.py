"""Defines a repository's listing, and the calls that read a repository in a task."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.value import Value


class ListingFailure(StrEnum):
    NO_REPOSITORY = "no-repository"
    """The destination responded that it has no such repository or bucket."""
    WRONG_KEY = "wrong-key"
    """If the key determines the repository's directory, a wrong key causes ``NO_REPOSITORY`` instead."""
    REJECTED_CREDENTIALS = "rejected-credentials"
    UNREACHABLE = "unreachable"
    OTHER = "other"


class Listing(Value):
    snapshots: tuple[Snapshot, ...] = ()
    """The complete backups, oldest first."""
    is_partial: bool = False
    """Whether restic skipped a snapshot that it couldn't load, which may be the newest."""
    failure: ListingFailure | None = None
    message: str = ""
    """The cause of the failure, without credentials."""


INSPECT_REPOSITORY: Final = TaskCall[None, Listing](
    command=("swarmctl", "volume", "inspect-repository"), event=Listing, event_bytes_max=256 << 20
)
"""Takes a repository's name and location. A failure to list is part of the result."""
PROBE: Final = TaskCall[None, bytes](command=("swarmctl", "volume", "probe"))
READ_SNAPSHOT_FILE: Final = TaskCall[None, bytes](command=("swarmctl", "volume", "read-file"))
