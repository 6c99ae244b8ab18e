"""The variables of ``swarmctl env``: how they are stored, who may change them, and which services receive them."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from swarmbus import Client, deploy_stack
from swarmbus.cli.swarmctl import main
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.model.apps.app import AppChange, AppEntry
from swarmbus.kit.model.specs import SecretSpec
from swarmbus.kit.model.workloads.app_variables import GENERATED_LABEL
from swarmbus.operations.apps import fetch_app, update_app
from tests.shell.permissions.test_system_objects import (
    named,
)
from tests.support.fakes.control_server import ControlServer, ServedSocket

STACK = """
services:
  web: {image: "web:1", environment: {MODE: "${MODE:-file}"}, deploy: {labels: {swarmbus.program: here}}}
  db: {image: "postgres:17"}
"""
PRIVILEGED_STACK = STACK.replace("environment:", "cap_add: [SYS_ADMIN], environment:")


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    served = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", served.path)
    yield served.server
    served.close()


def with_client(act: Callable[[Client], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        async with Client() as client:
            return await act(client)

    return asyncio.run(run())


def deploy(content: str = STACK, **options: Any) -> Any:
    return with_client(lambda client: deploy_stack(client, content=content, name="shop", stable_s=0, **options))


def env(verb: str, *arguments: str) -> int:
    return main(["env", verb, "--stable=0s", "shop", *arguments])


def effective_env(server: ControlServer, name: str = "shop_web") -> dict[str, str]:
    return dict(each.split("=", 1) for each in server.state.find_service_by_name(name).spec.task.container.env)


async def store(client: Client, *entries: AppEntry, is_admin: bool = True, **values: str) -> None:
    change = AppChange(put=(*entries, *AppChange.of_variables(values).put)).made_by(is_admin=is_admin)
    await update_app(client, "shop", lambda _: change)


def test_variables_set_before_first_deploy_reach_only_application_services_and_survive_prune(
    server: ControlServer,
) -> None:
    assert env("set", "KEY=a=b") == 0
    deploy(prune=True)
    assert effective_env(server) == {"MODE": "file", "KEY": "a=b"}
    assert effective_env(server, "shop_db") == {}
    assert deploy(prune=True).changes == ()


def test_generated_secret_survives_deployment_without_app_json(server: ControlServer) -> None:
    key = "ab" * 32
    with_secret = STACK.replace("environment: {", f"environment: {{KEY: {key}, OTHER: {key}, ")
    deploy(with_secret.replace("here}", f"here, {GENERATED_LABEL}: KEY}}"))
    deploy()
    assert (effective_env(server), effective_env(server, "shop_db")) == ({"MODE": "file", "KEY": key}, {})
    assert deploy().changes == ()


def test_env_set_value_overrides_stack_file_until_it_is_unset(
    server: ControlServer, capsys: pytest.CaptureFixture[str]
) -> None:
    deploy()
    assert env("set", "MODE=mine") == 0
    assert deploy().changes == ()
    messages: list[str] = []
    deploy(environment={"MODE": "newer"}, progress=lambda event: messages.append(event.message))
    assert not [each for each in messages if "was changed" in each], "env set is not a manual change"
    assert effective_env(server) == {"MODE": "mine"}
    assert env("unset", "MODE", "MISSING") == 0
    assert effective_env(server) == {"MODE": "newer"}
    assert "warning: MISSING was not set" in capsys.readouterr().err


def test_env_set_value_still_overrides_stack_file_after_both_swap_values(server: ControlServer) -> None:
    env("set", "MODE=mine")
    deploy()
    with_client(lambda client: store(client, MODE="file"))
    deploy(environment={"MODE": "mine"})
    assert effective_env(server) == {"MODE": "file"}


def test_concurrent_variable_changes_are_all_stored(server: ControlServer) -> None:
    with_client(lambda client: asyncio.gather(*(store(client, **{f"V{number}": "1"}) for number in range(5))))
    assert len(with_client(lambda client: fetch_app(client, "shop")).environment) == 5


def test_env_set_reads_values_from_env_file_and_local_environment(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "vars").write_text('export A="two\nlines"\r\nB=file # comment\nC=pa$$word$2b${B}\nD="${B}\\$"\n')
    monkeypatch.setenv("B", "local")
    assert env("set", "B", "EMPTY=", "--env-file", str(tmp_path / "vars")) == 0
    assert with_client(lambda client: fetch_app(client, "shop")).environment == {
        "A": "two\nlines",
        "B": "local",
        "C": "pa$$word$2b${B}",
        "D": "${B}$",
        "EMPTY": "",
    }
    assert "local" not in capsys.readouterr().err


def test_env_set_warns_without_values_when_env_file_looks_interpolated(
    server: ControlServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    warned = ["A=pg://${HOST}/app", "B=$HOST", "C=hunter$$2", 'D="${HOST:-hunter}"']
    silent = ["E='${HOST}'", 'F="\\$HOST"', "G=$2", "H=hunter$", "I=plain # $HOST"]
    (tmp_path / "vars").write_text("\n".join((*warned, *silent)))
    assert env("set", "--env-file", str(tmp_path / "vars")) == 0
    error = capsys.readouterr().err
    assert re.findall(r"vars:(\d): (\w) looks like", error) == [("1", "A"), ("2", "B"), ("3", "C"), ("4", "D")]
    assert "HOST" not in error
    assert "hunter" not in error


@pytest.mark.parametrize(
    "arguments", [(), ("A B=1",), ("=1",), ("NOT_SET_HERE",), ("A=1", "A=2"), ("A=\udcff",), ("A=(withheld)",)]
)
def test_env_set_rejects_invalid_variables(server: ControlServer, arguments: tuple[str, ...]) -> None:
    assert env("set", *arguments) == 2
    assert not server.state.resources


def test_process_with_host_access_receives_only_variables_from_admins(server: ControlServer) -> None:
    with_client(lambda client: store(client, is_admin=False, HOOK="1"))
    assert env("set", "OTHER=1") == 0
    with pytest.raises(PermissionDenied, match=r"unlike HOOK\b"):
        deploy(PRIVILEGED_STACK)
    assert not server.state.services
    assert env("set", "HOOK=3") == 0
    deploy(PRIVILEGED_STACK)
    assert effective_env(server)["HOOK"] == "3"


def test_failed_env_set_by_admin_does_not_approve_restored_value_of_operator(server: ControlServer) -> None:
    with_client(lambda client: store(client, is_admin=False, HOOK="1"))
    deploy()
    server.fail_before["control.update_service"] = deque([InvalidArgument("rejected")])
    assert env("set", "HOOK=2") != 0
    assert effective_env(server)["HOOK"] == "1"
    with pytest.raises(PermissionDenied, match=r"unlike HOOK\b"):
        deploy(PRIVILEGED_STACK)


def test_service_using_system_secret_cannot_be_deployed_with_variable_set_by_operator(server: ControlServer) -> None:
    stack = STACK.replace("environment:", "secrets: [backup-key], environment:")
    stack += "secrets: {backup-key: {external: true}}"
    with_client(lambda client: client.secrets.create(SecretSpec(annotations=named("backup-key"), data=b"key")))
    with_client(lambda client: store(client, is_admin=False, HOOK="1"))
    with pytest.raises(PermissionDenied, match=r"uses the system secret backup-key.*unlike HOOK"):
        deploy(stack)
    assert not server.state.services
    assert env("set", "HOOK=2") == 0
    deploy(stack)
    assert effective_env(server)["HOOK"] == "2"


def test_config_set_suggests_env_set(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "set", "A=1"]) == 2
    assert "swarmctl env set APP" in capsys.readouterr().err


@pytest.mark.parametrize(
    "entries", [("PYTHON_VERSION=3.12",), ("PYTHON_PACKAGES_DATE=2024-01-31",), ("OVERRIDE_SETTINGS=DEBUG", "KEY=1")]
)
def test_variables_that_need_build_wait_for_next_deployment(server: ControlServer, entries: tuple[str, ...]) -> None:
    stack = STACK.replace('image: "web:1"', "x-driver: process, command: serve")
    deploy(stack)
    assert env("set", *entries) == 0
    assert effective_env(server) == {"MODE": "file"}
    deploy(stack)
    assert len(effective_env(server)) == 1 + len(entries)
