"""Tests how a node finds a task's files, keeps them, and moves them to a volume, in real directories."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.agent.core import written_files as rules
from swarmbus.agent.core.written_files import Owner, RetainedRecord, may_receive
from swarmbus.agent.drivers.api import OwnFiles
from swarmbus.agent.drivers.docker.file_export import select_exports
from swarmbus.agent.drivers.file_trees import copy_to_task
from swarmbus.agent.shell.written_files.search import FileSearch
from swarmbus.agent.shell.written_files.store import (
    EXCESS_RETAINED_S,
    OVER_LIMIT,
    RETAINED_S,
    Destination,
    RetainedFileStore,
)
from swarmbus.kit.model.workloads.persistent_paths import Links
from swarmbus.kit.model.workloads.written_files import (
    FileMove,
    WrittenFiles,
    describe_losses,
    format_paths,
    suggest_restore,
)

RECORD = RetainedRecord(
    files=WrittenFiles(id="", stack="shop", service_name="shop_web", retained_at=1, expires_at=1 + RETAINED_S)
)


def write(top: Path, names: str, text: str = "x") -> Path:
    top.mkdir(exist_ok=True)
    for name in names.split():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
    return top


def create_database(top: Path, rows: int) -> Path:
    with closing(sqlite3.connect(write(top, "") / "a.db")) as connection:
        connection.executescript("pragma synchronous=0; create table t(x);" + "insert into t values (1);" * rows)
    return top


def search(top: Path) -> FileSearch:
    return FileSearch(OwnFiles(directory=str(top), since=2, is_copy=True))


def keep(store: RetainedFileStore, top: Path) -> None:
    files = replace(RECORD.files, id=top.name, paths=search(top).paths)
    store.keep(replace(RECORD, files=files), str(top), [each.path for each in files.paths])


def move(store: RetainedFileStore, source: str, volume: Path, path: str, *, is_preferred: bool = False) -> None:
    store.move(source, FileMove(preferred=(source,) * is_preferred), {path: Destination(volume, path)}, RECORD)


@pytest.fixture
def store(tmp_path: Path) -> RetainedFileStore:
    return RetainedFileStore(tmp_path / "worker")


@pytest.mark.parametrize(
    ("shipped", "written", "expected"),
    [
        ("app/views.py", "app/uploads/ab/logo.png .secret_key app/__pycache__/a.pyc", ".secret_key, app/uploads/"),
        ("public/app.css public/img/logo.png", "public/img/new.png", "public/img/"),
        ("config/defaults.json", "config/state.json", "config/state.json"),
        ("data/.gitkeep data/seed.json", "data/db.json", "data/"),
        ("data/models.py", "data/db.json", "data/db.json"),
        ("index.js", "dist/index.js dist/uploads/a.js .npm/log node_modules/a/b server.pid", "dist/uploads/"),
        ("index.js", "a.txt z/users/CURRENT z/users/MANIFEST-2", "z/, a.txt"),
        ("a.db", "a.db-wal a.db-shm", "a.db"),
    ],
)
def test_search_names_data_without_code_or_caches(tmp_path: Path, shipped: str, written: str, expected: str) -> None:
    for name in shipped.split():
        os.utime(write(tmp_path, name) / name, (1, 1))
    assert format_paths(search(write(tmp_path, written)).paths) == expected


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("app.log app.log.1 logs/out tmp/a celerybeat-schedule.db run.lock", ""),
        ("static/admin/js/admin/RelatedObjectLookups.js static/img/a.png", ""),
        ("uploads/a.log tmp/storage/a db/000003.log", "db/, tmp/, uploads/"),
    ],
)
def test_logs_and_temporary_files_are_not_reported(tmp_path: Path, written: str, expected: str) -> None:
    paths = search(write(write(tmp_path, ".env", "\n"), written)).paths
    assert format_paths(WrittenFiles(id="", paths=paths).missing_paths) == expected
    assert format_paths(each for each in paths if not each.is_scratch) == expected


def test_database_outranks_larger_files_and_its_hint_forces_nothing(tmp_path: Path) -> None:
    create_database(write(tmp_path / "used", "") / "tmp", 1)
    used = replace(RECORD.files, id="used", paths=search(tmp_path / "used").paths)
    paths = search(write(create_database(tmp_path / "empty", 0), "report.csv", "x" * 9999)).paths
    empty = replace(RECORD.files, id="empty", paths=paths)
    assert min(empty, used, key=rules.rank) == used
    assert str(suggest_restore([empty])) == "`swarmctl app files restore -a shop`"


def test_holes_of_sparse_file_are_neither_read_nor_copied(store: RetainedFileStore, tmp_path: Path) -> None:
    os.truncate(write(tmp_path / "t1", "a") / "a", 1 << 40)
    os.link(tmp_path / "t1/a", tmp_path / "link")
    keep(store, tmp_path / "t1")
    move(store, "t1", write(tmp_path / "volume", "a", "y"), "a")
    with (tmp_path / "volume/a").open("rb") as file:
        assert (file.read(2), file.seek(0, os.SEEK_END)) == (b"x\0", 1 << 40)


def test_inherited_database_replaces_shipped_one_and_counts_as_written(
    store: RetainedFileStore, tmp_path: Path
) -> None:
    keep(store, create_database(tmp_path / "t1", 1))
    assert rules.select_inherited(store.records.values(), "other", Links()) is None
    files = rules.select_inherited(store.records.values(), RECORD.lineage, Links())
    assert files is not None
    own = OwnFiles(directory=str(task := write(tmp_path / "t2", "a.db a.db-wal")), since=task.stat().st_mtime + 9)
    copy_to_task(store.locate("t1"), ["a.db-wal", "a.db"], own)
    assert (FileSearch(own).paths, os.listdir(task)) == (files.paths, ["a.db"])
    store.release(store.records["t1"], ["a.db"])
    assert rules.select_inherited(store.records.values(), RECORD.lineage, Links()) is None


def test_search_finds_new_file_with_old_time(tmp_path: Path) -> None:
    os.utime(write(tmp_path, "a.txt") / "a.txt", (1, 1))
    assert format_paths(FileSearch(OwnFiles(directory=str(tmp_path), since=2)).paths) == "a.txt"


def test_long_log_of_empty_database_counts_less_than_rows(tmp_path: Path) -> None:
    with closing(sqlite3.connect(create_database(tmp_path / "empty", 0) / "a.db")) as connection:
        connection.executescript("pragma synchronous=0; pragma journal_mode=wal;" + "pragma user_version=1;" * 50)
        (empty,), (used,) = search(tmp_path / "empty").paths, search(create_database(tmp_path / "used", 1)).paths
    assert empty.content_bytes < used.content_bytes


def test_container_export_covers_directory_of_new_files() -> None:
    files = OwnFiles(directory="", since=0, skipped=frozenset({"/etc"}), code_directories=frozenset({"/app"}))
    new = ("/app/uploads/ab", "/app/uploads/ab/logo", "/app/a.db-wal", "/app/.cache", "/etc/motd")
    changed = {"/app": False, "/app/uploads": False, **dict.fromkeys(new, True)}
    assert select_exports(files, changed, ()) == ["/app/a.db", "/app/a.db-wal", "/app/uploads"]


def test_links_are_never_followed(store: RetainedFileStore, tmp_path: Path) -> None:
    outside, task = write(tmp_path / "outside", "key"), write(tmp_path / "t1", "data/a")
    for link in (task / "link", task / "data/link", write(tmp_path / "volume", "") / "data"):
        link.symlink_to(outside)
    os.mkfifo(task / "data/pipe")
    keep(store, task)
    store.keep(store.records["t1"], str(task), ["link/key"])
    with pytest.raises(OSError, match="leaves its directory"):
        store.keep(store.records["t1"], str(task), ["../outside/key"])
    assert not [path for path, _, names in os.walk(tmp_path / "worker") if "key" in names]
    move(store, "t1", tmp_path / "volume", "data")
    assert (os.listdir(outside), (tmp_path / "volume/data/a").read_text()) == (["key"], "x")
    assert (tmp_path / "worker/retained-files").stat().st_mode & 0o077 == 0


def test_link_of_persistent_path_never_replaces_its_target(store: RetainedFileStore, tmp_path: Path) -> None:
    volume, task = write(tmp_path / "shop_persistent-files", "data/a.db", "rows"), write(tmp_path / "t1", "data/b")
    (task / "data/a.db").symlink_to(volume / "data/a.db")
    keep(store, task)
    move(store, "t1", volume, "data", is_preferred=True)
    assert (volume / "data/a.db").read_text() == "rows"


def test_empty_database_never_replaces_rows_unless_chosen(store: RetainedFileStore, tmp_path: Path) -> None:
    rows = ((volume := create_database(tmp_path / "volume", 1)) / "a.db").read_bytes()
    keep(store, create_database(tmp_path / "t1", 0))
    move(store, "t1", volume, "a.db")
    assert ((volume / "a.db").read_bytes(), store.records["t1"].files.superseded) == (rows, ("a.db",))
    move(store, "t1", write(volume, "a.db-wal"), "a.db", is_preferred=True)
    assert (volume / "a.db").read_bytes() != rows
    assert not (volume / "a.db-wal").exists()
    (replaced,) = store.records.keys() - {"t1"}
    move(store, replaced, volume, "a.db", is_preferred=True)
    assert ((volume / "a.db").read_bytes(), (volume / "a.db-wal").read_text()) == (rows, "x")


def test_uploads_are_merged_but_databases_are_not(store: RetainedFileStore, tmp_path: Path) -> None:
    volume = write(tmp_path / "volume", "data/new data/db/CURRENT data/db/MANIFEST-9")
    keep(store, write(tmp_path / "t1", "data/old data/db/CURRENT data/db/MANIFEST-1", "more"))
    move(store, "t1", volume, "data")
    assert {each.name for each in (volume / "data").rglob("*")} == {"new", "old", "db", "CURRENT", "MANIFEST-1"}
    assert list(volume.glob(".replaced/*/data/db/MANIFEST-9"))


def test_empty_databases_never_evict_one_with_rows(
    store: RetainedFileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "COPIES_MAX", 1)
    for index, rows in enumerate((0, 0, 1, 0, 0)):
        keep(store, create_database(tmp_path / f"t{index}", rows))
        store.enforce_limits(2, ())
    (reloaded := RetainedFileStore(tmp_path / "worker")).load()
    reloaded.enforce_limits(RETAINED_S, ())
    assert [each.parent.parent.name for each in tmp_path.glob("worker/*/*/files/a.db")] == ["t2"]
    reloaded.enforce_limits(RETAINED_S + 1, ())
    assert not os.listdir(tmp_path / "worker/retained-files")


def test_files_over_limit_stay_for_one_day_and_loss_is_reported(
    store: RetainedFileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep(store, write(tmp_path / "t1", "uploads/a"))
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=1))
    store.enforce_limits(2, ())
    store.enforce_limits(RETAINED_S, needed={"t1"})
    assert store.records["t1"].files.expires_at == 2 + EXCESS_RETAINED_S
    store.enforce_limits(2 + EXCESS_RETAINED_S, ())
    assert describe_losses([store.records["t1"].files]) == [
        f"the node didn't keep all of uploads/ of shop_web: {OVER_LIMIT}"
    ]


def test_files_never_reach_other_stack_or_less_privileged_service() -> None:
    receiver = replace(RECORD, owner=Owner(service_id="new"))
    assert may_receive(receiver, RECORD)
    assert not may_receive(receiver, replace(RECORD, files=replace(RECORD.files, stack="blog")))
    assert not may_receive(receiver, replace(RECORD, files=replace(RECORD.files, has_host_access=True)))
    assert not may_receive(receiver, replace(RECORD, owner=Owner(secrets=frozenset({"key"}))))


def test_moved_file_is_neither_setuid_nor_shared_with_application_cache(
    store: RetainedFileStore, tmp_path: Path
) -> None:
    task, volume = write(tmp_path / "t1", "data/shared data/setuid"), write(tmp_path / "volume", "")
    os.link(task / "data/shared", tmp_path / "cached")
    (task / "data/setuid").chmod(0o4755)
    keep(store, task)
    move(store, "t1", volume, "data")
    assert not (volume / "data/shared").samefile(tmp_path / "cached")
    assert (volume / "data/setuid").stat().st_mode & 0o7777 == 0o755
