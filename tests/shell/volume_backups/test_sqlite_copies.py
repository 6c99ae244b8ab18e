"""Tests the hook that copies the SQLite databases of a native task."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from swarmbus.features.volume_backups.programs import sqlite_copies
from swarmbus.kit.errors import NotFound


@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_sqlite_copy_has_only_committed_rows(tmp_path: Path, mode: str) -> None:
    (tmp_path / "link").symlink_to("a?.db")
    with closing(sqlite3.connect(tmp_path / "a?.db")) as live:
        live.executescript(f"pragma journal_mode = {mode}; create table a as select 1; begin; insert into a values (2)")
        for _ in range(2):
            assert list(sqlite_copies.copy_databases(tmp_path)) == ["copied 'a?.db'"]
    [path] = tmp_path.glob("*consistent*")
    with closing(sqlite3.connect(path)) as copy:
        assert copy.execute("select * from a, pragma_journal_mode").fetchall() == [(1, mode)]


@pytest.mark.parametrize(("script", "reason"), [("", "free disk space"), ("begin exclusive", "locked")])
def test_failed_sqlite_copy_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, reason: str
) -> None:
    monkeypatch.setattr(sqlite_copies, "_RESERVED_BYTES", 1 << 60)
    monkeypatch.setattr(sqlite_copies, "_LOCK_TIMEOUT_S", 0)
    (tmp_path / "a.consistent").touch()
    with closing(sqlite3.connect(tmp_path / "a")) as live:
        live.executescript(f"create table a(b); {script}")
        [line] = sqlite_copies.copy_databases(tmp_path)
    assert reason in line
    assert not list(tmp_path.glob("*consistent*"))


def test_sqlite_hook_requires_mounted_volume(tmp_path: Path) -> None:
    environment = {"SWARMBUS_VOLUME_DATA": str(tmp_path)}
    assert sqlite_copies.find_mounted_volume(tmp_path.name, environment) == tmp_path
    with pytest.raises(NotFound):
        sqlite_copies.find_mounted_volume("other", environment)
