"""Tests the list, the prompt, and ``--setup`` of ``swarmctl deploy``, against a control server."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmbus import deploy_directory
from swarmbus.cli.swarmctl import main
from swarmbus.features.applications.cli import deploy as deploy_command
from swarmbus.features.applications.core.setup.model import SetupItem, SetupPlan
from swarmbus.features.applications.detection.needs.model import AppNeeds, VariableNeed, VariableRole
from swarmbus.features.applications.workflows.source import app_setup
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages import control
from swarmbus.kit.model.security.users import UserRole
from swarmbus.operations.apps import fetch_app
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed
from swarmbus.releases.workflows.deploying.deployment import Deployment
from tests.shell.applications.test_app_variables import effective_env, store, with_client
from tests.support.fakes.control_server import ControlServer, ServedSocket

STACK = 'services:\n  web: {image: "web:1", ports: ["80"], deploy: {labels: {swarmbus.program: here}}}\n'
VARIABLES = (
    VariableNeed("KEY", VariableRole.SECRET, "app.py", "fernet"),
    VariableNeed("DEBUG", VariableRole.PRODUCTION, "app.py", "0"),
    VariableNeed("SITE_URL", VariableRole.HOST, "app.py", "{url}"),
)
POSTGRES = DatabaseNeed(DatabaseKind.POSTGRES, "app.json")
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    served = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", served.path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(app_setup, "detect_needs", lambda *_, **__: AppNeeds(variables=VARIABLES))
    (tmp_path / "stack.yaml").write_text(STACK)
    yield served.server
    served.close()


def deploy(*flags: str) -> int:
    return main(["deploy", "--name", "shop", "--detach", *flags])


def read_stored() -> dict[str, str]:
    return dict(with_client(lambda client: fetch_app(client, "shop")).environment)


def test_deploy_lists_missing_items_and_ends_with_setup_command(server: ControlServer, capsys: Capture) -> None:
    assert deploy() == 0
    printed = capsys.readouterr().err
    assert "swarmctl env set shop DEBUG=0" in printed
    assert printed.endswith("    swarmctl deploy --setup --name shop\n")
    assert (read_stored(), effective_env(server)) == ({}, {})


def test_rejected_deploy_ends_with_setup_command(server: ControlServer, tmp_path: Path, capsys: Capture) -> None:
    (tmp_path / "stack.yaml").write_text(
        f"{STACK}secrets: {{absent: {{external: true}}}}\n".replace("ports", "secrets: [absent], ports")
    )
    assert deploy() != 0
    printed = capsys.readouterr().err
    assert printed.index("error:") < printed.index("shop still needs: KEY, DEBUG, SITE_URL")
    assert printed.endswith("    swarmctl deploy --setup --name shop\n")


def test_setup_keeps_users_values_and_changes_nothing_when_repeated(server: ControlServer, capsys: Capture) -> None:
    assert main(["env", "set", "shop", "DEBUG=1"]) == 0
    assert deploy("--setup") == 0
    first, (port,) = effective_env(server), server.state.find_service_by_name("shop_web").spec.endpoint.ports
    assert (first["DEBUG"], len(first["KEY"])) == ("1", 44)
    assert first["SITE_URL"].endswith(f":{port.published_port}")
    assert first["KEY"] not in "".join(capsys.readouterr())
    for flags in (["--setup"], []):
        assert deploy(*flags) == 0
        assert effective_env(server) == first
        assert server.state.find_service_by_name("shop_web").spec.endpoint.ports == (port,)
        assert "needs" not in capsys.readouterr().err


def test_setup_of_preview_keeps_chosen_port(server: ControlServer) -> None:
    assert deploy("--setup", "--ttl", "1d") == 0
    (port,) = server.state.find_service_by_name("shop_web").spec.endpoint.ports
    assert effective_env(server)["SITE_URL"].endswith(f":{port.published_port}")


def test_dry_run_lists_items_and_stores_nothing(server: ControlServer, capsys: Capture) -> None:
    assert main(["deploy", "--name", "shop", "--dry-run", "--setup"]) == 0
    assert "shop needs:" in capsys.readouterr().err
    assert not server.state.configs


@pytest.mark.parametrize(
    ("flags", "answer", "is_stored"), [((), "y\n", True), ((), "\n", False), (("--setup=false",), "y\n", False)]
)
def test_deploy_asks_in_terminal(
    server: ControlServer, monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...], answer: str, is_stored: bool
) -> None:
    terminal = io.StringIO(answer)
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    monkeypatch.setattr(deploy_command, "_is_interactive", lambda _: True)
    assert deploy(*flags) == 0
    assert ("KEY" in effective_env(server)) is is_stored


def test_setup_stores_nothing_when_database_is_rejected(
    server: ControlServer, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    Path("app.json").write_text('{"addons": ["heroku-postgresql"]}')
    assert deploy("--setup") != 0  # The manager doesn't support databases.
    assert not server.state.configs
    assert not server.state.services
    assert deploy() == 0
    assert "shop was deployed without: PostgreSQL" in capsys.readouterr().err


def test_operator_cannot_set_up_admin_only_application(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    (tmp_path / "stack.yaml").write_text(STACK.replace("ports", "cap_add: [SYS_ADMIN], ports"))

    async def whoami(_: object) -> control.CallerInfo:
        return control.CallerInfo(name="olga", role=UserRole.OPERATOR)

    monkeypatch.setattr("swarmbus.client.client.Client.whoami", whoami)
    assert deploy("--setup") != 0
    assert "only an admin can set up shop" in capsys.readouterr().err
    assert not server.state.configs


def test_deploy_directory_applies_setup(server: ControlServer, tmp_path: Path) -> None:
    with_client(lambda client: deploy_directory(client, tmp_path, name="shop", setup=True, wait=False))
    assert effective_env(server)["DEBUG"] == "0"


@pytest.mark.parametrize(("privilege", "is_deployed"), [("", True), ("cap_add: [SYS_ADMIN], ", False)])
def test_setup_never_approves_value_of_operator(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, privilege: str, is_deployed: bool
) -> None:
    (tmp_path / "stack.yaml").write_text(STACK.replace("ports", f"{privilege}ports"))
    with_client(lambda client: store(client, is_admin=False, PERSISTENT_PATHS="/planted"))
    plan = SetupPlan((SetupItem("a volume", "", "", {"PERSISTENT_PATHS": "/planted,/data"}),))
    monkeypatch.setattr(app_setup, "plan_setup", lambda *_: plan)
    assert (deploy("--setup") == 0) is is_deployed
    assert with_client(lambda client: fetch_app(client, "shop")).unapproved == {"PERSISTENT_PATHS"}


def test_address_with_port_of_operator_is_unapproved(server: ControlServer) -> None:
    with_client(lambda client: store(client, is_admin=False, SWARMBUS_PUBLISHED_PORT="30123"))
    assert deploy("--setup") == 0
    unapproved = with_client(lambda client: fetch_app(client, "shop")).unapproved
    assert unapproved == {"SWARMBUS_PUBLISHED_PORT", "SITE_URL"}


def test_bug_in_detection_is_only_warning(
    server: ControlServer, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setattr(app_setup, "detect_needs", Mock(side_effect=IndexError("bug")))
    assert deploy() == 0
    assert "cannot check what shop needs" in capsys.readouterr().err


def test_stack_deploy_never_drops_persistent_path_unasked(server: ControlServer, capsys: Capture) -> None:
    assert main(["env", "set", "shop", "PERSISTENT_PATHS=/app/data"]) == 0
    assert deploy() == 0
    command = ["stack", "deploy", "-c", "stack.yaml", "--detach", "shop"]
    assert main(command) != 0
    assert "seeing its data in /app/data" in capsys.readouterr().err
    assert main([*command, "--drop-settings"]) == 0


@pytest.mark.usefixtures("server")
def test_missing_packages_lead_to_command_that_adds_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    (tmp_path / "stack.yaml").unlink()
    (tmp_path / "Procfile").unlink(missing_ok=True)
    (tmp_path / "app.py").write_text("import flask\napp = flask.Flask(__name__)\n")
    monkeypatch.setattr(app_setup, "detect_needs", lambda *_, **__: AppNeeds())
    monkeypatch.setattr(Deployment, "run", Mock(side_effect=FailedPrecondition("No module named 'yaml'")))
    assert deploy() == 2
    assert "create requirements.txt" in capsys.readouterr().err
    assert main(["env", "set", "shop", "PYTHON_PACKAGE_CHANGES=flask"]) == 0
    assert deploy() == 1
    assert capsys.readouterr().err.endswith("PYTHON_PACKAGE_CHANGES='flask pyyaml' && swarmctl deploy --name shop\n")


def test_dry_run_has_steps_of_setup(server: ControlServer, monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setattr(
        app_setup, "detect_needs", lambda *_, **__: AppNeeds(variables=VARIABLES, databases=(POSTGRES,))
    )
    assert main(["deploy", "--name", "shop", "--dry-run", "--setup"]) == 0
    printed = capsys.readouterr().out
    for step in "database shop_db", "attachment shop_db", "variable KEY":
        assert f"+ create {step}" in printed
    assert not server.state.configs
