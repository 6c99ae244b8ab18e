"""Tests that the current code can read data from released versions: a backup, and the state directory of the manager
that it came from.

Never regenerate ``tests/samples/VERSION``. A release with different formats adds its own directory.
"""

from __future__ import annotations

import tarfile
from collections import Counter
from functools import reduce
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord
from swarmbus.agent.taskd.records import exit_from_json, parse_json_object, spec_from_json
from swarmbus.dispatcher.core.control.apps import plan_imports, read_app
from swarmbus.dispatcher.shell.migration import plan_migration
from swarmbus.features.alerts.records import AlertFormat, decode_alert
from swarmbus.features.applications.git.follow.records import list_follows
from swarmbus.features.databases.core.archive_manifest import decode_manifest
from swarmbus.features.databases.core.stored import list_databases
from swarmbus.features.recovery.core.settings import find_settings, read_master_key
from swarmbus.features.recovery.kit_file import read_kit
from swarmbus.kit.model.apps.app import App, Maintenance
from swarmbus.kit.model.apps.stored import decode_app, get_app_name
from swarmbus.kit.model.extensions import BUILD_KIND
from swarmbus.kit.model.objects import Config, Meta, Network, Secret, Service
from swarmbus.kit.model.releases.build_records import BuildRecord
from swarmbus.kit.model.releases.records import decode_releases
from swarmbus.kit.model.security.sign_ins import decode_sign_ins
from swarmbus.kit.model.security.stored_logins import decode_auth, get_login_scope, get_secret_auth
from swarmbus.kit.model.stored_operations import OperationState, decode_operations
from swarmbus.kit.model.task_declarations import read_declaration
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, with_meta
from swarmbus.kit.state.transaction import Transaction
from swarmbus.migrations.steps import STEPS, DiskStep
from swarmbus.operations.cluster_backup.content import assemble_backup_content
from swarmbus.operations.cluster_backup.file import decrypt_backup
from swarmbus.raft.shell.inspection import RaftFileInspector
from swarmbus.supervisor.shell.known_managers import load_managers
from tests.support.paths import ROOT

SAMPLES = sorted((ROOT / "tests" / "samples").iterdir())
PASSPHRASE = "correct horse"
USER_OBJECT_TYPES = (Service, Secret, Config, Network)
CONTENTS = {
    "0.1.0": ({Service: 5, Secret: 1, Config: 1, Network: 1}, "127.0.0.1:28000", 7),
    "4d93f6c9": ({Service: 7, Secret: 1, Config: 1, Network: 3}, "127.0.0.1:28800", 0),
    "0da27877": ({Service: 10, Secret: 4, Config: 1, Network: 3}, "127.0.0.1:18400", 0),
    "daa51ddb": ({Service: 13, Secret: 5, Config: 2, Network: 3}, "127.0.0.1:8600", 0),
    "ff810a46": ({Service: 14, Secret: 5, Config: 2, Network: 3}, "127.0.0.1:28900", 0),
    "0.2.0": ({Service: 1, Secret: 1, Config: 1}, "127.0.0.1:28900", 0),
    "c3de6fb2": ({Service: 1}, "127.0.0.1:18004", 0),
    "0.4.0": ({Service: 2, Secret: 2, Config: 1}, "127.0.0.1:28940", 0),
    "34a673b1": ({Service: 14, Secret: 6, Config: 2, Network: 3}, "127.0.0.1:18400", 0),
    "b60dbb0e": ({Service: 14, Secret: 6, Config: 2, Network: 3}, "127.0.0.1:28100", 0),
    "0.5.0": ({Service: 7, Secret: 9, Config: 1, Network: 2}, "10.77.0.1:4242", 0),
}
"""The objects, the manager's address, and the number of native tasks in each sample."""


def extract_state_directory(sample: Path, tmp_path: Path) -> Path:
    with tarfile.open(sample / "state.tar.gz") as tar:
        tar.extraction_filter = lambda member, _: member  # Python on Debian 12 has no filter argument
        tar.extractall(tmp_path)
    (directory,) = tmp_path.iterdir()
    return directory


def migrate_store(inspection: RaftFileInspector) -> StoreState:
    """Return the store as a new leader leaves it."""
    store = inspection.replay_log(inspection.log.entries.last_index).state
    for number, ops in enumerate((*plan_migration(store), *plan_imports(store, is_final=True)), 1):
        result, _ = store.apply(Transaction(client="migration", sequence=number, at=1.0, ops=tuple(ops)))
        assert result.conflict is None
    assert not plan_migration(store)
    for task in (each.task for each in store.templates.values()):
        if kind := classify_system_task(task):
            assert read_declaration(task, {kind.KIND: type(kind)}) == kind
    return store


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample.name)
def test_released_state_directory_and_backup_load_with_same_objects(sample: Path, tmp_path: Path) -> None:
    directory = extract_state_directory(sample, tmp_path)
    objects, address, task_count = CONTENTS[sample.name]
    inspection = RaftFileInspector(directory)
    store = migrate_store(inspection)
    assert inspection.torn_bytes == 0
    content = assemble_backup_content(decrypt_backup((sample / "swarm.backup").read_bytes(), PASSPHRASE))
    saved = {x.id: with_meta(x, Meta()) for x in content.objects if isinstance(x, USER_OBJECT_TYPES) or get_app_name(x)}
    assert Counter(Config if get_app_name(x) else type(x) for x in saved.values()) == objects
    assert {key: with_meta(store.get(TABLE_OF[type(obj)], key), Meta()) for key, obj in saved.items()} == saved
    assert [manager.addr for manager in load_managers(directory / "state.json")] == [address]
    tasks = list((directory / "worker" / "tasks").glob("*/spec.json"))
    assert len(tasks) == len([spec_from_json(parse_json_object(task.read_text())) for task in tasks]) == task_count
    ends = [exit_from_json(parse_json_object(end.read_text())) for end in directory.glob("worker/tasks/*/exit.json")]
    assert bool(ends) == bool(task_count)
    for prepared in directory.glob("worker/process/*/prepared.json"):
        msgspec.json.decode(prepared.read_bytes(), type=PreparedTaskRecord)


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample.name)
def test_next_leader_finishes_migration_after_any_write_and_replaces_no_task(sample: Path, tmp_path: Path) -> None:
    inspection = RaftFileInspector(extract_state_directory(sample, tmp_path))
    store = inspection.replay_log(inspection.log.entries.last_index).state

    def list_current_tasks() -> list[str]:
        """Compare the templates exactly, because a 0.5.0 leader doesn't ignore the declaration."""
        return [
            task.id
            for service in store.services.values()
            for task in store.tasks_of_service(service.id).values()
            if (template := store.spec(service.id, task.spec_version)) and template.task == service.spec.task
        ]

    current, writes = list_current_tasks(), plan_migration(store)
    for number, ops in enumerate(writes, 1):
        store.apply(Transaction(client="migration", sequence=number, at=1.0, ops=tuple(ops)))
        assert sorted(x[0].id for x in plan_migration(store)) == sorted(x[0].id for x in writes[number:])
        assert list_current_tasks() == current


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample.name)
def test_disk_steps_accept_released_state_directory_and_change_it_only_once(sample: Path, tmp_path: Path) -> None:
    directory = extract_state_directory(sample, tmp_path)
    (directory / "worker").mkdir(exist_ok=True)  # The supervisor does this first.

    def migrate() -> dict[Path, tuple[int, bytes]]:
        for step in STEPS:
            if isinstance(step, DiskStep):
                step.upgrade(directory)
        return {x: (x.lstat().st_mode, x.read_bytes() if x.is_file() else b"") for x in directory.rglob("*")}

    assert migrate() == migrate()


@pytest.mark.parametrize(
    ("sample", "releases", "sign_ins", "registry", "username"),
    [("0.4.0", [1, 2], [(1, 1)], "registry.example", "ci"), ("34a673b1", [1, 1, 2, 2], [], "127.0.0.1:9", "ana")],
)
def test_released_state_has_readable_releases_sign_ins_and_registry_login(
    tmp_path: Path, *, sample: str, releases: list[int], sign_ins: list[tuple[int, int]], registry: str, username: str
) -> None:
    """These records are payloads, so the store would load even if their formats had changed."""
    inspection = RaftFileInspector(extract_state_directory(ROOT / "tests" / "samples" / sample, tmp_path))
    store = migrate_store(inspection)
    resources = list(store.resources.values())
    assert [record.release.number for record in decode_releases(resources)] == releases
    assert [(len(each.links), len(each.sessions)) for each in map(decode_sign_ins, resources) if each] == sign_ins
    (login,) = filter(get_login_scope, store.secrets.values())
    assert get_login_scope(login) == (registry, "")
    assert decode_auth(get_secret_auth(login))["username"] == username


def test_released_state_has_readable_application_database_and_recovery_records(tmp_path: Path) -> None:
    sample = ROOT / "tests/samples/0.5.0"
    inspection = RaftFileInspector(directory := extract_state_directory(sample, tmp_path))
    store = migrate_store(inspection)
    resources = list(store.resources.values())

    assert [record.release.number for record in decode_releases(resources)] == [1, 2, 3, 4, 5]
    assert [each.app for each in list_follows(store)] == ["shop"]
    (build,) = (each.spec.payload for each in resources if each.spec.kind == BUILD_KIND)
    assert "built the shop" in msgspec.msgpack.decode(build, type=BuildRecord).unpack_log()
    app = read_app(store, "shop")
    assert (app.environment["COLOR"], app.hosts, app.maintenance) == ("blue", ("shop.example.org",), Maintenance())
    assert not store.configs
    content = assemble_backup_content(decrypt_backup((sample / "swarm.backup").read_bytes(), PASSPHRASE))
    assert [decode_app(each) for each in content.objects if get_app_name(each)] == [app]
    plans = [record.unpack_plan() for record in decode_releases(resources) if record.release.is_partial]
    assert all(plan.is_partial for plan in plans)
    undone = reduce(App.apply, [plan.undo for plan in reversed(plans) if plan.undo], app)
    assert (undone.hosts, undone.maintenance, "COLOR" in undone.environment) == ((), None, False)

    (database,) = list_databases(store)
    assert (database.roles.keys(), database.settings) == ({"analyst"}, {"work_mem": "8MB"})
    (manifest,) = directory.glob("worker/volumes/*/archive.json")
    assert decode_manifest(manifest.read_bytes()).backups
    assert [each.operation.state for each in decode_operations(resources)] == [OperationState.SUCCEEDED] * 2

    assert (settings := find_settings(store))
    assert read_kit(sample / "recovery.kit").master_key == read_master_key(store, settings)
    assert [alert.format for each in resources if (alert := decode_alert(each.spec))] == [AlertFormat.HEARTBEAT]
