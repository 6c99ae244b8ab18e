"""Tests that commands neither lose an application's data and keys, nor trust what an operator could have written."""

from __future__ import annotations

import asyncio
import os
import subprocess
import tarfile
from pathlib import Path
from typing import IO, Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.cli.swarmctl import main
from swarmbus.client.connection import IN_NAME_OF_VARIABLE
from swarmbus.features.applications import task_data
from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.core.setup.model import SetupItem, SetupPlan
from swarmbus.features.applications.workflows.data import carried_data, saved_databases, unsaved_databases
from swarmbus.features.applications.workflows.source import app_setup
from swarmbus.features.releases.records import PlanAction
from swarmbus.features.releases.workflows.planning.plan import ServiceStep
from swarmbus.features.releases.workflows.planning.providers import StackState
from swarmbus.features.releases.workflows.rollback import rollback
from swarmbus.features.releases.workflows.stack.options import DeployOptions
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.security.users import UserRole
from swarmbus.operations.confinement import with_confinement
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables, fetch_variables
from tests.shell.applications.test_app_variables import server, store, with_client  # noqa: F401
from tests.shell.applications.test_manifest_deployments import Output, load
from tests.support.fakes.control_server import ControlServer

STACK = 'services:\n  web: {image: "web:1", deploy: {labels: {swarmbus.program: here}}}\n'
WITH_VOLUME = STACK.replace("deploy:", 'volumes: ["data:/data"], deploy:') + "volumes: {data: {}}\n"
KEY, OPERATOR = "ab" * 32, "operator ci could have changed it"
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def directory(server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    """Select the test's own server before any other fixture runs a command."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Deploy the application, and return the database of the running task."""
    assert deploy() == 0
    (path := tmp_path / "data/a.db").parent.mkdir()
    path.write_text("rows")
    task = Mock(id="t1")

    async def search(_: object, services: Any) -> list[unsaved_databases.UnsavedDatabase]:
        return [unsaved_databases.UnsavedDatabase(each, str(path), task) for each in services]

    async def download(_: object, __: str, argv: tuple[str, ...], archive: IO[bytes]) -> None:
        archive.write(subprocess.check_output(argv))  # noqa: ASYNC221

    def plan_rollback(_: object, __: str, existing: Any, *___: object) -> tuple[ServiceStep, ...]:
        (web,) = existing
        spec = replace(web.spec, task=replace(web.spec.task, container=replace(web.spec.task.container, image="web:0")))
        return (ServiceStep(verb=PlanAction.UPDATE, name=web.name, spec=spec, service_id=web.id, old=web.spec),)

    monkeypatch.setattr(rollback, "_plan_image_rollback", plan_rollback)
    for module in (task_data, unsaved_databases):
        monkeypatch.setattr(module, "search_services", search)
    monkeypatch.setattr(carried_data, "_download", download)
    monkeypatch.setattr(saved_databases, "list_running_tasks", AsyncMock(return_value=[task]))
    return path


def deploy(text: str = STACK, *flags: str) -> int:
    Path("stack.yaml").write_text(text)
    return main(["deploy", "--name", "shop", "--detach", *flags])


def read_variables() -> Any:
    return with_client(lambda client: fetch_variables(client, "shop"))


def list_archives() -> list[Path]:
    return list(Path("state").glob("swarmbus/saved-databases/*"))


REPLACEMENTS = {
    "deploy": lambda: deploy(STACK.replace("web:1", "web:2")),
    "env set": lambda: main(["env", "set", "--detach", "shop", "A=1"]),
    "rollback": lambda: main(["stack", "rollback", "--detach", "--to=1", "shop"]),
}


@pytest.mark.parametrize("command", REPLACEMENTS)
def test_database_is_saved_before_its_task_is_replaced(database: Path, command: str, capsys: Capture) -> None:
    assert REPLACEMENTS[command]() == 0
    (saved,) = list_archives()
    assert str(saved) in capsys.readouterr().err
    assert saved.stat().st_mode & 0o777 == 0o600
    with tarfile.open(saved) as archive:
        assert archive.getmember(f"./{database.name}").size == len("rows")


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("command", REPLACEMENTS)
def test_failed_copy_stops_command_until_user_discards_data(
    server: ControlServer,  # noqa: F811
    command: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(carried_data, "_download", AsyncMock(side_effect=FailedPrecondition("no sh")))
    before = server.state.find_service_by_name("shop_web").spec
    assert REPLACEMENTS[command]() == 1
    assert (server.state.find_service_by_name("shop_web").spec, list_archives()) == (before, [])
    assert main(["env", "set", "--detach", "shop", "DISABLE_DATABASE_COPY=1"]) == 0
    assert REPLACEMENTS[command]() == 0


@pytest.mark.usefixtures("database")
def test_dashboard_writes_no_copy_on_its_node(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv(IN_NAME_OF_VARIABLE, "")
    assert REPLACEMENTS["deploy"]() == 1
    assert "run it with swarmctl" in capsys.readouterr().err
    assert deploy(STACK.replace("web:1", "web:2"), "--drop-settings") == 1
    assert "--drop-settings" not in capsys.readouterr().err
    assert main(["env", "set", "--detach", "shop", "DISABLE_DATABASE_COPY=1"]) == 0
    assert REPLACEMENTS["deploy"]() == 0
    assert not Path("state/swarmbus/saved-databases").exists()


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("command", [("plan", "-c", "stack.yaml"), ("rollback", "--dry-run", "--to=1")])
def test_dashboard_preview_rejects_loss_of_database(
    command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    Path("stack.yaml").write_text(STACK.replace("web:1", "web:2"))
    arguments = ["stack", *command, "--drop-settings", "shop"]
    assert main(arguments) == 0
    monkeypatch.setenv(IN_NAME_OF_VARIABLE, "")
    assert main([*arguments, "--for-dashboard"]) == 1
    assert "run it with swarmctl" in capsys.readouterr().err


@pytest.mark.parametrize("written", ["[DATABASE_URL, A=1]", "{DATABASE_URL: , A: 1}"])
def test_dashboard_preview_lists_variable_that_loses_its_value(
    written: str, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("DATABASE_URL", "postgres://db")
    assert deploy(STACK.replace("deploy:", f"environment: {written}, deploy:")) == 0
    assert main(["stack", "plan", "--no-environment", "-c", "stack.yaml", "--for-dashboard", "shop"]) == 0
    assert '"removed_variables": ["DATABASE_URL"]' in capsys.readouterr().out


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize(("limit", "free"), [(100, 1 << 40), (1 << 40, 100)])
def test_oversized_copy_stops_rollback_until_confirmed(
    limit: int, free: int, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setattr(saved_databases, "ARCHIVE_BYTES_MAX", limit)
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=free))
    assert REPLACEMENTS["rollback"]() == 1
    assert "add --drop-settings" in capsys.readouterr().err
    assert main(["stack", "rollback", "--detach", "--to=1", "--drop-settings", "shop"]) == 0
    assert not list_archives()


@pytest.mark.usefixtures("database")
def test_only_oldest_and_abandoned_copies_are_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_databases, "ARCHIVES_MAX", 2)
    assert REPLACEMENTS["deploy"]() == 0
    (oldest,) = list_archives()
    other, abandoned, active = (oldest.with_name(x) for x in ("shop_web-other.tar", "a.partial", "b.partial"))
    for path in (other, abandoned, active):
        path.touch()
    for path in (other, abandoned, oldest):
        os.utime(path, (0, 0))
    assert deploy(STACK.replace("web:1", "web:3")) == deploy(STACK.replace("web:1", "web:4")) == 0
    assert [each.exists() for each in (oldest, abandoned, other, active)] == [False, False, True, True]
    assert len(list_archives()) == 4


def test_restore_command_removes_only_journals_of_its_database(database: Path, capsys: Capture) -> None:
    assert REPLACEMENTS["deploy"]() == 0
    assert f"cd {database.parent} && rm -f ./a.db-wal ./a.db-shm &&" in capsys.readouterr().err


@pytest.mark.parametrize("may_drop", [True, False])
def test_carried_database_is_saved_when_its_copy_may_fail(database: Path, may_drop: bool) -> None:
    async def save(client: Any) -> None:
        context = Context(client, Output())
        found = await unsaved_databases.search_services(context, await client.services.list())
        await saved_databases.save_databases(context, "shop", found, carried=[str(database.parent)], may_drop=may_drop)

    with_client(save)
    assert len(list_archives()) == may_drop


def test_hanging_node_hides_no_database(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(task: str, _: object) -> tuple[int, bytes, bytes]:
        if task == "a":
            await asyncio.Event().wait()
        return 0, b"b.db", b""

    monkeypatch.setattr(unsaved_databases, "SEARCH_TIMEOUT_S", 0.01)
    monkeypatch.setattr(unsaved_databases, "is_app_process", lambda _: True)
    monkeypatch.setattr(unsaved_databases, "list_running_tasks", AsyncMock(side_effect=lambda _, x: [Mock(id=x.id)]))
    context, report = Mock(), Mock(service_id="a", task_id="a", unsaved_databases=["a.db"])
    context.client.exec.run, context.client.services.unsaved_databases = run, AsyncMock(return_value=[report])
    found = asyncio.run(unsaved_databases.search_services(context, [Mock(id="a"), Mock(id="b")]))
    assert [(each.path, each.task and each.task.id) for each in found] == [("a.db", "a"), ("b.db", "b")]


@pytest.mark.parametrize("is_approved", [True, False])
def test_hints_repeat_only_approved_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_approved: bool) -> None:
    file, _ = load(tmp_path, {"Procfile": "web: serve", "requirements.txt": "flask"})
    values = {"PYTHON_PACKAGE_CHANGES": "planted", "PERSISTENT_PATHS": "planted"}
    stack = StackState("shop", {}, AppVariables(values=values, unapproved=frozenset(() if is_approved else values)))
    item = SetupItem(
        "a volume", "", "swarmctl env set shop PERSISTENT_PATHS=planted,a", {"PERSISTENT_PATHS": "planted,a"}
    )
    monkeypatch.setattr(app_setup, "_plan", AsyncMock(return_value=(SetupPlan(items=(item,)), stack, 0)))
    context = Mock(is_operator=AsyncMock(return_value=False), get_role=AsyncMock(return_value=UserRole.ADMIN))
    context.clock.wall.return_value = 0
    offer, app = (
        app_setup.SetupOffer(suggests_packages=True),
        app_setup.LoadedApp(file, Mock(), {"web": "serve"}, frozenset()),
    )
    asyncio.run(offer.run(context, tmp_path, app, DeployOptions()))
    hint = offer.format_package_hint([FailedPrecondition("ModuleNotFoundError: No module named 'requests'")])
    assert "requests" in hint
    assert ("planted" in hint) is ("planted" in str(context.output.mock_calls)) is is_approved


def test_nothing_is_saved_when_task_stays_or_database_is_gone(database: Path) -> None:
    assert deploy() == 0
    database.unlink()
    assert REPLACEMENTS["deploy"]() == 0
    assert not list_archives()


@pytest.mark.parametrize("is_confined", [True, False])
def test_setup_does_not_approve_host_from_spec_of_operator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_confined: bool
) -> None:
    file, _ = load(tmp_path, {"Procfile": "web: serve"})
    current = with_confinement(file, {}, is_operator=is_confined).services[0]
    monkeypatch.setattr(app_setup, "describe_operator_access", AsyncMock(return_value=OPERATOR))
    monkeypatch.setattr(app_setup, "_check_permissions", AsyncMock())
    item = SetupItem("HOSTS", "", values={"HOSTS": "chosen.example"}, fixes=(Fixable.HOST,))
    app = app_setup.LoadedApp(file, Mock(), {"web": "serve"}, frozenset())
    stack = StackState("shop", {"shop_web": current}, read_variables())
    with_client(lambda client: app_setup._apply(Context(client, Output()), app, stack, DeployOptions(), [item], 0))
    assert read_variables().unapproved == ({"HOSTS"} if is_confined else set())
