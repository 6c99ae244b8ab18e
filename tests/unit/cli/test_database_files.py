"""Tests how databases are recognized by their files, and how a consistent copy replaces the live files."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from swarmbus.features.volume_backups.programs.database_files import (
    find_databases,
    find_dump,
    replace_live_files,
)

POSTGRESQL = {
    "PG_VERSION": "17",
    "global/pg_control": "live",
    "base/1/PG_VERSION": "17",
    "base/1/table": "live",
    "postmaster.pid": "7",
}
BASE_BACKUP = {
    "pgsql_tmp.consistent/PG_VERSION": "17",
    "pgsql_tmp.consistent/backup_label": "START WAL LOCATION: 0/2000028",
    "pgsql_tmp.consistent/global/pg_control": "copied",
    "pgsql_tmp.consistent/base/1/table": "copied",
}
SQLITE = "SQLite format 3\0"
MANIFEST = "file appendonly.aof.2.base.rdb seq 2 type b\n"
DUMP = "--\n-- PostgreSQL database dump\n--\n"


def write_files(directory: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def list_files(directory: Path) -> set[str]:
    return {str(each.relative_to(directory)) for each in directory.rglob("*") if not each.is_dir()}


@pytest.mark.parametrize(
    ("files", "changed", "live"),
    [
        (POSTGRESQL, "", ["PostgreSQL"]),
        ({"main/PG_VERSION": "17", "main/global/pg_control": "x"}, "", []),
        ({"main/PG_VERSION": "17", "main/global/pg_control": "x"}, "main/global/pg_control", ["PostgreSQL"]),
        ({"ibdata1": "x", "ibtmp1": "x"}, "", ["MySQL or MariaDB"]),
        ({"ibdata1": "x"}, "", []),
        ({"WiredTiger": "x", "mongod.lock": "7"}, "", ["MongoDB"]),
        ({"WiredTiger": "x", "mongod.lock": ""}, "", []),
        ({"app": SQLITE}, "app", ["SQLite"]),
        ({"app": SQLITE, "app-wal": "x"}, "app-wal", ["SQLite"]),
        ({"app": SQLITE, "app-wal": ""}, "app-wal", []),
        ({"app": SQLITE, "log": "x"}, "log", []),
        ({"aof/appendonly.aof.manifest": MANIFEST}, "aof/appendonly.aof.manifest", ["Redis"]),
        (
            {"aof/appendonly.aof.manifest": MANIFEST, "aof/appendonly.aof.2.incr.aof": "x"},
            "aof/appendonly.aof.2.incr.aof",
            [],
        ),
        ({"dump.rdb": "REDIS0010"}, "dump.rdb", []),
        ({"app.manifest": "{}"}, "app.manifest", []),
    ],
)
def test_database_is_live_only_if_it_runs_or_changed(
    tmp_path: Path, files: dict[str, str], changed: str, live: list[str]
) -> None:
    write_files(tmp_path, files)
    inode = (tmp_path / changed).stat().st_ino if changed else 0
    found = find_databases(tmp_path, lambda status: status.st_ino == inode)
    assert [each.engine for each in found if each.is_live] == live


def test_base_backup_replaces_data_directory_except_its_symbolic_links(tmp_path: Path) -> None:
    write_files(tmp_path, POSTGRESQL | BASE_BACKUP)
    (tmp_path / "server.crt").symlink_to("/missing")
    [database] = find_databases(tmp_path, lambda _: False)
    replace_live_files(database)
    assert list_files(tmp_path) == {"PG_VERSION", "backup_label", "global/pg_control", "base/1/table", "server.crt"}
    assert (tmp_path / "base/1/table").read_text() == "copied"


def test_redis_copy_replaces_live_files_when_backup_caught_temporary_manifest(tmp_path: Path) -> None:
    manifests = {"aof/appendonly.aof.manifest": MANIFEST, "aof/temp-appendonly.aof.manifest": MANIFEST}
    write_files(tmp_path, manifests | {"aof.consistent": "REDIS0010"})
    for database in find_databases(tmp_path, lambda _: True):
        replace_live_files(database)
    assert (tmp_path / "aof/appendonly.aof.manifest").read_text() == "file appendonly.aof.1.base.rdb seq 1 type b\n"
    assert (tmp_path / "aof/appendonly.aof.1.base.rdb").read_text() == "REDIS0010"


def test_copy_outside_volume_is_ignored(tmp_path: Path) -> None:
    volume = tmp_path / "volume"
    write_files(tmp_path, BASE_BACKUP | {"other.db": SQLITE, "volume.consistent": "REDIS"})
    write_files(volume, POSTGRESQL | {"app.db": SQLITE, "appendonly.aof.manifest": MANIFEST})
    (volume / "pgsql_tmp.consistent").symlink_to(tmp_path / "pgsql_tmp.consistent")
    (volume / "app.db.consistent").symlink_to(tmp_path / "other.db")
    os.mkfifo(volume / "pipe")
    assert [each.copy for each in find_databases(volume, lambda _: True)] == [None] * 3


def test_base_backup_keeps_what_hook_wrote_after_it(tmp_path: Path) -> None:
    later = {"dump": "new", "dumps/toc.dat": "new"}
    write_files(tmp_path, POSTGRESQL | BASE_BACKUP | later | {"pgsql_tmp.consistent/dump": "old"})
    os.utime(tmp_path / "pgsql_tmp.consistent/backup_label", (1, 1))
    [database] = find_databases(tmp_path, lambda _: False)
    replace_live_files(database)
    assert list_files(tmp_path) == {"PG_VERSION", "backup_label", "global/pg_control", "base/1/table", *later}
    assert [(tmp_path / each).read_text() for each in ("dump", "base/1/table")] == ["new", "copied"]


@pytest.mark.parametrize(
    ("name", "data", "is_dump"),
    [
        ("a.tar", b"toc.dat\0\0", True),
        ("b", b"-- MySQL dump 10.13", True),
        ("c", b"/*M!999999\\- enable the sandbox mode */", True),
        ("d", b"\x6d\xe2\x99\x81", True),
        ("e.bson", b"\5\0\0\0\0", True),
        ("f", lzma.compress(DUMP.encode() + str(list(range(9999))).encode()), True),
        ("g.sql.zst", b"\x28\xb5\x2f\xfd", True),
        ("dump.bz2", bz2.compress(DUMP.encode()), True),
        ("log.zst", b"\x28\xb5\x2f\xfd", False),
        ("log.xz", lzma.compress(b"text"), False),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_dump_is_recognized_in_common_formats(tmp_path: Path, name: str, data: bytes, is_dump: bool) -> None:
    (tmp_path / name).write_bytes(data)
    assert find_dump(tmp_path, 0) == (tmp_path / name if is_dump else None)


def test_only_recent_dump_is_found(tmp_path: Path) -> None:
    write_files(tmp_path, {"import.sql": DUMP, "notes": "text"})
    os.utime(tmp_path / "import.sql", (1, 1))
    assert find_dump(tmp_path, 2) is None
    (tmp_path / "dump.gz").write_bytes(gzip.compress(DUMP.encode()))
    assert find_dump(tmp_path, 2) == tmp_path / "dump.gz"
