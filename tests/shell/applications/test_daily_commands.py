"""How daily commands select an application, and what they show about it."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import AsyncMock

import pytest

from swarmbus import deploy_stack
from swarmbus.cli.swarmctl import main
from swarmbus.features.applications.cli import run as run_command
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.workloads.app_variables import escape_template
from swarmbus.operations.apps import fetch_app
from tests.shell.applications.test_app_variables import server as server
from tests.shell.applications.test_app_variables import with_client
from tests.support.fakes.control_server import ControlServer

STACK = """
services:
  web: {image: "web:1", deploy: {labels: {swarmbus.program: "example.org/%s// laptop:/src"}}}
  db: {image: "postgres:17"}
"""
Swarmctl = Callable[..., str]


def deploy(name: str, repository: str) -> None:
    with_client(
        lambda client: deploy_stack(client, content=STACK % repository, name=name, resolve_image="never", stable_s=0)
    )


def clone(directory: Path, repository: str) -> Path:
    directory.mkdir(parents=True)
    for arguments in ("init", "-q"), ("remote", "add", "origin", f"git@example.org:{repository}.git"):
        subprocess.run(("git", *arguments), cwd=directory, check=True)
    return directory


def read_variables(app: str) -> Any:
    return with_client(lambda client: fetch_app(client, app)).environment


@pytest.fixture
def swarmctl(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Swarmctl:
    """Run commands in the directory of the application shop. The cluster also has the application blog."""
    deploy("shop", "shop")
    deploy("blog", "blog")
    monkeypatch.chdir(clone(tmp_path / "shop", "shop"))

    def run(line: str, code: int = 0) -> str:
        found, printed = main(shlex.split(line)), capsys.readouterr()
        assert found == code, (line, printed)
        return printed.err if code else printed.out

    return run


def test_directory_selects_application_only_when_unambiguous(
    swarmctl: Swarmctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop/blog").mkdir()
    for directory in tmp_path / "shop", tmp_path / "shop/blog", clone(tmp_path / "checkout", "shop"):
        monkeypatch.chdir(directory)
        assert swarmctl("app info -f {{.Name}}") == "shop\n"
    assert "swarmctl deploy --name shop" in swarmctl("deploy --dry-run", 2)
    deploy("staging", "shop")
    assert "shop, staging" in swarmctl("env set A=1", 1)
    monkeypatch.chdir(clone(tmp_path / "other/shop", "other"))
    assert "shop is a different application" in swarmctl("env set A=1", 1)
    monkeypatch.chdir(tmp_path / "shop/blog")
    Path("stack.yaml").write_text("name: nested\n")
    swarmctl("env set A=1")
    assert [read_variables(each) for each in ("shop", "staging", "blog", "nested")] == [{}, {}, {}, {"A": "1"}]
    monkeypatch.chdir("/")
    for command in "app info", "env ls", "env set A=1", "logs", "stats", "history", "run -- sh":
        swarmctl(command, 2)


def test_deploy_does_not_replace_other_application_with_same_name(
    swarmctl: Swarmctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(clone(tmp_path / "other/shop", "other"))
    for service, reason in ("web", "is a different application"), ("api", "defines none of them"):
        Path("stack.yaml").write_text(f"services: {{{service}: {{image: other}}}}")
        assert reason in swarmctl("deploy --detach --prune --name shop", 1)
    assert "is a different application" in swarmctl("deploy --rollback", 1)
    swarmctl("deploy --dry-run --no-resolve-image --name shop --replace")


def test_env_defaults_to_directory_and_never_treats_typo_as_variable(swarmctl: Swarmctl) -> None:
    swarmctl("env set --stable=0s A=1 B=2 C=3 D=4")
    swarmctl("env set blog --stable=0s A=blog")
    swarmctl("env unset --stable=0s B C")
    swarmctl("env unset --stable=0s D")
    swarmctl("env unset shpo A")
    swarmctl("env unset blog", 2)
    swarmctl("env set -a '' A=2", 2)
    assert "did you mean blog?" in swarmctl("env set -a blgo A=2", 3)
    assert [swarmctl(f"env {each}") for each in ("ls", "get A", "get blog A")] == ["A=1\n", "1\n", "blog\n"]


def test_run_separates_application_from_command(swarmctl: Swarmctl, monkeypatch: pytest.MonkeyPatch) -> None:
    def print_command(_context: object, app: str, command: RunCommand, _process: str) -> NoReturn:
        raise run_command.UsageError(f"{app}: {shlex.join(command.argv)}")

    monkeypatch.setattr(run_command, "open_one_off_command", print_command)
    for line, expected in {
        "sh": "shop: sh",
        "python -c 1": "shop: python -c 1",
        "npm test -- -x": "shop: npm test -- -x",
        "-- blog -t": "shop: blog -t",
        "blog ls -a": "blog: ls -a",
        "blog -iT -eA=1 --process=web ls": "blog: ls",
        "-T blog -- ls": "blog: ls",
        "-a blog ls -t": "blog: ls -t",
        "--app=blog shop": "blog: shop",
    }.items():
        assert swarmctl(f"run {line}", 2) == f"error: {expected}\n"
    for line in "blgo ls", "unknown -- ls", "-a blgo ls", "'' ls", "-a '' ls", "ls -t":
        assert "not found" in swarmctl(f"run {line}", 3)
    for line in "rake db:drop -a blog", "sh -a blog":
        assert "put -- before the command" in swarmctl(f"run {line}", 2)
    assert "always removed" in swarmctl("run blog --rm sh", 2)


def test_detached_run_is_own_command_of_its_task(
    swarmctl: Swarmctl, server: ControlServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmbus.operations.one_off_tasks._wait_until_running", AsyncMock())
    name = swarmctl("run --detach -e A={{a}} -- echo {{b}}").splitlines()[0]
    container = server.state.find_service_by_name(name).spec.task.container
    assert (container.command, container.env) == (("echo", escape_template("{{b}}")), (escape_template("A={{a}}"),))
    assert swarmctl("app ls --format '{{.Processes}}'") == "web 1/1\nweb 1/1\n"


def test_logs_select_own_processes_unless_service_has_same_name(swarmctl: Swarmctl, server: ControlServer) -> None:
    def select(arguments: str) -> list[str]:
        swarmctl(f"logs {arguments}")
        return [server.state.services[each].name for each in server.log_requests[-1].selector.service_ids]

    assert (select(""), select("blog shop_db")) == (["shop_web"], ["shop_db", "blog_web"])
    assert (select("web"), select("-a blog web"), select("shop_db")) == (["shop_web"], ["blog_web"], ["shop_db"])
    swarmctl("service create -d --no-resolve-image --name blog web:1")
    assert (select("blog"), select("-a blog")) == (["blog"], ["blog_web"])


def test_app_ls_and_completion_list_applications(swarmctl: Swarmctl) -> None:
    assert swarmctl("app ls --format '{{.Name}} {{.Status}}'") == "blog running\nshop running\n"
    assert [each["name"] for each in json.loads(swarmctl("app info blog --json"))["processes"]] == ["web"]
    error = swarmctl("app open", 1)
    assert ("has no URL" in error, "stack" in error) == (True, False)
    assert "stack" not in swarmctl("logs --build", 3)
    for command in "app info", "env set", "run", "logs", "stats -a":
        assert "blog" in swarmctl(f"__complete {command} b").split()
    for command, hint in {
        "restart": "app restart",
        "open": "app open",
        "apps:info": "app info",
        "config": "env ls",
    }.items():
        assert hint in swarmctl(command, 2)


def test_plan_replaces_no_task_of_unchanged_process_with_variables(swarmctl: Swarmctl) -> None:
    swarmctl("env set --stable=0s A=1")
    Path("next.yaml").write_text((STACK % "shop").replace("postgres:17", "postgres:18"))
    assert list(json.loads(swarmctl("stack plan --json --no-resolve-image -c next.yaml shop"))["effects"]) == [
        "shop_db"
    ]


def test_renamed_clone_changes_application_only_when_deploy_selects_it(
    swarmctl: Swarmctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(clone(tmp_path / "second", "shop"))
    Path("stack.yaml").write_text((STACK % "shop").replace("web:1", "web:2"))
    for command in "env set A=1", "run -- sh", "app restart":
        assert "--app shop" in swarmctl(command, 1)
    assert read_variables("shop") == {}
    assert "second_web" in swarmctl("deploy --dry-run --no-resolve-image")
    caller = CallerInfo(name="ci", role=UserRole.OPERATOR, stacks=("shop",))
    monkeypatch.setattr("swarmbus.client.client.Client.whoami", AsyncMock(return_value=caller))
    assert "shop_web" in swarmctl("deploy --dry-run --no-resolve-image")
    swarmctl("env set --stable=0s A=1")
    assert read_variables("shop") == {"A": "1"}
