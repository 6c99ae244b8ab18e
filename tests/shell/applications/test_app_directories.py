"""Tests the rules for an application's files, and an agent that keeps them for real processes."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from swarmbus.agent.core import app_files, app_tasks
from swarmbus.agent.core.app_files import PathRules
from swarmbus.agent.shell.app_directories import transfers
from swarmbus.agent.shell.app_directories.directory import AppDirectory, is_without_data
from swarmbus.agent.shell.app_directories.retained import RetainedFileStore
from swarmbus.features.applications.core.declared_paths import parse_paths
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.storage.app_directories import AppRole, describe_conflicts
from tests.property.test_app_directory import RULES, Node, read_tree, write_file

MANUAL = Path(__file__).parents[3] / "docs/reference/application-files.md"


def test_manual_lists_exactly_the_disposable_paths() -> None:
    table = MANUAL.read_text().partition("| Kind | Paths |")[2].partition("\n\n")[0]
    assert sorted(re.findall("`(.*?)`", table)) == sorted(each.removeprefix("**/") for each in app_files.DISPOSABLE)


@pytest.mark.parametrize(
    ("name", "is_disposable"),
    [
        ("app.log.1", True),
        ("api/app.log", True),
        ("a/b/__pycache__/c.pyc", True),
        ("static/a/b.css", True),
        ("deep/down/a.lock", True),
        ("uploads/report.log", False),
        ("db/000003.log", False),
        ("tmp/db.sqlite3", False),
        ("audit.log", False),
        ("static/kept", False),
        ("statics", False),
    ],
)
def test_only_listed_and_declared_paths_are_disposable(name: str, is_disposable: bool) -> None:
    rules = PathRules(["static/", "**/*.lock"], ["audit.log", "file:static/kept"], member="api")
    assert rules.is_disposable(name) is is_disposable


@pytest.mark.parametrize(
    "text", ["..", "a/../b", ".", "/", "//etc", "/etc/x", "/var", "{{.Task.ID}}", "a\nb", "a" * 300]
)
def test_unsafe_persistent_path_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_paths("PERSISTENT_PATHS", [text])


@pytest.mark.parametrize("name", ["settings", "a,b {c}.json", "it's"])
def test_each_remedy_for_conflict_matches_its_file(name: str) -> None:
    _, *hints = describe_conflicts("shop", ["PERSISTENT_PATHS=old"], [name])
    kept, replaced = (re.search("PATHS=([^`]*?)'?`", each)[1].split(",") for each in hints)
    assert "old" in parse_paths("PERSISTENT_PATHS", kept)
    assert PathRules((), kept).is_kept(name)
    assert PathRules(parse_paths("DISPOSABLE_PATHS", replaced)).is_disposable(name)


def test_links_are_never_followed(tmp_path: Path) -> None:
    node, outside = Node(tmp_path), tmp_path / "outside"
    write_file(outside, "logo", "old")
    node.switch({"media/logo": "old"})
    (node.top / "media").rename(node.top / "moved")
    (node.top / "media").symlink_to(outside)
    assert node.has_conflicts({"media/logo": "new"})
    node.switch({})
    write_file((other := node.upload({})).path / "app", "media/photo", "mine")
    transfers.merge_checkout(other, node.directory.main, RULES)
    assert read_tree(outside) == {"logo": "old"}


@pytest.mark.parametrize("collides", [False, True])
def test_files_of_another_version_are_merged_only_as_whole(tmp_path: Path, collides: bool) -> None:
    node = Node(tmp_path)
    write_file(node.top, "db" if collides else "photo", "first")
    other = node.upload({"code": "2"})
    for name in ("db", "db-wal"):
        write_file(other.path / "app", name, "second")
    for _ in range(2):
        transfers.merge_checkout(other, node.directory.main, RULES)
    found = {re.sub(r"/copy-\w+/app", "", path): text for path, text in read_tree(node.top).items()}
    kept = ".swarmbus-kept/" * collides
    assert found == {"db" if collides else "photo": "first", f"{kept}db": "second", f"{kept}db-wal": "second"}


def test_volume_and_retained_files_of_previous_release_join_directory(tmp_path: Path) -> None:
    volume, retained = tmp_path / "volumes/shop_persistent-files", tmp_path / "retained-files/t1"
    write_file(volume, "media/logo", "changed")
    write_file(retained, "files/media/photo", "kept")
    record = {"files": {"id": "t1", "stack": "shop", "service_name": "shop_web", "retained_at": 1, "expires_at": 2}}
    write_file(retained, "record.json", json.dumps(record))
    (directory := AppDirectory(volume)).load()
    directory.create()
    assert not is_without_data(volume)
    write_file((files := directory.create_temporary()) / "app", "media/logo", "shipped")
    directory.set_main(main := directory.add_checkout(files, "1"))
    (store := RetainedFileStore(tmp_path)).load()
    transfers.merge_incoming(directory, "")
    transfers.merge_retained(store.locate(*store.records), "t1", main, (), is_container=False)
    assert read_tree(main.path / "app") == {"media/logo": "changed", "media/photo": "kept"}


def test_directory_without_readable_index_has_only_data(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.switch({"code": "1"})
    (node.top.parent / "swarmbus-index.json").write_text("{")
    (directory := AppDirectory(node.directory.path)).load()
    assert list(directory.main.iter_written(RULES)) == ["app/code"]


def build_user(name: str, version: str, at: float, **fields: object) -> app_tasks.DirectoryUser:
    fields = {"role": AppRole.SERVICE, "is_wanted": True, "is_running": True, **fields}
    return app_tasks.DirectoryUser(id=name + version, service_id=name, slot=1, version=version, created_at=at, **fields)


def test_release_job_waits_for_workers_and_then_servers_but_not_for_one_off_tasks() -> None:
    web, worker = build_user("web", "1", 1, has_ports=True), build_user("worker", "1", 1)
    one_off = build_user("run", "1", 2, role=AppRole.TRANSIENT)
    job = build_user("release", "2", 3, role=AppRole.JOB, is_running=False, is_waiting=True)
    assert app_tasks.list_misplaced_tasks([web, worker, one_off, job], 100) == [worker.id]
    assert app_tasks.list_misplaced_tasks([web, one_off, job], 100) == [web.id]
    assert not app_tasks.describe_wait(job, [one_off, job], 100)
    assert app_tasks.describe_wait(job, [web, job], 100).startswith("waiting for the application's other processes")
    restarted = build_user("web", "1", 4, is_running=False)
    assert "another version" in app_tasks.describe_wait(restarted, [restarted, job], 100)
