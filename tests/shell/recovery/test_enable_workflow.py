"""Runs ``backup enable`` against a leader's real handlers. A stub replaces the task that tests the destination."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.recovery.core.settings import find_settings, read_master_key
from swarmbus.features.recovery.handlers import register_handlers
from swarmbus.features.recovery.kit_file import read_kit, write_kit
from swarmbus.features.recovery.messages import GET_REPORT, ReportRequest
from swarmbus.features.recovery.records import MASTER_KEY_SECRET, Mode
from swarmbus.features.recovery.workflows import enable
from swarmbus.features.recovery.workflows.settings import write_settings
from swarmbus.features.recovery.workflows.state_store import DestinationUnreachable
from swarmbus.features.volume_backups.core.cluster_location import Predecessor
from swarmbus.features.volume_backups.policies import JobOverrides
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError
from swarmbus.kit.messages.session import ReportVolumes
from swarmbus.kit.model.objects import Object, Secret
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Annotations, ContainerSpec, SecretSpec, TaskSpec
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL, AppDirectoryReport
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.components.user_requests import Manager, build_account, build_state, list_objects
from tests.support.running import run_async
from tests.unit.recovery.test_enabled_backups import KIT, Cluster

ADMIN = User(name="ada", role=UserRole.ADMIN, public_key=b"a" * 32, ends_at=4e9)
CREDENTIAL = Secret(id="s3-id", spec=SecretSpec(annotations=Annotations(name="s3-id"), data=b"id"))
SECRETS = {"AWS_ACCESS_KEY_ID": "s3-id"}


@pytest.fixture(autouse=True)
def probe(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    monkeypatch.setattr(enable, "probe", stub := AsyncMock(return_value=()))
    monkeypatch.setattr(enable, "ensure_restic_image", AsyncMock(return_value=""))
    return stub


class Session(Context):
    def __init__(self, directory: Path, *objects: Object) -> None:
        super().__init__(Client(str(directory / "unused.sock")), CallbackReporter(None))
        self.kit, self.state = directory / "kit", build_state(build_account(ADMIN), CREDENTIAL, *objects)
        manager, connection = Manager(self.state), self.client._connection
        register_handlers(manager._requests)

        async def send(method: Any, request: Any, *_: object, **__: object) -> Any:
            return await manager.send(ADMIN, method, request)

        connection.call = connection.create = connection.order = send
        self.client.whoami = AsyncMock(return_value=ADMIN)
        self.client.version = AsyncMock(return_value=SimpleNamespace(at=2e9))
        self.client.services.list = AsyncMock(side_effect=lambda: tuple(self.state.services.values()))
        self.list_nodes = AsyncMock(return_value=tuple(self.state.nodes.values()))

    def enable(self, to: str | None = KIT.to) -> None:
        run_async(enable.enable_backups(self, to, SECRETS if to else {}, self.kit))


def test_failed_probe_leaves_nothing(tmp_path: Path, probe: AsyncMock) -> None:
    session, probe.side_effect = Session(tmp_path), FailedPrecondition("access denied")
    before = list_objects(session.state)
    with pytest.raises(FailedPrecondition, match="access denied"):
        session.enable()
    assert (list_objects(session.state), session.kit.exists()) == (before, False)


EXPORTED = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key"}


def test_exported_access_key_is_used_only_for_new_bucket(tmp_path: Path) -> None:
    session = Session(tmp_path)
    for environment in (EXPORTED | {"AWS_ACCESS_KEY_ID": "\ufeffid\r"}, dict.fromkeys(EXPORTED, "unrelated")):
        run_async(enable.enable_backups(session, "s3://host/bucket", {}, session.kit, environment))
        names = find_settings(session.state).secrets
        stored = {variable: session.state.find_secret_by_name(name).spec.data for variable, name in names.items()}
        assert read_kit(session.kit).credentials == {name: data.decode() for name, data in stored.items()} == EXPORTED


def test_exported_access_key_never_replaces_working_one(tmp_path: Path, probe: AsyncMock) -> None:
    session = Session(tmp_path)
    run_async(enable.enable_backups(session, "s3://host/bucket", {}, session.kit, EXPORTED))
    before, probe.side_effect = list_objects(session.state), FailedPrecondition("access denied")
    other = dict.fromkeys(EXPORTED, "other")
    with pytest.raises(FailedPrecondition, match="access denied"):
        run_async(enable.enable_backups(session, "s3://host/new", dict.fromkeys(EXPORTED, ""), session.kit, other))
    assert list_objects(session.state) == before


def test_sftp_server_gets_no_exported_access_key(tmp_path: Path) -> None:
    session = Session(tmp_path)
    run_async(enable.enable_backups(session, "sftp://me@host/backups", {}, session.kit, EXPORTED))
    assert not read_kit(session.kit).credentials


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({}, "access denied"), ({"AWS_SESSION_TOKEN": "a"}, "expires"), ({"AWS_ACCESS_KEY_ID": ""}, "is not set")],
)
def test_unusable_exported_access_key_is_not_stored(tmp_path: Path, probe: AsyncMock, changes, reason: str) -> None:
    session, probe.side_effect = Session(tmp_path), FailedPrecondition("access denied")
    before = list_objects(session.state)
    with pytest.raises((FailedPrecondition, InvalidArgument), match=reason):
        run_async(enable.enable_backups(session, "s3://host/bucket", {}, session.kit, EXPORTED | changes))
    assert list_objects(session.state) == before


def test_failed_probe_retains_keys_of_disabled_backups(tmp_path: Path, probe: AsyncMock) -> None:
    session = Session(tmp_path)
    session.enable()
    run_async(enable.disable_backups(session))
    before, probe.side_effect = (
        (list_objects(session.state), read_kit(session.kit)),
        FailedPrecondition("access denied"),
    )
    with pytest.raises(FailedPrecondition, match="access denied"):
        session.enable("s3://host/new")
    with pytest.raises(InvalidArgument, match="must not refer to a key"):
        run_async(enable.enable_backups(session, None, {"KEY": MASTER_KEY_SECRET}, session.kit))
    assert (list_objects(session.state), read_kit(session.kit)) == before


@pytest.mark.parametrize("mode", [Mode.ENABLED, Mode.RESTORED])
def test_restored_cluster_writes_to_own_location_and_retains_earlier_history(tmp_path: Path, mode: Mode) -> None:
    session, older = Session(tmp_path), Predecessor(cluster_id="older", until=5.0)
    session.enable()
    expected = replace(
        find_settings(session.state), unrestored={"volume a": "older"}, job_overrides={"a.node": JobOverrides(keep=())}
    )
    restored = replace(expected, mode=mode, cluster_id="old", predecessors=(older,), enabled_at=1.0)
    run_async(write_settings(session, restored))
    session.enable(None)
    assert replace(find_settings(session.state), retries=expected.retries) == replace(
        expected, predecessors=(Predecessor(cluster_id="old", until=2e9), older)
    )


def test_key_does_not_become_version_of_secret_that_user_created(tmp_path: Path) -> None:
    own = Secret(id="own", spec=SecretSpec(annotations=Annotations(name=MASTER_KEY_SECRET), data=b"x"))
    session = Session(tmp_path, own)
    session.enable()
    assert [each.number for each in session.state.secrets.values() if each.name == MASTER_KEY_SECRET] == [1]
    assert own.id not in session.state.secrets


def test_kit_of_lost_cluster_is_rejected(tmp_path: Path, probe: AsyncMock) -> None:
    session, probe.return_value = Session(tmp_path), ("lost",)
    write_kit(session.kit, KIT)
    for to, message in ((KIT.to, "another cluster"), ("s3://host/other", "other backups")):
        with pytest.raises(SwarmError, match=message):
            session.enable(to)
    assert (read_kit(session.kit), list(session.state.secrets)) == (KIT, ["s3-id"])


def test_lost_kit_and_lost_key_restore_each_other(tmp_path: Path) -> None:
    session = Session(tmp_path)
    session.enable()
    first = read_kit(session.kit)
    session.kit.unlink()
    session.enable(None)
    assert (read_kit(session.kit), first.credentials) == (first, KIT.credentials)
    with pytest.raises(SwarmError, match="the recovery kit would not open"):
        run_async(session.client.secrets.remove(MASTER_KEY_SECRET))
    with pytest.raises(SwarmError, match="the recovery kit would not open"):
        run_async(session.client.secrets.rotate(MASTER_KEY_SECRET, b"other"))
    run_async(enable.disable_backups(session))
    run_async(session.client.secrets.remove(MASTER_KEY_SECRET))
    session.enable("s3://host/new")
    settings = find_settings(session.state)
    assert (settings.mode, settings.kit_digest) == (Mode.ENABLED, read_kit(session.kit).digest)
    assert read_master_key(session.state, settings) == first.master_key


def test_rehearsal_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(FailedPrecondition, match="rehearsal"):
        Session(tmp_path, *list_objects(Cluster(Mode.REHEARSAL).state)).enable()


@pytest.mark.parametrize("error", ["", "connection refused"])
def test_enable_restarts_uploader_only_after_failure(
    tmp_path: Path, probe: AsyncMock, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster()
    cluster.record_upload(error=error)
    monkeypatch.setattr("tests.support.components.user_requests.CLUSTER", cluster.state.cluster)
    monkeypatch.setattr(enable, "_run_jobs", AsyncMock())
    monkeypatch.setattr(enable, "fetch_report", AsyncMock(return_value=cluster.report))
    session, probe.return_value = Session(tmp_path, *list_objects(cluster.state)), ("cluster",)
    session.enable(None)
    before = find_settings(session.state)
    session.enable(None)
    assert (find_settings(session.state) != before) == bool(error)


def test_unreachable_destination_has_hint(tmp_path: Path, probe: AsyncMock) -> None:
    probe.side_effect = DestinationUnreachable("connection refused")
    with pytest.raises(DestinationUnreachable, match="server is running"):
        Session(tmp_path).enable()


def test_report_names_files_that_are_outside_volumes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, name = Cluster(), "shop_persistent-files"
    container = ContainerSpec(image="v1", labels={DIRECTORY_LABEL: name})
    cluster.create_service(name="shop_web", task=TaskSpec(driver="fake", container=container))
    directory = AppDirectoryReport(name=name, unsaved_paths=("/srv/a.db",), kept_path="/kept")
    context = Manager(cluster.state)._requests.leader.build_issue_context()
    context = dataclasses.replace(
        context, volume_reports={"n1": ReportVolumes(session_id="s", app_directories=(directory,))}
    )
    manager = Manager(build_state(build_account(ADMIN)))
    register_handlers(manager._requests)
    monkeypatch.setattr(manager._requests.leader, "build_issue_context", lambda: context)
    (gap,) = run_async(manager.send(ADMIN, GET_REPORT, ReportRequest())).gaps
    assert gap.name == "shop_web"
    assert "/srv/a.db" in gap.problem
    assert "to keep it" in gap.remedy
