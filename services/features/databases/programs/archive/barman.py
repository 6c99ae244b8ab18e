"""Changes an archive's base backups and WAL, through Barman where it has a command. Only the archiver calls this.

Invariants:

- A kill at any point leaves only files that the manifest doesn't list, which ``remove_unlisted_backups`` deletes.
- Barman deletes nothing. It would choose by its own catalog, in which a backup from before a gap can be incomplete.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection
from contextlib import suppress
from math import ceil
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.features.databases.core.archive_manifest import BaseBackup, History, parse_lsn
from swarmbus.features.databases.core.archive_schedule import RESERVE_BYTES
from swarmbus.features.databases.core.archive_timelines import RECEIVER_NAME
from swarmbus.features.databases.programs.archive.files import Archive, list_directory, list_segment_files
from swarmbus.features.databases.programs.archive.server_session import ServerSession
from swarmbus.features.databases.programs.archive.tools import Child, Tools
from swarmbus.features.databases.programs.server.task import find_user_name
from swarmbus.features.databases.records import ARCHIVE_SLOT, ARCHIVER_ROLE
from swarmbus.kit.errors import DataLoss, FailedPrecondition, ResourceExhausted, Unavailable
from swarmbus.kit.model.syntax.time_format import format_size
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, remove_atomically, write_atomic

_COMMAND: Final = ("python", "-P", "-m", "barman.cli", "--config", "barman.conf")
_SERVER: Final = "server"
_BACKUP_TIMEOUT_S: Final = 24 * 3600.0
_BACKUP_STALL_S: Final = 1800.0
"""How long a base backup may write nothing, which includes the server's checkpoint."""
_WATCH_INTERVAL_S: Final = 5.0
_COMMAND_TIMEOUT_S: Final = 3600.0


class _WalRange(msgspec.Struct, rename={"timeline": "Timeline", "start": "Start-LSN", "end": "End-LSN"}):
    timeline: int
    start: str
    end: str


class _BackupManifest(msgspec.Struct, rename={"wal": "WAL-Ranges"}):
    """The part of pg_basebackup's manifest that locates a backup in the WAL."""

    wal: tuple[_WalRange]


class Barman:
    def __init__(self, tools: Tools, archive: Archive, work_dir: Path) -> None:
        self._tools = tools
        self._archive = archive
        make_directory(work_dir)
        self._work_dir = work_dir
        # Barman can't read a path with a percent sign from its configuration.
        (work_dir / "archive").unlink(missing_ok=True)
        (work_dir / "archive").symlink_to(archive.root)
        # The address and the password are in the environment.
        connection = f"user={ARCHIVER_ROLE} dbname=postgres keepalives_idle=30 keepalives_interval=10"
        lines = (
            "[barman]",
            f"barman_user = {find_user_name()}",
            "barman_home = /proc/self/cwd/archive",
            "barman_lock_directory = /proc/self/cwd",
            # Only the log, which then goes to standard error, names the check that prevented a backup.
            "log_file =",
            "log_level = ERROR",
            f"[{_SERVER}]",
            f"conninfo = {connection}",
            "backup_method = postgres",
            "immediate_checkpoint = true",
            "archiver = off",
            "streaming_archiver = on",
            f"streaming_archiver_name = {RECEIVER_NAME}",
            f"slot_name = {ARCHIVE_SLOT}",
            "check_timeout = 120",
            # Otherwise, a backup deletes all earlier WAL if Barman's catalog has no finished backup with an earlier name.
            "worm_mode = on",
        )
        (work_dir / "barman.conf").write_text("\n".join(lines) + "\n")
        # Barman runs `file` to recognize encrypted WAL, which an archive never has. The runtimes of 0.4.0 lack it.
        write_atomic(work_dir / "file", b"#!/bin/sh\necho data\n", mode=0o700)
        self._variables = {"PATH": f"{tools.search_path}:/proc/self/cwd"}

    def _run(self, *arguments: str) -> None:
        self._tools.run(
            *_COMMAND,
            "--quiet",
            *arguments,
            _SERVER,
            directory=self._work_dir,
            variables=self._variables,
            timeout_s=_COMMAND_TIMEOUT_S,
        )

    def start_receiver(self) -> Child:
        """Start streaming WAL. The receiver exits when its connection closes."""
        return self._tools.start(*_COMMAND, "receive-wal", _SERVER, directory=self._work_dir, variables=self._variables)

    def file_finished_segments(self) -> None:
        self._run("archive-wal")

    def take_backup(self, history: History, listed_ids: Collection[str], useless_lsn: int) -> BaseBackup:
        """Delete the WAL before ``useless_lsn``, and take a durable base backup. Raises a SwarmError or OSError."""
        self.remove_unlisted_backups(listed_ids)
        if useless_lsn:
            with suppress(Unavailable):  # If Barman can't run, the backup reports why.
                self.remove_wal_before(history, useless_lsn // history.segment_bytes)
        with ServerSession(self._tools) as session:
            self._require_free_space(session.read_data_bytes() + RESERVE_BYTES)
        try:
            with self._tools.start(
                *_COMMAND, "backup", _SERVER, directory=self._work_dir, variables=self._variables
            ) as child:
                self._watch_backup(child, listed_ids)
                if child.process.returncode:
                    # If the server is gone, this raises a clearer error than Barman's.
                    with ServerSession(self._tools) as session:
                        session.read_time()
                    raise Unavailable(child.describe_failure())
            return self._describe_backup(history, listed_ids)
        except BaseException:
            self.remove_unlisted_backups(listed_ids)
            raise

    def _list_unlisted_backups(self, listed_ids: Collection[str]) -> list[Path]:
        return [Path(entry.path) for entry in list_directory(self._archive.base) if entry.name not in listed_ids]

    def _require_free_space(self, needed_bytes: int) -> None:
        if (free_bytes := shutil.disk_usage(self._archive.root).free) < needed_bytes:
            raise ResourceExhausted(
                f"the archive's disk needs {format_size(needed_bytes)} of free space, but has {format_size(free_bytes)}"
            )

    def _watch_backup(self, child: Child, listed_ids: Collection[str]) -> None:
        clock = SystemClock()
        started_at = grew_at = clock.monotonic()
        size_bytes = 0
        while not child.wait(_WATCH_INTERVAL_S):
            self._require_free_space(RESERVE_BYTES)
            now = clock.monotonic()
            if size_bytes != (size_bytes := sum(map(_measure_directory, self._list_unlisted_backups(listed_ids)))):
                grew_at = now
            if now - grew_at > _BACKUP_STALL_S:
                raise Unavailable(f"the server sent no data for {_BACKUP_STALL_S / 60:g} minutes")
            if now - started_at > _BACKUP_TIMEOUT_S:
                raise Unavailable(f"the backup did not finish within {_BACKUP_TIMEOUT_S / 3600:g} hours")

    def _describe_backup(self, history: History, listed_ids: Collection[str]) -> BaseBackup:
        if len(created := self._list_unlisted_backups(listed_ids)) != 1:
            raise DataLoss(f"Barman reported success, but it created {len(created)} backups")
        data = self._archive.locate_backup(created[0].name)
        try:
            manifest = msgspec.json.decode((data / "backup_manifest").read_bytes(), type=_BackupManifest)
        except msgspec.DecodeError as error:
            raise DataLoss(f"the new backup has an invalid manifest: {error}") from None
        (wal,) = manifest.wal
        with ServerSession(self._tools) as session:
            found = session.read_state().source.history
            if found != replace(history, ancestors=()) or wal.timeline != history.timeline:
                raise FailedPrecondition("the server was replaced during the backup")
            finished_at = ceil(session.read_time())
        return BaseBackup(
            id=created[0].name,
            start_lsn=parse_lsn(wal.start),
            end_lsn=parse_lsn(wal.end),
            finished_at=float(finished_at),
            size_bytes=_measure_directory(data),
        )

    def remove_unlisted_backups(self, listed_ids: Collection[str]) -> None:
        for path in self._list_unlisted_backups(listed_ids):
            remove_atomically(path)
        for entry in list_directory(self._archive.server / "meta"):
            if entry.name.partition("-")[0] not in listed_ids and entry.is_file():
                Path(entry.path).unlink()

    def remove_wal_before(self, history: History, first_segment: int) -> None:
        for directory in self._archive.list_wal_directories():
            for entry in list_segment_files(directory):
                if history.parse_segment(entry.name) < first_segment:
                    Path(entry.path).unlink(missing_ok=True)
            if directory.parent == self._archive.wals and not list_directory(directory):
                directory.rmdir()
        self._run("rebuild-xlogdb")


def _measure_directory(directory: Path) -> int:
    size_bytes = 0
    for entry in list_directory(directory):
        with suppress(FileNotFoundError):
            size_bytes += _measure_directory(Path(entry.path)) if entry.is_dir() else entry.stat().st_size
    return size_bytes
