"""Tests ``PERSISTENT_PATHS``: its syntax, its effect on specs and rollbacks, and its scripts with a real shell."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.core.one_off_spec import build_one_off_command
from swarmbus.features.applications.detection.procfile import extract_shell_line, parse_procfile_command
from swarmbus.features.applications.workflows.data.persistent_paths import parse_persistent_paths, with_persistent_paths
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.rollback_data import describe_rollback_data, keep_current_data
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Mount, ServiceSpec, TaskSpec, UpdateConfig
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, UpdateOrder
from swarmbus.kit.model.workloads import persistent_paths as model
from swarmbus.kit.model.workloads.written_files import WrittenPath, find_entry, suggest_volume

INSERT = (
    "import glob, sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('pragma journal_mode=wal');"
    "c.execute('create table if not exists t(x)'); c.execute('insert into t values (1)'); c.commit();"
    "print(c.execute('select count(*) from t').fetchone()[0], glob.glob(sys.argv[1] + '-*'))"
)


def build_spec(*entries: str, line: str = "serve", driver: str = "process", mount: str = "") -> ServiceSpec:
    mounts = (Mount(type=MountType.VOLUME, source="shop_own", target=mount),) if mount else ()
    spec = ServiceSpec(
        annotations=Annotations(name="shop_web", labels={STACK_LABEL: "shop"}),
        task=TaskSpec(driver=driver, container=ContainerSpec(command=parse_procfile_command(line), mounts=mounts)),
        update=UpdateConfig(order=UpdateOrder.START_FIRST),
    )
    return with_persistent_paths("shop", spec, parse_persistent_paths(entries))


def run_task(directory: Path, entries: tuple[str, ...], *command: str) -> subprocess.CompletedProcess[str]:
    directory.mkdir(exist_ok=True)
    (volume := directory.parent / "volume").mkdir(exist_ok=True)
    env = {**os.environ, "SWARMBUS_APP_DIR": str(directory), model.LINKED_VOLUME_VARIABLE: str(volume)}
    argv = model.prefix_links(model.Links(entries=entries), command)
    return subprocess.run(argv, cwd=directory, env=env, capture_output=True, text=True, check=False)


def create_database(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript("create table t(x); insert into t values (1);")


def test_entries_are_normalized_and_merged() -> None:
    texts = [" ./db.sqlite3", "", "data/a.db", "data/", "v1.2/", "file:store", "/var/data/", "/var/data/x"]
    assert parse_persistent_paths(texts) == ("/var/data", "data", "db.sqlite3", "file:store", "v1.2/")


@pytest.mark.parametrize(
    "text",
    ["..", "a/../b", ".", "/", "//etc", "/etc/x", "/var", "/usr", "/app/a.db", "{{.Task.ID}}", "a\nb", "a" * 300],
)
def test_unsafe_entry_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_persistent_paths([text])


def test_spec_gets_pinned_volumes_and_stops_first() -> None:
    spec = build_spec("db.sqlite3", "/var/data")
    assert [each.target for each in spec.task.container.mounts] == ["/persistent-files", "/var/data"]
    assert spec.update.order is UpdateOrder.STOP_FIRST
    assert model.list_persistent_paths(spec) == ("db.sqlite3", "/var/data")
    assert extract_shell_line(spec.task.container.command) == "serve"
    assert model.split_links(build_one_off_command(spec, ["ls"])) == (model.get_links(spec.task), ("ls",))


def test_container_rejects_relative_path() -> None:
    with pytest.raises(InvalidArgument, match="only absolute directories"):
        build_spec("db.sqlite3", driver="docker")


def test_volume_is_never_nested_in_another() -> None:
    assert len(build_spec("/data/files", mount="/data").task.container.mounts) == 1
    with pytest.raises(InvalidArgument, match="contains a mount point"):
        build_spec("/data", mount="/data/files")


@pytest.mark.parametrize("earlier", [(), ("uploads",)])
def test_rollback_keeps_persistent_paths(earlier: tuple[str, ...]) -> None:
    current, wanted = build_spec("db.sqlite3", "uploads"), build_spec(*earlier, line="old")
    restored = keep_current_data(wanted, current)
    assert restored.task == build_spec("db.sqlite3", "uploads", line="old").task
    assert "will stop using" in describe_rollback_data(current, wanted, wanted, "")


def test_remedy_keeps_existing_entries_and_is_relative_to_workspace_member() -> None:
    spec = build_spec("uploads", line="cd apps/api\nserve")
    assert suggest_volume(spec, [WrittenPath(path="apps/api/my db")]).text == (
        "run `swarmctl env set shop 'PERSISTENT_PATHS=uploads,file:my db' && swarmctl deploy`"
    )


def test_remedy_never_hides_code_of_container() -> None:
    spec = build_spec(driver="docker")
    assert "PERSISTENT_PATHS=/app/data &&" in suggest_volume(spec, [WrittenPath(path="/app/data", is_file=False)]).text
    assert suggest_volume(spec, [WrittenPath(path="/app/a.db")]).text.startswith("configure the application")
    assert not find_entry(replace(spec.task, driver="process"), WrittenPath(path="a,b.db"))


def test_database_is_created_through_dangling_link_with_journal_on_volume(tmp_path: Path) -> None:
    for count, task in enumerate(("one", "two"), 1):
        done = run_task(tmp_path / task, ("var/a.db", "uploads"), sys.executable, "-c", INSERT, "var/a.db")
        assert done.stdout == f"{count} []\n", done.stderr
    assert (tmp_path / "volume/uploads").is_dir()


def test_upload_seeds_volume_only_once(tmp_path: Path) -> None:
    for count, task in enumerate(("one", "two"), 2):
        create_database(tmp_path / task / "a.db")
        create_database(tmp_path / task / "data" / f"{task}.db")
        assert run_task(tmp_path / task, ("a.db", "data"), sys.executable, "-c", INSERT, "a.db").stdout[0] == str(count)
    assert sorted(each.name for each in (tmp_path / "volume").rglob("*")) == ["a.db", "data", "one.db"]


def test_command_does_not_start_when_link_fails(tmp_path: Path) -> None:
    (tmp_path / "task").mkdir()
    (tmp_path / "task/file").touch()
    done = run_task(tmp_path / "task", ("file/a.db", "b.db"), "echo", "started")
    assert done.returncode != 0
    assert not done.stdout
