"""Writes and unpacks compressed base backups, each of which is pg_basebackup's tar stream in one Zstandard frame.

Invariants:

- The data passes through pipes, so neither direction needs temporary files or memory that grows with the database.
- A kill leaves only a directory that the manifest doesn't list.
- Unpacking creates only private files and directories below its target, whatever the archive contains.
"""

from __future__ import annotations

import fcntl
import os
import re
import select
import shutil
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from math import ceil
from pathlib import Path
from typing import IO, Final

from msgspec.structs import replace

from swarmbus.features.databases.core.archive_manifest import BaseBackup, History, Manifest, parse_lsn
from swarmbus.features.databases.core.archive_schedule import RESERVE_BYTES, estimate_backup_bytes
from swarmbus.features.databases.programs.archive.files import BACKUP_FILE, Archive, require_free_space
from swarmbus.features.databases.programs.archive.server_session import KEEPALIVES, ServerSession
from swarmbus.features.databases.programs.archive.tools import Child, Tools
from swarmbus.kit import portable
from swarmbus.kit.errors import DataLoss, FailedPrecondition, Unavailable
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, read_chunks, sync_directory

_BACKUP: Final = ("--pgdata=-", "--format=tar", "--wal-method=none", "--checkpoint=fast", "--no-password")
_COMPRESS: Final = ("-q", "-3", "-T1", "--rsyncable", "-B1M")
"""With ``--rsyncable``, unchanged tables compress to the same bytes every day, which restic uploads only once."""
_BACKUP_TIMEOUT_S: Final = 24 * 3600.0
_STALL_S: Final = 1800.0
"""How long a base backup may write nothing, which includes the server's checkpoint."""
_WATCH_INTERVAL_S: Final = 0.25
_PIPE_BYTES: Final = 1 << 20
_TAIL_BYTES: Final = 4096
_WAL_RANGE: Final = re.compile(
    rb'"WAL-Ranges": \[\s*\{ "Timeline": (\d+), "Start-LSN": "([0-9A-F/]+)", "End-LSN": "([0-9A-F/]+)" \}\s*\]'
)
"""Matches the end of ``backup_manifest``, which is the last file in the stream."""


def take_backup(tools: Tools, archive: Archive, manifest: Manifest, yielding_bytes: int) -> BaseBackup:
    """Take a durable base backup. Raises a SwarmError or OSError.

    ``yielding_bytes`` is the size of the older backups that the archiver deletes meanwhile if the disk fills up.
    """
    assert manifest.history is not None, "a backup starts only while WAL is streaming"
    with ServerSession(tools) as session:
        expected_bytes = estimate_backup_bytes(manifest, session.read_data_bytes())
    require_free_space(archive.root, "the base backup", max(expected_bytes - yielding_bytes, 0) + RESERVE_BYTES)
    listed_ids = {each.id for each in manifest.backups}
    ids = (f"{datetime.fromtimestamp(at, UTC):%Y%m%dT%H%M%S}" for at in count(SystemClock().wall()))
    directory = archive.base / next(each for each in ids if each not in listed_ids)
    try:
        make_directory(directory)
        return _write_backup(tools, manifest.history, directory)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise


def _write_backup(tools: Tools, history: History, directory: Path) -> BaseBackup:
    path, size_bytes, tail = directory / BACKUP_FILE, 0, b""
    path.touch(0o600)
    with (
        path.open("wb") as file,
        tools.start("zstd", *_COMPRESS, is_interactive=True, output=file) as zstd,
        tools.start("pg_basebackup", *_BACKUP, f"--dbname={KEEPALIVES}", is_interactive=True) as sender,
    ):
        # If the pipe breaks, the exit of zstd has the cause.
        with suppress(BrokenPipeError), _enlarge_pipe(zstd.process.stdin) as pipe:
            for chunk in _receive(sender, directory):
                size_bytes, tail = size_bytes + len(chunk), (tail + chunk[-_TAIL_BYTES:])[-_TAIL_BYTES:]
                rest = memoryview(chunk)
                while rest:
                    rest = rest[pipe.write(rest) :]
        for child in (zstd, sender):
            if not child.wait(_STALL_S) or child.process.returncode:
                raise Unavailable(child.describe_failure())
        os.fsync(file.fileno())
    sync_directory(directory)
    sync_directory(directory.parent)
    if (wal := _WAL_RANGE.search(tail)) is None:
        raise DataLoss("the new backup does not end with a valid manifest")
    with ServerSession(tools) as session:
        if session.read_state().source.history != replace(history, ancestors=()) or int(wal[1]) != history.timeline:
            raise FailedPrecondition("the server was replaced during the backup")
        finished_at = ceil(session.read_time())
    return BaseBackup(
        id=directory.name,
        start_lsn=parse_lsn(wal[2].decode()),
        end_lsn=parse_lsn(wal[3].decode()),
        finished_at=float(finished_at),
        size_bytes=size_bytes,
        compressed_bytes=path.stat().st_size,
    )


def _receive(sender: Child, directory: Path) -> Iterator[bytes]:
    clock, pipe = SystemClock(), _enlarge_pipe(sender.process.stdout)
    started_at = watched_at = clock.monotonic()
    needed_bytes = shutil.disk_usage(directory).free + RESERVE_BYTES
    while select.select([pipe], [], [], _STALL_S)[0]:
        if not (chunk := pipe.read(_PIPE_BYTES)):
            return
        yield chunk
        if (now := clock.monotonic()) - watched_at > _WATCH_INTERVAL_S:
            watched_at = now
            require_free_space(directory, "the base backup", RESERVE_BYTES, total_bytes=needed_bytes)
            if now - started_at > _BACKUP_TIMEOUT_S:
                raise Unavailable(f"the backup did not finish within {_BACKUP_TIMEOUT_S / 3600:g} hours")
    raise Unavailable(f"the server sent no data for {_STALL_S / 60:g} minutes")


def _enlarge_pipe(pipe: IO[bytes] | None) -> IO[bytes]:
    assert pipe is not None, "an interactive program has pipes"
    with suppress(OSError):  # The user's limit may be lower.
        fcntl.fcntl(pipe, portable.F_SETPIPE_SZ, _PIPE_BYTES)
    return pipe


def unpack_backup(tools: Tools, source: Path, target: Path) -> None:
    """Fill an empty directory. Raises DataLoss if the backup is damaged, Unavailable, or OSError."""
    with tools.start("zstd", "-qdc", source, is_interactive=True) as zstd:
        pipe = _enlarge_pipe(zstd.process.stdout)
        is_complete = extract_tar(pipe, target)
        while pipe.read(_PIPE_BYTES):  # The checksum is at the end.
            pass
        if not zstd.wait(_STALL_S) or zstd.process.returncode < 0:
            raise Unavailable("the decompression of the base backup was interrupted")
        if zstd.process.returncode:
            raise DataLoss(zstd.describe_failure())
        if not is_complete:
            raise DataLoss("it is truncated")


def extract_tar(stream: IO[bytes], target: Path) -> bool:
    """Return whether the stream was complete. Raises DataLoss. Unlike ``TarFile``, this retains no list of the files."""
    while len(header := b"".join(read_chunks(stream, tarfile.BLOCKSIZE))) == tarfile.BLOCKSIZE:
        if not any(header):
            return True
        try:
            member = tarfile.TarInfo.frombuf(header, "utf-8", "surrogateescape")
            name = Path(member.name)
            if name.is_absolute() or ".." in name.parts or member.size < 0 or not (member.isdir() or member.isfile()):
                raise DataLoss(f"{member.name!r} is neither a file nor a directory of the database")
            if member.isdir():
                (target / name).mkdir(mode=0o700, exist_ok=True)
                continue
            with open(os.open(target / name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.writelines(read_chunks(stream, member.size))
        except (tarfile.HeaderError, FileExistsError, IsADirectoryError, NotADirectoryError) as error:
            raise DataLoss(f"it has an invalid entry: {error}") from None
        for _ in read_chunks(stream, -member.size % tarfile.BLOCKSIZE):
            pass
    return False
