"""Writes and unpacks compressed base backups, each of which is pg_basebackup's tar stream in a Zstandard file.

A server that has Zstandard compresses the stream, because the tunnel between nodes costs more per byte than that. The
archiver still recompresses it: it has no checksum and no ``backup_manifest``, and restic can't deduplicate it.

Invariants:

- Neither direction needs memory that grows with the database, or an uncompressed temporary file.
- A kill leaves only a directory that the manifest doesn't list.
- Unpacking creates only private files and directories below its target, whatever the archive contains.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import re
import select
import shutil
import tarfile
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from itertools import count, groupby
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

_BACKUP: Final = ("--format=tar", "--wal-method=none", "--checkpoint=fast", "--no-password", f"--dbname={KEEPALIVES}")
_HAS_ZSTD: Final = "select 'zstd' = any(enumvals) from pg_settings where name = 'wal_compression'"
"""The build of PostgreSQL 16 has only gzip, which is slower than most networks."""
_QUERY_TIMEOUT_S: Final = 30.0
_SENT_TAR: Final = "base.tar.zst"
_SENT_MANIFEST: Final = "backup_manifest"
_TAR_END: Final = bytes(2 * tarfile.BLOCKSIZE)
_COMPRESS: Final = ("-q", "-3", "-T1", "--rsyncable", "-B1M")
_COMPRESS_LARGE: Final = ("-q", "-1", "-T1", "-B1M")
"""Level 3 saves up to a tenth of the space, but is slower than the server."""
_LARGE_FILE_BYTES: Final = 16 << 20
_BACKUP_TIMEOUT_S: Final = 24 * 3600.0
_STALL_S: Final = 1800.0
"""How long a base backup may write nothing, which includes the server's checkpoint."""
_WATCH_INTERVAL_S: Final = 0.25
_POLL_INTERVAL_S: Final = 0.02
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
    path = directory / BACKUP_FILE
    path.touch(0o600)
    with path.open("wb") as file, closing(_fetch_tar(tools, directory)) as tar:
        size_bytes, tail = compress_tar(tools, tar, file)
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


def compress_tar(tools: Tools, tar: Iterable[bytes], file: IO[bytes]) -> tuple[int, bytes]:
    """Compress a tar stream, and return its size and its last bytes. Raises a SwarmError or OSError.

    Unchanged pages compress to the same bytes every day, which restic uploads only once. For small files, that needs
    ``--rsyncable``, which doubles the CPU time. A large file gets its own frame instead, in which its pages never shift.
    """
    size_bytes, tail = 0, b""
    for is_large, parts in groupby(_split_tar(tar), key=lambda part: part[0]):
        options = _COMPRESS_LARGE if is_large else _COMPRESS
        with tools.start("zstd", *options, is_interactive=True, output=file) as zstd:
            # If the pipe breaks, the exit of zstd has the cause.
            with suppress(BrokenPipeError), _enlarge_pipe(zstd.process.stdin) as pipe:
                for _, data in parts:
                    size_bytes, tail = size_bytes + len(data), (tail + data[-_TAIL_BYTES:])[-_TAIL_BYTES:]
                    rest = data
                    while rest:
                        rest = rest[pipe.write(rest) :]
            _require_success(zstd)
    return size_bytes, tail


def _split_tar(tar: Iterable[bytes]) -> Iterator[tuple[bool, memoryview]]:
    """Yield every byte of a tar stream, in parts that are labeled with whether they are the content of a large file."""
    header, left_bytes, is_large = b"", 0, False
    for chunk in tar:
        rest = memoryview(chunk)
        while part := rest[: left_bytes or tarfile.BLOCKSIZE - len(header)]:
            rest = rest[len(part) :]
            yield is_large and left_bytes > 0, part
            if left_bytes:
                left_bytes -= len(part)
            elif len(header := header + part) == tarfile.BLOCKSIZE:
                with suppress(tarfile.HeaderError):  # The stream ends with empty blocks.
                    size = max(tarfile.TarInfo.frombuf(header, "utf-8", "surrogateescape").size, 0)
                    left_bytes, is_large = size + -size % tarfile.BLOCKSIZE, size >= _LARGE_FILE_BYTES
                header = b""


def _fetch_tar(tools: Tools, directory: Path) -> Generator[bytes]:
    """Yield an uncompressed backup whose last file is the manifest."""
    if tools.run("psql", "-AtqXw", f"--command={_HAS_ZSTD}", timeout_s=_QUERY_TIMEOUT_S).strip() != "t":
        with tools.start("pg_basebackup", *_BACKUP, "--pgdata=-", is_interactive=True) as sender:
            yield from _read_output(sender, iter(()), directory)
        return
    # With compression on the server, pg_basebackup provides the manifest only if it writes to a directory.
    incoming = directory / "incoming"
    with (
        tools.start("pg_basebackup", *_BACKUP, "-D", incoming, "--compress=server-zstd:1", "--no-sync") as sender,
        closing(_follow_download(sender, incoming / _SENT_TAR)) as download,
        tools.start("zstd", "-qdc", is_interactive=True) as zstd,
    ):
        yield from append_manifest(_read_output(zstd, download, directory), incoming)
    shutil.rmtree(incoming)


def _require_success(child: Child) -> None:
    if not child.wait(_STALL_S) or child.process.returncode:
        raise Unavailable(child.describe_failure())


def _follow_download(sender: Child, path: Path) -> Generator[bytes]:
    """Yield and discard the content of the file that pg_basebackup is writing. An empty chunk means "no data yet"."""
    while sender.process.poll() is None and not path.exists():
        yield b""
    if not path.exists():
        _require_success(sender)
    with path.open("r+b", buffering=0) as file:
        path.unlink()  # A remote copy of the archive must not include the file.
        freed_bytes = 0
        while not (code := sender.process.poll()) and ((chunk := file.read(_PIPE_BYTES)) or code is None):
            yield chunk
            if file.tell() >= freed_bytes + _PIPE_BYTES:
                # On a file system that can't punch holes, the space returns when the backup finishes.
                with suppress(OSError), mmap.mmap(file.fileno(), _PIPE_BYTES, offset=freed_bytes) as pages:
                    pages.madvise(mmap.MADV_REMOVE)
                freed_bytes += _PIPE_BYTES
    _require_success(sender)


def _read_output(child: Child, inputs: Iterator[bytes], directory: Path) -> Iterator[bytes]:
    """Write ``inputs`` to a program and yield its output, within the backup's limits on time and disk space."""
    clock, sink, source = SystemClock(), _enlarge_pipe(child.process.stdin), _enlarge_pipe(child.process.stdout)
    os.set_blocking(sink.fileno(), False)
    started_at = watched_at = received_at = clock.monotonic()
    needed_bytes = shutil.disk_usage(directory).free + RESERVE_BYTES
    pending: bytes | None = b""
    while (now := clock.monotonic()) - received_at < _STALL_S:
        if not pending and (pending := next(inputs, None)) is None:
            sink.close()
        readable, writable, _ = select.select([source], [sink] if pending else [], [], _POLL_INTERVAL_S)
        if writable and pending:
            with suppress(BrokenPipeError):  # The end of the output follows.
                pending = pending[sink.write(pending) :]
        if readable:
            if not (chunk := source.read(_PIPE_BYTES)):
                _require_success(child)
                return
            received_at = now
            yield chunk
        if now - watched_at > _WATCH_INTERVAL_S:
            watched_at = now
            require_free_space(directory, "the base backup", RESERVE_BYTES, total_bytes=needed_bytes)
            if now - started_at > _BACKUP_TIMEOUT_S:
                raise Unavailable(f"the backup did not finish within {_BACKUP_TIMEOUT_S / 3600:g} hours")
    raise Unavailable(f"the server sent no data for {_STALL_S / 60:g} minutes")


def append_manifest(tar: Iterable[bytes], incoming: Path) -> Iterator[bytes]:
    """Yield a tar stream with the manifest in ``incoming`` as its last file. Raises DataLoss or FailedPrecondition."""
    end = b""
    for chunk in tar:
        data = end + chunk
        end = data[-len(_TAR_END) :]
        yield data[: -len(_TAR_END)]
    if end != _TAR_END:
        raise DataLoss("the server sent an incomplete backup")
    if any(path.name != _SENT_MANIFEST for path in incoming.iterdir()):
        raise FailedPrecondition("the server has an additional tablespace, which a base backup cannot include")
    with (incoming / _SENT_MANIFEST).open("rb") as file:
        member = tarfile.TarInfo(_SENT_MANIFEST)
        member.size, member.mode = os.fstat(file.fileno()).st_size, 0o600
        yield member.tobuf(tarfile.USTAR_FORMAT)
        yield from read_chunks(file)
    yield bytes(-member.size % tarfile.BLOCKSIZE) + _TAR_END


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
