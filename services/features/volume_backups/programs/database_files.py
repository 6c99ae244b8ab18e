"""Finds the consistent copies and dumps that hooks write, and the live files that they replace.

A backup needs no hook, but stored jobs, managed Valkey, and existing snapshots have these copies. Their names have the
suffix ``CONSISTENT_SUFFIX``:

- PostgreSQL: a base backup in ``pgsql_tmp.consistent`` inside the data directory, which is often the whole volume. The
  server omits names that start with ``pgsql_tmp`` from a base backup, so the copy doesn't contain itself.
- SQLite: a database next to the live one, such as ``app.db.consistent``.
- Redis: an RDB file next to the directory of the append-only file (AOF), such as ``appendonlydir.consistent``.

No function follows symbolic links, because a task controls the files and the scan may run as root.
"""

from __future__ import annotations

import lzma
import os
import re
import stat
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.addons.file_trees import PATH_ONLY, proc_fd_path
from swarmbus.features.volume_backups.records import CONSISTENT_SUFFIX
from swarmbus.kit.model.storage.databases import POSTGRESQL
from swarmbus.kit.runtime.files import remove_path

SQLITE: Final = "SQLite"
REDIS: Final = "Redis"
BASE_BACKUP: Final = f"pgsql_tmp{CONSISTENT_SUFFIX}"
HEADER_BYTES: Final = 1024
SQLITE_HEADER: Final = b"SQLite format 3\0"
_RDB_HEADERS: Final = (b"REDIS", b"VALKEY")
_REDIS_TEMPORARY_PREFIX: Final = "temp-"
_SQLITE_JOURNALS: Final = ("-wal", "-journal")
_DUMP_HEADERS: Final = (
    b"--\n-- PostgreSQL database ", b"PGDMP", b"toc.dat\0",
    b"-- MySQL dump", b"-- MariaDB dump", b"/*M!999999\\-", b"/*!999999\\-",
    b"\x6d\xe2\x99\x81",
)  # fmt: skip
"""How the dumps of PostgreSQL, MySQL and MariaDB, and MongoDB start."""
_GZIP_HEADER, _XZ_HEADER = b"\x1f\x8b", b"\xfd7zXZ\0"
_ZSTD_AND_BZIP2_HEADERS: Final = (b"\x28\xb5\x2f\xfd", b"BZh")
_XZ_MEMORY_MAX_BYTES: Final = 128 << 20
_DUMP_NAME: Final = re.compile(r"dump|\.sql\b")
_SERVER_FILE: Final = re.compile(
    r"PG_VERSION|current_logfiles|backup_manifest|(postmaster\.|backup_label|tablespace_map|pgsql_tmp).*|.*\.(conf|signal)"
)
"""The files of PostgreSQL itself at the top of a data directory."""
_SERVERS: Final = (
    (POSTGRESQL, {"PG_VERSION", "global"}, "postmaster.pid"),
    ("MySQL or MariaDB", {"ibdata1"}, "ibtmp1"),
    ("MongoDB", {"WiredTiger"}, "mongod.lock"),
)
"""Each server, the names that identify its data directory, and the file that a clean shutdown deletes or empties."""

_Entries = dict[str, os.stat_result]
IsChanged = Callable[[os.stat_result], bool]
"""Returns whether a file changed after the backup started."""


class Database(NamedTuple):
    """A database in a volume."""

    engine: str
    path: Path
    """The data directory, the SQLite file, or the manifest of a Redis AOF."""
    is_live: bool
    """Whether the files may have changed while the backup read them."""
    copy: Path | None = None
    """The consistent copy. It may be left over from an earlier backup."""
    copied_at: float = 0.0

    def has_copy_since(self, at: float) -> bool:
        return self.copy is not None and self.copied_at >= at


def find_databases(volume: Path, is_changed: IsChanged) -> list[Database]:
    """Return the databases in a volume. A SQLite file is listed only if it is live or has a consistent copy."""
    found: list[Database] = []
    for directory, entries in _walk(volume):
        found += _find_server(directory, entries, is_changed)
        for name in (name for name, status in entries.items() if stat.S_ISREG(status.st_mode)):
            if name.endswith(".manifest"):
                # Redis writes its next manifest under this prefix, and then renames it. Both belong to one database.
                if name.startswith(_REDIS_TEMPORARY_PREFIX) and name.removeprefix(_REDIS_TEMPORARY_PREFIX) in entries:
                    continue
                found += _find_redis(directory / name, volume, is_rewritten=is_changed(entries[name]))
            elif not name.endswith(CONSISTENT_SUFFIX):
                found += _find_sqlite(directory, name, entries, is_changed)
    return sorted(found, key=lambda each: each.path)


def list_copied_paths(volume: Path, since: float) -> set[str]:
    """Return the relative paths of the live files and directories that a restore replaces with a hook's new copy."""
    paths: set[str] = set()
    for database in find_databases(volume, lambda _: False):
        if database.has_copy_since(since):
            path = (database.path.parent if database.engine == REDIS else database.path).relative_to(volume)
            paths.update(f"{path}{suffix}" for suffix in ("", *_SQLITE_JOURNALS, "-shm"))
    return paths


def _find_server(directory: Path, entries: _Entries, is_changed: IsChanged) -> Iterator[Database]:
    for engine, names, lock in _SERVERS:
        if entries.keys() >= names:
            is_running = lock in entries and entries[lock].st_size > 0
            statuses = (*each.values() for _, each in _walk(directory))
            database = Database(engine, directory, is_running or any(map(is_changed, statuses)))
            copy = directory / BASE_BACKUP
            has_copy = engine == POSTGRESQL and BASE_BACKUP in entries and stat.S_ISDIR(entries[BASE_BACKUP].st_mode)
            # pg_basebackup writes pg_control after all other data files.
            if has_copy and _read_header(copy / "global" / "pg_control"):
                database = _with_copy(database, copy, copy / "backup_label", b"START WAL LOCATION")
            yield database


def _find_sqlite(directory: Path, name: str, entries: _Entries, is_changed: IsChanged) -> Iterator[Database]:
    # SQLite has no sign of a running application, but files that didn't change are as good as those after a crash. A
    # connection that only reads creates an empty write-ahead log.
    files = (entries.get(name + suffix) for suffix in ("", *_SQLITE_JOURNALS))
    is_live = any(each is not None and each.st_size and is_changed(each) for each in files)
    if (is_live or name + CONSISTENT_SUFFIX in entries) and _read_header(directory / name).startswith(SQLITE_HEADER):
        copy = directory / (name + CONSISTENT_SUFFIX)
        yield _with_copy(Database(SQLITE, directory / name, is_live), copy, copy, SQLITE_HEADER)


def _find_redis(manifest: Path, volume: Path, *, is_rewritten: bool) -> Iterator[Database]:
    # Redis replaces an RDB file atomically, and otherwise only appends. The exception is a rewrite of the AOF, which
    # replaces the manifest and deletes the files that the previous manifest named.
    header = _read_header(manifest)
    if header.startswith(b"file ") and b" seq " in header:
        database, copy = Database(REDIS, manifest, is_rewritten), Path(f"{manifest.parent}{CONSISTENT_SUFFIX}")
        yield _with_copy(database, copy, copy, _RDB_HEADERS) if copy.is_relative_to(volume) else database


def _with_copy(database: Database, copy: Path, file: Path, header: bytes | tuple[bytes, ...]) -> Database:
    with suppress(OSError):
        if _read_header(file).startswith(header):
            return database._replace(copy=copy, copied_at=file.lstat().st_mtime)
    return database


def find_dump(volume: Path, since: float) -> Path | None:
    """Return the newest dump of a database server that was written since a time."""
    files = [
        (status.st_mtime, directory / name)
        for directory, entries in _walk(volume)
        for name, status in entries.items()
        if stat.S_ISREG(status.st_mode) and status.st_mtime >= since
    ]
    return next((path for _, path in sorted(files, reverse=True) if _is_dump(path)), None)


def _is_dump(path: Path) -> bool:
    header = _read_header(path)
    with suppress(zlib.error, lzma.LZMAError):
        if header.startswith(_GZIP_HEADER):
            header = zlib.decompressobj(zlib.MAX_WBITS | 16).decompress(header, HEADER_BYTES)
        elif header.startswith(_XZ_HEADER):
            header = lzma.LZMADecompressor(memlimit=_XZ_MEMORY_MAX_BYTES).decompress(header, HEADER_BYTES)
        elif header.startswith(_ZSTD_AND_BZIP2_HEADERS):
            # These formats can't be decompressed from their first bytes, so only the name is left to judge by.
            return _DUMP_NAME.search(path.name) is not None
    return header.startswith(_DUMP_HEADERS) or (bool(header) and path.name.endswith((".bson", ".bson.gz")))


def replace_live_files(database: Database) -> None:
    """Move a database's consistent copy to the place of its live files, in a tree that no task uses; raises OSError."""
    path, copy = database.path, database.copy
    assert copy is not None, "the caller checked that the database has a copy"
    live = path.lstat()
    # A hook in a container often runs as root, while the server doesn't.
    if os.geteuid() == 0:
        for each in (copy, *(directory / name for directory, entries in _walk(copy) for name in entries)):
            os.lchown(each, live.st_uid, live.st_gid)
    if database.engine == POSTGRESQL:
        _replace_data_directory(path, copy, database.copied_at)
    elif database.engine == SQLITE:
        for suffix in (*_SQLITE_JOURNALS, "-shm"):
            Path(f"{path}{suffix}").unlink(missing_ok=True)
        copy.chmod(live.st_mode & 0o777)
        copy.replace(path)
    else:
        _replace_append_only_file(path, copy)


def _replace_data_directory(directory: Path, base_backup: Path, copied_at: float) -> None:
    for each in [each for each in directory.iterdir() if each != base_backup]:
        copy = base_backup / each.name
        if not _is_absent_from_base_backup(each, copy, copied_at):
            remove_path(each)
        elif os.path.lexists(copy):
            remove_path(copy)
    for each in list(base_backup.iterdir()):
        each.rename(directory / each.name)
    base_backup.rmdir()


def _is_absent_from_base_backup(live: Path, copy: Path, copied_at: float) -> bool:
    """Return whether an entry of a data directory is one that the base backup lacks, such as a later dump."""
    status = live.lstat()
    # A base backup omits symbolic links, such as those to certificates.
    if stat.S_ISLNK(status.st_mode):
        return not os.path.lexists(copy)
    if _SERVER_FILE.fullmatch(live.name) or status.st_mtime < copied_at:
        return False
    return stat.S_ISREG(status.st_mode) or not os.path.lexists(copy)


def _replace_append_only_file(manifest: Path, rdb_file: Path) -> None:
    """Make an RDB file the only part of an AOF. A server that uses an AOF ignores ``dump.rdb``."""
    for each in list(manifest.parent.iterdir()):
        if each != manifest and each.name.startswith(f"{manifest.stem}."):
            remove_path(each)
    base = rdb_file.rename(manifest.with_suffix(".1.base.rdb"))
    manifest.write_bytes(os.fsencode(f"file {base.name} seq 1 type b\n"))


def describe_databases(databases: list[Database], volume: Path) -> str:
    """Return the engine and location of the first database, and the number of the others."""
    first, others = databases[0], len(databases) - 1
    location = "" if first.path == volume else f" ({str(first.path.relative_to(volume))!r})"
    return f"a running {first.engine} database{location}" + (f" and {others} more" if others else "")


def _walk(top: Path) -> Iterator[tuple[Path, _Entries]]:
    """Yield each directory with its entries, except consistent copies below ``top``. Skips what can't be read."""
    pending = [top]
    while pending:
        directory = pending.pop()
        entries: _Entries = {}
        with suppress(OSError), os.scandir(directory) as listing:
            for entry in listing:
                with suppress(OSError):
                    entries[entry.name] = entry.stat(follow_symlinks=False)
        pending += [directory / name for name in entries if stat.S_ISDIR(entries[name].st_mode) and name != BASE_BACKUP]
        yield directory, entries


def _read_header(path: Path) -> bytes:
    """Return the start of a regular file, or nothing. Never opens a device or a pipe."""
    with suppress(OSError):
        descriptor = os.open(path, PATH_ONLY)
        try:
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                with open(proc_fd_path(descriptor), "rb") as file:
                    return file.read(HEADER_BYTES)
        finally:
            os.close(descriptor)
    return b""
