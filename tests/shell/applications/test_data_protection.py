"""Tests that commands neither lose an application's data and keys, nor trust what an operator could have written."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.cli.swarmctl import main
from swarmbus.dispatcher.core.health.task_reports import find_unsaved_database_issues
from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.core.setup.model import SetupItem, SetupPlan
from swarmbus.features.applications.workflows.data import file_moves, restore, written_files
from swarmbus.features.applications.workflows.source import app_setup
from swarmbus.features.releases.records import PlanAction
from swarmbus.features.releases.workflows.planning.plan import ServiceStep
from swarmbus.features.releases.workflows.planning.providers import StackState
from swarmbus.features.releases.workflows.rollback import rollback
from swarmbus.features.releases.workflows.stack.options import DeployOptions
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import HeldVolume, LocalVolume
from swarmbus.kit.model.security.users import KIND_SPEC
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.workloads.persistent_paths import build_mount, list_persistent_paths
from swarmbus.kit.model.workloads.written_files import WrittenFiles, read_move
from swarmbus.kit.state.transaction import create
from swarmbus.operations.confinement import with_confinement
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables, fetch_variables
from tests.shell.applications.test_app_variables import server, store, with_client  # noqa: F401
from tests.shell.applications.test_manifest_deployments import Output, load
from tests.support.components import user_requests
from tests.support.fakes.control_server import ControlServer
from tests.support.fakes.written_files import DATABASE_DIRECTORY, DATABASE_NEXT_TO_CODE, UPLOADS, report_written

STACK = 'services:\n  web: {image: "web:1", deploy: {labels: {swarmbus.program: here}}}\n'
KEY, OPERATOR = "ab" * 32, "operator ci could have changed it"
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def directory(server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    """Select the test's own server before any other fixture runs a command."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Deploy the application, and return the mock that gets each service whose files the node must move."""
    assert deploy() == 0

    def plan_rollback(_: object, __: str, existing: Any, *___: object) -> tuple[ServiceStep, ...]:
        (web,) = existing
        spec = replace(web.spec, task=replace(web.spec.task, container=replace(web.spec.task.container, image="web:0")))
        return (ServiceStep(verb=PlanAction.UPDATE, name=web.name, spec=spec, service_id=web.id, old=web.spec),)

    monkeypatch.setattr(rollback, "_plan_image_rollback", plan_rollback)
    monkeypatch.setattr(file_moves, "check_node", AsyncMock())
    monkeypatch.setattr(file_moves, "_wait_for_start", wait := AsyncMock())
    return wait


def deploy(text: str = STACK, *flags: str) -> int:
    Path("stack.yaml").write_text(text)
    return main(["deploy", "--name", "shop", "--detach", *flags])


def read_variables() -> Any:
    return with_client(lambda client: fetch_variables(client, "shop"))


def read_spec() -> Any:
    return with_client(lambda client: client.services.get("shop_web")).spec


REPLACEMENTS = {
    "deploy": lambda: deploy(STACK.replace("web:1", "web:2")),
    "env set": lambda: main(["env", "set", "--detach", "shop", "A=1"]),
    "rollback": lambda: main(["stack", "rollback", "--detach", "--to=1", "shop"]),
}


@pytest.mark.parametrize("command", REPLACEMENTS)
def test_database_moves_to_volume_before_release(
    started: AsyncMock, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    report_written(monkeypatch, DATABASE_DIRECTORY)
    assert REPLACEMENTS[command]() == 0
    ((_, service, _),) = (each.args for each in started.call_args_list)
    assert (read_move(service.spec.task).sources, service.spec.task.container.image) == (("t1",), "web:1")
    assert list_persistent_paths(read_spec()) == (read_variables().values["PERSISTENT_PATHS"],) == ("/app/data",)


@pytest.mark.parametrize("command", REPLACEMENTS)
def test_release_names_other_files_without_moving_them(
    started: AsyncMock, command: str, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    report_written(monkeypatch, UPLOADS)
    assert (REPLACEMENTS[command](), started.called) == (0, False)
    assert "`swarmctl app files restore -a shop`" in capsys.readouterr().err


@pytest.mark.usefixtures("started")
@pytest.mark.parametrize("is_movable", [True, False])
def test_unmovable_database_stops_release_until_user_discards_it(
    is_movable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    report_written(monkeypatch, DATABASE_NEXT_TO_CODE if is_movable else DATABASE_DIRECTORY, is_movable=is_movable)
    spec = read_spec()
    assert ({run() for run in REPLACEMENTS.values()}, read_spec()) == ({1}, spec)
    assert (deploy(STACK.replace("web:", "worker:", 1), "--prune", "--replace"), read_spec()) == (1, spec)
    Path("stack.yaml").write_text(STACK)
    assert main(["stack", "plan", "-c", "stack.yaml", "--for-dashboard", "shop"]) == 1
    assert deploy(STACK.replace("web:1", "web:2"), "--drop-settings") == 0
    assert main(["env", "set", "--detach", "shop", "DISABLE_DATABASE_COPY=1"]) == 0


def test_unmovable_database_stops_rotation_and_scaling_down(
    server: ControlServer,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    text = STACK.replace("deploy:", "secrets: [key], deploy:") + "secrets: {key: {content: %s}}"
    assert deploy(text % "old") == 0
    report_written(monkeypatch, DATABASE_NEXT_TO_CODE)
    assert (deploy(text % "new"), [each.spec.data for each in server.state.secrets.values()]) == (1, [b"old"])
    assert deploy(text.replace("deploy: {", "deploy: {replicas: 0, ") % "old") == 1


@pytest.mark.parametrize("volume_node", ["", "alpha", "beta"])
def test_move_includes_uploads_and_yields_to_earlier_volume(
    server: ControlServer,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    volume_node: str,
) -> None:
    text = STACK.replace("deploy: {", "deploy: {update_config: {failure_action: rollback}, ")
    assert deploy(text) == 0
    for node in (each for each in server.state.nodes.values() if each.name == volume_node):
        held = HeldVolume(engine="docker", name=build_mount("shop", "/app/data").source)
        server.commit(create(LocalVolume(id="v", node_id=node.id, held=held, kept=True)))
    report_written(monkeypatch, DATABASE_DIRECTORY, UPLOADS, node=server.node)
    monkeypatch.setattr(file_moves, "_wait_for_start", started := AsyncMock())
    assert REPLACEMENTS["env set"]() == (volume_node == "beta")
    if volume_node == "beta":
        assert not started.called
        return
    moving, spec = started.call_args.args[1].spec, read_spec()
    move = read_move(moving.task)
    assert (sorted(move.paths), move.preferred) == (["/app/data", "/app/uploads"], () if volume_node else ("t1",))
    assert moving.task.placement.constraints == (f"node.id=={server.node}",)
    assert (moving.update.failure_action, spec.update.failure_action) == ("continue", "rollback")


def test_drain_leaves_database_behind_only_with_force(server: ControlServer, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    assert deploy() == 0
    report_written(monkeypatch, DATABASE_DIRECTORY, node=server.node)
    for flags, availability in ((), Availability.ACTIVE), (("--force",), Availability.DRAIN):
        main(["node", "drain", "--detach", *flags, "alpha"])
        assert server.state.nodes[server.node].spec.availability is availability


def test_remedy_moves_database_next_to_code(
    started: AsyncMock, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    report_written(monkeypatch, DATABASE_NEXT_TO_CODE)
    assert REPLACEMENTS["deploy"]() == 1
    assert "`swarmctl env set shop PERSISTENT_PATHS=/restored-files && swarmctl deploy`" in capsys.readouterr().err
    assert main(["env", "set", "--detach", "shop", "PERSISTENT_PATHS=/restored-files"]) == REPLACEMENTS["deploy"]() == 0
    assert read_move(started.call_args.args[1].spec.task).paths["/app/a.db"] == "/restored-files/a.db"


@pytest.mark.usefixtures("started")
def test_empty_persistent_paths_removes_issue_of_other_files() -> None:
    service, context = with_client(lambda client: client.services.get("shop_web")), Mock()
    files = WrittenFiles(id="t1", stack="shop", service_name="shop_web", paths=(UPLOADS,))
    context.task_reports.databases = Mock(list_results=lambda _: [], list_files=lambda _: [("n1", files)])
    context.view.configs.values = lambda: with_client(lambda client: client.configs.list())
    assert list(find_unsaved_database_issues(context, service))
    assert main(["env", "set", "--detach", "shop", "PERSISTENT_PATHS="]) == 0
    assert not list(find_unsaved_database_issues(context, service))


def test_admin_only_process_gets_no_files_of_operator(
    started: AsyncMock, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    report_written(monkeypatch, DATABASE_DIRECTORY)
    privileged = STACK.replace("deploy:", 'volumes: ["/srv:/srv"], deploy:')
    assert deploy(privileged) == 1
    assert "an operator may have written it" in capsys.readouterr().err
    assert (deploy(privileged, "--drop-settings"), started.called) == (0, False)
    mixed = privileged + STACK.partition("\n")[2].replace("web:", "worker:", 1)
    assert (deploy(mixed), deploy(mixed.replace("web:1", "web:2")), started.called) == (0, 1, False)
    assert "of shop_worker to a volume: an operator may have written it" in capsys.readouterr().err


@pytest.mark.parametrize("written", ["[DATABASE_URL, A=1]", "{DATABASE_URL: , A: 1}"])
def test_dashboard_preview_lists_variable_that_loses_its_value(
    written: str, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("DATABASE_URL", "postgres://db")
    assert deploy(STACK.replace("deploy:", f"environment: {written}, deploy:")) == 0
    assert main(["stack", "plan", "--no-environment", "-c", "stack.yaml", "--for-dashboard", "shop"]) == 0
    assert '"removed_variables": ["DATABASE_URL"]' in capsys.readouterr().out


@pytest.mark.parametrize("is_approved", [True, False])
def test_hints_repeat_only_approved_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_approved: bool) -> None:
    file, _ = load(tmp_path, {"Procfile": "web: serve", "requirements.txt": "flask"})
    values = {"PYTHON_PACKAGE_CHANGES": "planted", "PERSISTENT_PATHS": "planted"}
    stack = StackState("shop", {}, AppVariables(values=values, unapproved=frozenset(() if is_approved else values)))
    item = SetupItem(
        "a volume", "", "swarmctl env set shop PERSISTENT_PATHS=planted,a", {"PERSISTENT_PATHS": "planted,a"}
    )
    monkeypatch.setattr(app_setup, "_plan", AsyncMock(return_value=(SetupPlan(items=(item,)), stack, 0)))
    context = Mock(is_operator=AsyncMock(return_value=False), is_admin=AsyncMock(return_value=True))
    context.clock.wall.return_value = 0
    offer, app = (
        app_setup.SetupOffer(),
        app_setup.LoadedApp(file, Mock(), {"web": "serve"}, frozenset()),
    )
    asyncio.run(offer.run(context, tmp_path, app, DeployOptions()))
    hint = offer.format_failure_hint([FailedPrecondition("ModuleNotFoundError: No module named 'requests'")])
    assert "requests" in hint
    assert ("planted" in hint) is ("planted" in str(context.output.mock_calls)) is is_approved


@pytest.mark.usefixtures("started")
def test_deployment_stops_offering_volume_after_move(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    report_written(monkeypatch, DATABASE_DIRECTORY)
    monkeypatch.setattr(app_setup, "fetch_files", written_files.fetch_files)
    assert REPLACEMENTS["deploy"]() == 0
    assert capsys.readouterr().err.count("a volume for /app/data") == 1


def test_nothing_moves_when_task_stays(started: AsyncMock, monkeypatch: pytest.MonkeyPatch) -> None:
    report_written(monkeypatch, DATABASE_DIRECTORY)
    assert (deploy(), started.called) == (0, False)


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


@pytest.mark.parametrize(
    ("written", "node", "mounts", "problem"),
    [
        (replace(DATABASE_DIRECTORY, content_bytes=5), "n2", "[]", "which has more data"),
        (DATABASE_NEXT_TO_CODE, "n1", "[]", "a restart would empty the database"),
        (UPLOADS, "n1", "[/srv:/srv]", "would get another task's data"),
        (UPLOADS, "n1", "[]", ""),
    ],
)
def test_restore_neither_loses_data_in_use_nor_trusts_files_of_operator(
    started: AsyncMock,
    monkeypatch: pytest.MonkeyPatch,
    capsys: Capture,
    written: Any,
    node: str,
    mounts: str,
    problem: str,
) -> None:
    assert deploy(STACK.replace("deploy:", f"volumes: {mounts}, deploy:")) == 0
    with_client(lambda client: client.extensions.create(KIND_SPEC))
    with_client(lambda client: client.resources.create(user_requests.build_account(user_requests.OPERATOR).spec))
    report_written(monkeypatch, written)
    service = with_client(lambda client: client.services.get("shop_web"))
    (live,) = asyncio.run(written_files.fetch_files(Mock(), [service]))
    files = replace(live.files, id="t0", paths=(DATABASE_DIRECTORY,), retained_at=1, expires_at=2)
    monkeypatch.setattr(
        restore, "fetch_files", AsyncMock(return_value=[live._replace(files=files, node=NodeId(node)), live])
    )
    monkeypatch.setattr(restore, "_choose_receiver", AsyncMock(return_value=service))
    assert (main(["app", "files", "restore", "-a", "shop"]), started.called) == (1, not problem)
    assert (problem or "the node didn't restore") in capsys.readouterr().err
    if not problem:
        move = read_move(started.call_args.args[1].spec.task)
        assert (move.sources, move.preferred) == (("t1", "t0"), ())
