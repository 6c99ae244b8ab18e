"""Reads an archive's files, and finds out what they can restore. Nothing here changes the archive.

::

    archive.json                        the manifest
    progress.json                       the archiver's latest status, for the jobs that copy the archive
    saved/SEGMENT.partial               copies of unfinished segments
    server/base/ID/base.tar.zst         the base backups; formats 1 and 2 have the directory ``data`` instead
    server/streaming/SEGMENT[.partial]  the WAL that pg_receivewal writes
    server/wals/PREFIX/SEGMENT[.zst]    the finished WAL, which format 3 compresses, and the ends of earlier timelines

No file contains the archive's own path, and one archive can have files of every format. The manifest's history selects one
file name for each segment. Readers ignore the files of other timelines, and PostgreSQL's history files.

A reader needs no lock and no pause, if it reads in the order of this list. That is also the order of the names, in
which restic reads. The manifest lists only complete base backups, so these were complete before the reader got to
them. WAL moves only down the list, so a reader that misses a file finds it later. The exception is the segment that is
renamed from ``SEGMENT.partial`` after its directory was listed. But ``saved`` has a copy of that segment, which is at
most seconds old, and which is deleted only after the rename. The copy isn't a hard link, because restic would restore
the finished segment with the content that it read first.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Final

from msgspec.structs import replace

from swarmbus.features.databases.core.archive_coverage import (
    Coverage,
    WalRun,
    find_coverage,
    find_wal_runs,
    summarize_archive,
)
from swarmbus.features.databases.core.archive_manifest import (
    MANIFEST_FILE,
    BaseBackup,
    Commit,
    History,
    Manifest,
    decode_manifest,
    format_lsn,
    parse_lsn,
)
from swarmbus.features.databases.programs.archive.tools import Tools, choose_scratch_directory
from swarmbus.features.databases.task_contract import ArchiveSummary
from swarmbus.kit.errors import DataLoss, FailedPrecondition, ResourceExhausted, Unavailable
from swarmbus.kit.model.syntax.time_format import format_size

PARTIAL: Final = ".partial"
COMPRESSED: Final = ".zst"
BACKUP_FILE: Final = "base.tar.zst"
_SEGMENT: Final = re.compile(r"[0-9A-F]{24}(\.partial|\.zst)?")
_BACKUP_FILES: Final = ("backup_label", "backup_manifest", "global/pg_control")
_COMMIT: Final = re.compile(r"^rmgr: Transaction [^\n]*? lsn: (\S+), prev \S+ desc: COMMIT (\S+ \S+) UTC", re.MULTILINE)
_SCAN_TIMEOUT_S: Final = 120.0


class DamagedSegment(DataLoss):
    """A compressed segment fails its checksum."""


class LackOfSpace(ResourceExhausted):
    needed_bytes = 0


def require_free_space(directory: Path, job: str, needed_bytes: int, *, total_bytes: int = 0) -> None:
    """Raises LackOfSpace. A job that has already written files passes what it would have needed as ``total_bytes``."""
    if (free_bytes := shutil.disk_usage(directory).free) < needed_bytes:
        error = LackOfSpace(
            f"{job} needs {format_size(needed_bytes)} of disk space, but {format_size(free_bytes)} is free"
        )
        error.needed_bytes = max(needed_bytes, total_bytes)
        raise error


class Archive:
    def __init__(self, root: Path, tools: Tools) -> None:
        self.root = root.absolute()
        self.manifest_file = self.root / MANIFEST_FILE
        self.saved = self.root / "saved"
        self.server = self.root / "server"
        self.base = self.server / "base"
        self.streaming = self.server / "streaming"
        self.wals = self.server / "wals"
        self._tools = tools
        self._known_commits: dict[int, Commit] = {}
        """A commit in each of some segments, from which the next scan of that segment can start."""
        self._commitless_segments: set[int] = set()
        """Finished segments without a commit. A bulk load can write thousands, which must be scanned only once."""

    def read_manifest(self) -> Manifest:
        """Raises FailedPrecondition, DataLoss, or OSError."""
        try:
            data = self.manifest_file.read_bytes()
        except FileNotFoundError:
            raise FailedPrecondition(
                f"{self.root} is not a database's archive: it has no {self.manifest_file.name}"
            ) from None
        return decode_manifest(data, str(self.manifest_file))

    def locate_backup(self, backup: BaseBackup) -> Path:
        return self.base / backup.id / (BACKUP_FILE if backup.compressed_bytes else "data")

    def list_essential_files(self, backup: BaseBackup) -> list[Path]:
        path = self.locate_backup(backup)
        return [path] if backup.compressed_bytes else [path / name for name in _BACKUP_FILES]

    def _has_backup(self, backup: BaseBackup) -> bool:
        try:
            size_bytes = sum(path.stat().st_size for path in self.list_essential_files(backup))
        except FileNotFoundError:
            return False
        return backup.compressed_bytes in {0, size_bytes}

    @contextmanager
    def lock_backup(self, backup: BaseBackup, operation: int = fcntl.LOCK_SH) -> Iterator[None]:
        """Keep the archiver from deleting a base backup and everything after it. Raises OSError."""
        descriptor = os.open(self.base / backup.id, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, operation)
            yield
        finally:
            os.close(descriptor)

    def locate_finished_segment(self, name: str) -> tuple[Path, ...]:
        """Return the paths that a finished segment can have, in the order in which it moves."""
        filed = self.wals / name[:16] / name
        return self.streaming / name, filed, filed.with_suffix(COMPRESSED)

    def list_wal_files(self, history: History, directory: Path) -> Iterator[tuple[int, os.DirEntry[str]]]:
        """Yield the history's segments in one directory, finished or not, with their numbers."""
        for entry in list_segment_files(directory):
            if history.has_segment(entry.name):
                yield history.parse_segment(entry.name), entry

    def list_all_wal_files(self) -> list[Path]:
        """Return the segments of all timelines, sorted by their names."""
        paths = {Path(entry.path) for each in self.list_wal_directories() for entry in list_segment_files(each)}
        return sorted(paths, key=lambda path: (path.name, path))

    def list_wal_directories(self) -> Iterator[Path]:
        yield self.saved
        # A listing can miss both names of a file that is renamed meanwhile.
        yield self.streaming
        yield self.streaming
        yield from (Path(entry.path) for entry in list_directory(self.wals) if entry.is_dir())

    def list_segments(self, history: History) -> dict[int, bool]:
        """Return whether each segment is finished, by its number. A file of the wrong size doesn't count."""
        return self._measure_segments(history)[0]

    def _measure_segments(self, history: History) -> tuple[dict[int, bool], int]:
        segments: dict[int, bool] = {}
        sizes: dict[int, int] = {}
        for directory in self.list_wal_directories():
            for number, entry in self.list_wal_files(history, directory):
                with suppress(FileNotFoundError):
                    size = entry.stat().st_size
                    is_valid = size > 0 if entry.name.endswith(COMPRESSED) else size == history.segment_bytes
                    if is_valid and not segments.get(number):
                        segments[number], sizes[number] = not entry.name.endswith(PARTIAL), size
        return segments, sum(sizes.values())

    def open_segment(self, history: History, number: int) -> IO[bytes]:
        """Open the most complete version of a segment, without its compression. Raises DataLoss."""
        name = history.format_segment(number)
        finished = self.locate_finished_segment(name)
        # The archiver can finish the segment, and delete its copy, between any two of these attempts.
        streamed, filed, saved = (path.with_suffix(PARTIAL) for path in (*finished[:2], self.saved / name))
        for path in (*finished, streamed, *finished, filed, saved):
            with suppress(FileNotFoundError):
                if path.suffix == COMPRESSED and path.stat().st_size:
                    return self._decompress(path, history.segment_bytes)
                file = path.open("rb")
                if os.fstat(file.fileno()).st_size == history.segment_bytes:
                    return file
                file.close()
        raise DataLoss(f"WAL segment {name} is missing from the archive")

    def _decompress(self, path: Path, size_bytes: int) -> IO[bytes]:
        with ExitStack() as stack:
            file = stack.enter_context(TemporaryFile(dir=choose_scratch_directory()))
            with self._tools.start("zstd", "-qdc", "--sparse", path, output=file) as zstd:
                # Exit code 1 is for the input. A failed write has another one.
                if not zstd.wait(_SCAN_TIMEOUT_S) or zstd.process.returncode not in {0, 1}:
                    raise Unavailable(f"cannot decompress WAL segment {path.stem}: {zstd.describe_failure()}")
                if zstd.process.returncode or file.seek(0, os.SEEK_END) != size_bytes:
                    raise DamagedSegment(f"WAL segment {path.stem} is damaged: {zstd.describe_failure()}")
            file.seek(0)
            stack.pop_all()
            return file

    def discard_scans(self) -> None:
        """Make the next survey read the WAL again, because some of it is replaced."""
        self._known_commits, self._commitless_segments = {}, set()

    def survey(self, manifest: Manifest) -> Coverage:
        """Return the current coverage of the files."""
        try:
            return self._survey(manifest)
        except DataLoss:
            return self._survey(manifest)  # The archiver may have deleted expired WAL after it was listed.

    def _survey(self, manifest: Manifest) -> Coverage:
        if (history := manifest.history) is None:
            return Coverage()
        backups = list(filter(self._has_backup, manifest.backups))
        segments, wal_bytes = self._measure_segments(history)
        runs = find_wal_runs(segments)
        # WAL before the first backup restores nothing, and the archiver may be deleting it.
        first_lsn = backups[0].start_lsn if backups else 0
        needed = [run for run in runs if run.last_segment >= first_lsn // history.segment_bytes] or runs[-1:]
        runs = [replace(run, last_commit=self._find_last_commit(history, run)) for run in needed]
        if runs and runs[-1].last_commit is not None:
            newest = runs[-1].last_commit.lsn // history.segment_bytes
            self._commitless_segments -= {n for n in self._commitless_segments if runs[-1].first_segment <= n < newest}
        self._known_commits = {
            run.last_commit.lsn // history.segment_bytes: run.last_commit for run in runs if run.last_commit is not None
        }
        return find_coverage(backups, runs, history.segment_bytes, wal_bytes)

    def _find_last_commit(self, history: History, run: WalRun) -> Commit | None:
        for number in range(run.last_segment, run.first_segment - 1, -1):
            if number in self._commitless_segments:
                continue
            # A record can continue in the next segment.
            numbers = range(number, min(number + 1, run.last_segment) + 1)
            if (known := self._known_commits.get(number)) and (commit := self._scan(history, numbers, known.lsn)):
                return commit
            if commit := self._scan(history, numbers, number * history.segment_bytes):
                return commit
            if number + 1 < run.last_segment:
                self._commitless_segments.add(number)
        return None

    def _scan(self, history: History, numbers: range, start_lsn: int) -> Commit | None:
        """Return the last commit that pg_waldump finds, which verifies each record's checksum."""
        with ExitStack() as stack:
            # pg_waldump needs one directory with the final names. Open files stay readable when the archiver moves them.
            directory = Path(stack.enter_context(TemporaryDirectory(prefix="wal-", dir=choose_scratch_directory())))
            # It also needs one timeline in all names, which it doesn't compare with the content.
            names = [replace(history, ancestors=()).format_segment(number) for number in numbers]
            for number, name in zip(numbers, names, strict=True):
                try:
                    descriptor = stack.enter_context(self.open_segment(history, number)).fileno()
                except DamagedSegment:  # The earlier times stay restorable.
                    return self._scan(history, numbers[:1], start_lsn) if number > numbers.start else None
                (directory / name).symlink_to(f"/proc/{os.getpid()}/fd/{descriptor}")
            output = self._tools.run(
                "pg_waldump",
                "--rmgr=Transaction",
                f"--start={format_lsn(start_lsn)}",
                f"--end={format_lsn(numbers.stop * history.segment_bytes)}",
                directory / names[0],
                names[-1],
                timeout_s=_SCAN_TIMEOUT_S,
                is_success=lambda code: code in {0, 1},  # The end of an unfinished segment is an error for pg_waldump.
            )
        if not (commits := _COMMIT.findall(output)):
            return None
        lsn, time = commits[-1]
        return Commit(lsn=parse_lsn(lsn), at=datetime.fromisoformat(time).replace(tzinfo=UTC).timestamp())


def describe_archive(runtime: Path, root: Path) -> ArchiveSummary:
    """Return the periods that an archive can restore. This reads only the end of each run of WAL, and needs no archiver.

    Raises FailedPrecondition if the directory isn't an archive, another SwarmError, or OSError.
    """
    archive = Archive(root, Tools(runtime))
    manifest = archive.read_manifest()
    return summarize_archive(manifest, archive.survey(manifest))


def list_segment_files(directory: Path) -> list[os.DirEntry[str]]:
    """Return the segments of all timelines in a directory."""
    return [entry for entry in list_directory(directory) if _SEGMENT.fullmatch(entry.name)]


def list_directory(directory: Path) -> list[os.DirEntry[str]]:
    """Return a directory's entries, or none if the directory doesn't exist."""
    try:
        return list(os.scandir(directory))
    except FileNotFoundError:
        return []
