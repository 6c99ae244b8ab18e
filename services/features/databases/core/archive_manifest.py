"""Defines the manifest, which describes an archive and has the state of its archiver.

Invariants:

- The manifest is stored, also in remote backups. A new field needs a default. Add a format only if an earlier
  release would restore the wrong data.
- A base backup is listed only once it is complete and durable. The archiver deletes every other one.
- The times of commits and of base backups are from the server's clock. The times of attempts are from the archiver's.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

import msgspec

from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument
from swarmbus.kit.model.value import Value

MANIFEST_FILE: Final = "archive.json"
FORMAT: Final = 1
BRANCHED_FORMAT: Final = 2
"""The format of an archive that has had several timelines, of which a reader of format 1 would see only the last."""
COMPRESSED_FORMAT: Final = 3
"""The format of an archive that can have compressed files, which a reader of format 2 would miss."""
_BACKUP_ID: Final = re.compile(r"\d{8}T\d{6}")
_LSN: Final = re.compile(r"([0-9A-Fa-f]{1,8})/([0-9A-Fa-f]{1,8})")


def parse_lsn(text: str) -> int:
    """Return a WAL position as a byte offset. Raises InvalidArgument."""
    if (match := _LSN.fullmatch(text)) is None:
        raise InvalidArgument.at("WAL position", "must have the form 0/3000060", repr(text))
    return int(match[1], 16) << 32 | int(match[2], 16)


def format_lsn(lsn: int) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


class Ancestor(Value):
    """A timeline that a failover ended."""

    timeline: int
    end_lsn: int


class History(Value):
    """Identifies the WAL of one database. A failover adds a timeline, and a restore starts a new archive."""

    system_identifier: str
    timeline: int
    segment_bytes: int
    ancestors: tuple[Ancestor, ...] = ()
    """Oldest first."""

    def list_starts(self) -> list[tuple[int, int]]:
        """Return each timeline with the position at which it starts, oldest first. The first starts at 0."""
        timelines = (*(each.timeline for each in self.ancestors), self.timeline)
        return list(zip(timelines, (0, *(each.end_lsn for each in self.ancestors)), strict=True))

    def format_segment(self, number: int) -> str:
        """Return the file name of a WAL segment.

        A segment in which a timeline starts belongs to that timeline, whose file begins with a copy of the earlier WAL.
        """
        high, low = divmod(number, (1 << 32) // self.segment_bytes)
        timeline = next(
            (each.timeline for each in self.ancestors if number < each.end_lsn // self.segment_bytes), self.timeline
        )
        return f"{timeline:08X}{high:08X}{low:08X}"

    def has_segment(self, name: str) -> bool:
        """Return whether a segment's file is part of this history, rather than abandoned or superseded."""
        return name.startswith(self.format_segment(self.parse_segment(name)))

    def parse_segment(self, name: str) -> int:
        """Return the number of the WAL segment with this file name."""
        return int(name[8:16], 16) * ((1 << 32) // self.segment_bytes) + int(name[16:24], 16)


class Commit(Value):
    lsn: int
    """The start of the commit's WAL record."""
    at: float


class BaseBackup(Value):
    id: str
    """The name of the backup's directory."""
    start_lsn: int
    end_lsn: int
    """A restore must replay the WAL up to here to be consistent."""
    finished_at: float
    """The first whole second that the backup can restore."""
    size_bytes: int
    """The size of the restored files."""
    compressed_bytes: int = 0
    """The size in the archive, or 0 for the uncompressed backups of formats 1 and 2."""

    @property
    def stored_bytes(self) -> int:
        return self.compressed_bytes or self.size_bytes

    def precedes(self, commit: Commit) -> bool:
        return self.end_lsn <= commit.lsn and self.finished_at <= commit.at


class Gap(Value):
    """WAL that the server deleted before the archiver received it."""

    last_commit_at: float
    next_segment: int
    """The oldest segment that the server still had."""


class JobState(Value):
    """The outcome of a recurring job so far."""

    succeeded_at: float | None = None
    attempted_at: float | None = None
    attempts: int = 0
    """The number of starts since the last success. A job that is killed counts, so that it can't restart in a loop."""
    error: str = ""
    """The cause of the latest failure since the last success."""
    needed_bytes: int = 0
    """If that cause was a lack of disk space, the free space at which another attempt can succeed."""


class Manifest(Value):
    format: int
    major_version: int
    extensions: tuple[str, ...] = ()
    history: History | None = None
    """None until the archiver first reaches the server."""
    backups: tuple[BaseBackup, ...] = ()
    """Oldest first."""
    gaps: tuple[Gap, ...] = ()
    durable_lsn: int = 0
    """The position of a recent commit that was on disk. If the WAL ends before it, the archive is damaged."""
    is_rewound: bool = False
    """Whether the server's WAL contradicted the archive. Only WAL that matches again clears this flag."""
    is_replicated: bool = False
    """Whether the last server was a member of a highly available database."""
    acknowledged_lsn: int = 0
    """If so, every failover keeps the commits that start at or before this position."""
    former_generation: str = ""
    """The last server's ``ServerSettings.former_generation``."""
    backup_job: JobState = JobState()
    test_job: JobState = JobState()
    index: tuple[Commit, ...] = ()
    """A few archived commits, oldest first, which locate a time in the WAL."""
    damaged_backups: tuple[str, ...] = ()
    """The IDs of the base backups in which a test restore found damage."""
    shortened_at: float | None = None
    """When the archiver last deleted unexpired history to free disk space."""

    def limit_to_acknowledged(self, lsn: int) -> int:
        """Return a position, or the last one before it that no failover can abandon."""
        return min(lsn, self.acknowledged_lsn) if self.is_replicated else lsn


class _Format(msgspec.Struct):
    format: int


def decode_manifest(data: bytes, location: str = MANIFEST_FILE) -> Manifest:
    """Raises FailedPrecondition for a later format, or DataLoss. ``location`` names the file in errors."""
    try:
        if not FORMAT <= (found := msgspec.json.decode(data, type=_Format).format) <= COMPRESSED_FORMAT:
            raise FailedPrecondition(f"the archive has format {found}, which needs a later version of swarmbus")
        manifest = msgspec.json.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise DataLoss(f"{location} is damaged: {error}") from None
    if not all(_BACKUP_ID.fullmatch(backup.id) for backup in manifest.backups):
        raise DataLoss(f"{location} is damaged: it has an invalid backup ID")
    if manifest.history is not None and not 1 << 20 <= manifest.history.segment_bytes <= 1 << 30:
        raise DataLoss(f"{location} is damaged: it has an invalid segment size")
    starts = manifest.history.list_starts() if manifest.history else []
    if not all(older[0] < newer[0] and older[1] < newer[1] for older, newer in pairwise(starts)):
        raise DataLoss(f"{location} is damaged: its timelines are out of order")
    return manifest
