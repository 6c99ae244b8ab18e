"""Tests rotations and reloads against an in-memory cluster, whose server only records its passwords."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.services import create_service
from swarmbus.features.databases.core import attaching
from swarmbus.features.databases.core.rotation import get_password_id
from swarmbus.features.databases.programs.server.configuration import TaskConfiguration, lock_configuration
from swarmbus.features.databases.records import Access, Configuration, Role
from swarmbus.features.databases.task_contract import ConfigurationChange, ImportedTable, ImportResult
from swarmbus.features.databases.workflows import lifecycle, rotation, transfer
from swarmbus.features.databases.workflows.changes import CHANGE, Change
from swarmbus.features.databases.workflows.configuration import reconfigure, send_configuration
from swarmbus.features.databases.workflows.rotation import ROTATION, RotationArguments
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import CreateServiceRequest
from swarmbus.kit.model.attachments import Attachment
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Annotations, ContainerSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import Journal
from tests.shell.databases import test_database_conversions as conversions
from tests.support.components.stored_operations import run_with_crash

DATABASE = conversions.SINGLE


@pytest.fixture(autouse=True)
def _poll_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotation, "_POLL_S", 0.01)


class Cluster(conversions.Cluster):
    rejects_new_password = False

    def __init__(self, *env: str, **templates: str) -> None:
        super().__init__(1)
        self.store(DATABASE)
        self.applied = TaskConfiguration(Configuration(), "x", "")
        task = TaskSpec(driver="process", container=ContainerSpec(command=("web",), env=env))
        link = Attachment(noun="database", name="prod", prefix="DATABASE", templates=templates)
        web = ServiceSpec(annotations=Annotations(name="web"), task=task)
        web = attaching.set_attachments(web, [link], attaching.Catalog({"prod": DATABASE}, {}, {}), None)
        self.write(*create_service(self.state, CreateServiceRequest(spec=web), ServiceId("web"), self.now).ops)
        self.settle()

    def list_client_passwords(self) -> set[str]:
        tasks = (x for x in self.state.tasks_of_service("web").values() if x.status.state is TaskState.RUNNING)
        ids = (get_password_id(self.state.spec("web", each.spec_version), "prod") for each in tasks)
        return {self.state.secrets[each].spec.data.decode() for each in ids}

    def _next_task_state(self, task: Task) -> TaskState | None:
        is_new = get_password_id(self.state.spec(task.service_id, task.spec_version), "prod") != "prod-password"
        if self.rejects_new_password and is_new and TaskState.ASSIGNED <= task.status.state < TaskState.READY:
            return TaskState.REJECTED
        return super()._next_task_state(task)

    async def _run_program(self, _task: str, argv: tuple[str, ...], data: bytes = b"") -> tuple[int, bytes, bytes]:
        if b"Mars" in data:
            return 78, b"", b"error: unknown time zone"
        if argv[-1] == "configure":
            self.applied = self.applied.with_change(msgspec.json.decode(data, type=ConfigurationChange))
            assert self.list_client_passwords() <= {self.applied.password, self.applied.next_password}
        return 0, self.applied.password.encode(), b""

    def operate(self, workflow):
        async def run(context: Context):
            context.client.exec.run = self._run_program
            work = asyncio.ensure_future(workflow(context))
            while not (await asyncio.wait((work,), timeout=0.01))[0]:
                self.settle()
                self.advance_time(10)
                assert self.list_client_passwords() <= {self.applied.password, self.applied.next_password}
            self.settle()
            self.advance_time(30)
            return work.result()

        return self.run(run)

    def rotate(self, at_write: int = 0, *, cancels: bool = False):
        arguments = RotationArguments(name="prod")
        return self.operate(
            lambda context: run_with_crash(context, ROTATION, arguments, at_write=at_write, cancels=cancels)
        )


@pytest.mark.parametrize("cancels", [False, True])
def test_rotation_leaves_one_password_and_same_server_after_crash_at_any_write(cancels: bool) -> None:
    for at_write in count(1):
        cluster = Cluster()
        server = cluster.list_running()[1].id
        outcome = cluster.rotate(at_write, cancels=cancels)
        assert cluster.list_client_passwords() == {cluster.applied.password}
        assert (cluster.applied.next_password, cluster.database.next_password_hash) == ("", "")
        assert cluster.list_running()[1].id == server
        assert (cancels and outcome.has_crashed) or (outcome.error is None and cluster.applied.password != "x")
        if not outcome.has_crashed:
            break
    assert at_write > 5


def test_secret_rotation_still_restarts_server_after_password_rotation() -> None:
    cluster = Cluster()
    cluster.rotate()
    server = cluster.list_running()[1].id
    current = get_password_id(cluster.server.spec, "prod")
    cluster.operate(lambda context: context.client.secrets.rotate(current, b"chosen"))
    assert cluster.list_running()[1].id != server


def test_old_password_remains_when_service_fails_with_new_one() -> None:
    cluster = Cluster()
    cluster.rejects_new_password, server = True, cluster.list_running()[1].id
    assert "did not keep the new password" in str(cluster.rotate().error)
    assert (cluster.applied, cluster.list_client_passwords()) == ((Configuration(), "x", ""), {"x"})
    assert cluster.list_running()[1].id == server


def test_rotation_is_rejected_when_service_has_fixed_user_name() -> None:
    cluster = Cluster(DB_PASSWORD="{password}")
    assert "changing user name" in str(cluster.rotate().error)
    assert cluster.list_client_passwords() == {"x"}


@pytest.mark.parametrize("variable", ['DB_PASSWORD={{secret "prod-password"}}', "DB_FILE=/run/secrets/prod-password"])
def test_rotation_needs_user_template_when_service_reads_secret_itself(variable: str) -> None:
    assert "changing user name" in str(Cluster(variable).rotate().error)
    assert Cluster(variable, DB_USER="{user}").rotate().error is None


@pytest.mark.parametrize(
    "change",
    [{"locale": "sv"}, {"instance": replace(DATABASE.instance, data_volume="other"), "next_password_hash": ""}],
)
def test_server_is_not_configured_for_other_data_or_locale(change: dict) -> None:
    async def switch(context: Context) -> None:
        async with reconfigure(context, old, replace(old, **change)):
            assert cluster.applied.configuration == Configuration()

    cluster, old = Cluster(), replace(DATABASE, next_password_hash="0a", settings={"timezone": "CET"})
    cluster.operate(switch)


@pytest.mark.parametrize(("locale", "stored"), [("en-US-u-ka-shifted", "en-US-u-ka-shifted"), ("{{x}}", "")])
def test_import_stores_valid_locale(monkeypatch: pytest.MonkeyPatch, locale: str, stored: str) -> None:
    async def read_dump():
        yield b"dump"

    async def run(context: Context) -> None:
        await transfer.import_database(context, "prod", read_dump())

    result = ImportResult(tables=(ImportedTable(name="t", rows=1),), locale=locale)
    monkeypatch.setattr(transfer, "_run_importer", AsyncMock(return_value=result))
    cluster = Cluster()
    server = cluster.list_running()[1].id
    cluster.operate(run)
    assert (cluster.database.locale, cluster.list_running()[1].id) == (stored, server)


@pytest.mark.parametrize(
    "error",
    [
        b"error: the first argument must be one of serve, archive, sql",
        b"error: an earlier version of swarmbus started prod: run `swarmctl service restart prod`",
    ],
    ids=["0.4.0", "0.5.0"],
)
def test_server_without_configuration_program_has_restart_as_remedy(error: bytes) -> None:
    async def configure(context: Context) -> None:
        context.client.exec.run = AsyncMock(return_value=(78, b"", error))
        await send_configuration(context, DATABASE)

    with pytest.raises(FailedPrecondition, match="`swarmctl service update --force prod`"):
        Cluster().run(configure)


def test_current_program_in_server_without_configuration_files_has_restart_as_remedy(tmp_path: Path) -> None:
    task = Mock(run_directory=tmp_path)
    task.settings.name = "prod"
    with pytest.raises(FailedPrecondition, match="`swarmctl service update --force prod`"), lock_configuration(task):
        pytest.fail("the server would ignore the change")


def test_setting_is_stored_only_when_server_accepts_it() -> None:
    def apply(zone: str) -> None:
        cluster.operate(
            lambda context: lifecycle.apply_database(context, replace(DATABASE, settings={"timezone": zone}))
        )

    cluster = Cluster()
    server = cluster.list_running()[1].id
    apply("CET")
    with pytest.raises(FailedPrecondition, match="unknown time zone"):
        apply("Mars")
    assert cluster.database.settings == cluster.applied.configuration.settings == {"timezone": "CET"}
    assert cluster.list_running()[1].id == server


@pytest.mark.parametrize("kind", [ROTATION, CHANGE], ids=["rotation", "update"])
def test_undo_restores_configuration_when_change_was_applied_but_not_stored(kind) -> None:
    cluster, journal = Cluster(), Journal()
    stored = replace(DATABASE, roles={"analyst": Role(access=Access.READ, salt="1")})
    cluster.store(stored)
    arguments = RotationArguments(name="prod", role="analyst")
    if kind is CHANGE:
        arguments, journal.checkpoint = Change(database=DATABASE, base=stored), stored
    cluster.operate(lambda context: kind.undo(context, arguments, journal))
    assert cluster.applied.configuration.roles == stored.roles
