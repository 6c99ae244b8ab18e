"""The variables of ``swarmctl env``: how they are stored, who may change them, and which services receive them."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import Client, deploy_stack
from swarmbus.cli.swarmctl import main
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.messages import secrets_configs
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ConfigSpec, SecretSpec, TaskSpec
from swarmbus.kit.model.workloads.app_variables import (
    ADMIN_RECORD_LABEL,
    GENERATED_LABEL,
    PROGRAM,
    UNCHANGED_RECORD_LABEL,
    VARIABLES_LABEL,
    VariableChanges,
)
from swarmbus.kit.state.transaction import build_remove_op, build_update_op
from swarmbus.operations.variables_record import apply_changes, fetch_variables, update_variables
from tests.shell.permissions.test_system_objects import (
    OPERATOR,
    STACK_OPERATOR,
    create_config,
    denial,
    named,
    relabel_config,
    service,
    using,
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


async def store(client: Client, *, is_admin: bool = True, **values: str) -> None:
    await update_variables(
        client, "shop", lambda old: apply_changes(old, VariableChanges(values=values)), is_admin=is_admin
    )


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
    assert len(server.state.configs) == 1


def test_env_set_value_still_overrides_stack_file_after_both_swap_values(server: ControlServer) -> None:
    env("set", "MODE=mine")
    deploy()
    with_client(lambda client: store(client, MODE="file"))
    deploy(environment={"MODE": "mine"})
    assert effective_env(server) == {"MODE": "file"}


def test_concurrent_variable_changes_are_all_stored(server: ControlServer) -> None:
    with_client(lambda client: asyncio.gather(*(store(client, **{f"V{number}": "1"}) for number in range(5))))
    assert len(with_client(lambda client: fetch_variables(client, "shop")).values) == 5
    assert len(server.state.configs) == 1


def test_variable_change_succeeds_when_another_client_removes_outdated_record_first(server: ControlServer) -> None:
    with_client(lambda client: store(client, FIRST="1"))
    (outdated,) = server.state.configs.values()
    server.before[secrets_configs.REMOVE_CONFIG.name] = lambda: server.commit(build_remove_op(outdated))
    with_client(lambda client: store(client, SECOND="2"))
    assert with_client(lambda client: fetch_variables(client, "shop")).values == {"FIRST": "1", "SECOND": "2"}


def test_env_set_reads_values_from_env_file_and_local_environment(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "vars").write_text('export A="two\nlines"\r\nB=file # comment\nC=pa$$word$2b${B}\nD="${B}\\$"\n')
    monkeypatch.setenv("B", "local")
    assert env("set", "B", "EMPTY=", "--env-file", str(tmp_path / "vars")) == 0
    assert with_client(lambda client: fetch_variables(client, "shop")).values == {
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


@pytest.mark.parametrize("arguments", [(), ("A B=1",), ("=1",), ("NOT_SET_HERE",), ("A=1", "A=2"), ("A=\udcff",)])
def test_env_set_rejects_invalid_variables(server: ControlServer, arguments: tuple[str, ...]) -> None:
    assert env("set", *arguments) == 2
    assert not server.state.configs


def test_viewer_role_sees_variable_names_but_not_values(
    server: ControlServer, capsys: pytest.CaptureFixture[str]
) -> None:
    env("set", "KEY=sesame")
    deploy()
    objects = (*server.state.configs.values(), *server.state.services.values())
    assert "sesame" not in repr(redact_for_role(UserRole.VIEWER, objects))
    server.commit(build_update_op(redact_for_role(UserRole.VIEWER, objects[0])))
    capsys.readouterr()
    assert main(["env", "ls", "shop"]) == 0
    assert capsys.readouterr() == ("KEY=(withheld)\n", "")


@pytest.mark.parametrize("is_rotated", [False, True])
def test_process_with_host_access_receives_only_variables_from_admins(server: ControlServer, is_rotated: bool) -> None:
    with_client(lambda client: store(client, is_admin=is_rotated, HOOK="1"))
    if is_rotated:
        with_client(lambda client: client.configs.rotate("shop_swarmbus.env.1", b'{"values": {"HOOK": "2"}}'))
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


@pytest.mark.parametrize("user", [OPERATOR, STACK_OPERATOR])
def test_operator_can_change_variables_unless_application_is_restricted_to_admins(user: Any) -> None:
    record = ConfigSpec(annotations=named("site_swarmbus.env.1", {VARIABLES_LABEL: "A"}), data=b"{}")
    stored = Config(id="c1", spec=record)
    writes = (
        create_config(record),
        relabel_config(record),
        (secrets_configs.ROTATE_CONFIG, secrets_configs.RotateConfigRequest(config_id="c1", data=b"{}")),
        (secrets_configs.REMOVE_CONFIG, secrets_configs.RemoveConfigRequest(config_id="c1")),
    )
    native = TaskSpec(driver="process")
    for write in writes:
        others = service("site_app", using(), {PROGRAM: "here"}), service("site_db", native)
        assert not denial(write, stored, *others, user=user)
        admin_only = service("site_app", native, {PROGRAM: "here"})
        assert "cannot change the variables of site" in denial(write, stored, admin_only, user=user)
    forged = replace(record, annotations=named(record.annotations.name, {ADMIN_RECORD_LABEL: "true"}))
    assert ADMIN_RECORD_LABEL in denial(create_config(forged), user=user)


@pytest.mark.parametrize(
    ("data", "is_allowed"),
    [
        (b'{"values": {"A": "1", "B": "2", "C": "3"}, "unchanged": ["A"]}', True),
        (b'{"values": {"A": "changed"}, "unchanged": ["A"]}', False),
        (b'{"values": {"A": "1", "B": "2"}, "unchanged": ["A", "B"]}', False),
        (b'{"values": {"A": "1", "C": "3"}, "unchanged": ["C"]}', False),
        (b'{"values": {"A": "\xff"}}', False),
    ],
)
def test_operator_can_keep_admin_values_but_claim_no_others(data: bytes, is_allowed: bool) -> None:
    labels = {VARIABLES_LABEL: "A B", ADMIN_RECORD_LABEL: "true"}
    old = b'{"values": {"A": "1", "B": "2"}, "unapproved": ["B"]}'
    stored = Config(id="c1", spec=ConfigSpec(annotations=named("site_swarmbus.env.1", labels), data=old))
    write = create_config(
        ConfigSpec(annotations=named("site_swarmbus.env.2", {UNCHANGED_RECORD_LABEL: "true"}), data=data)
    )
    process = service("site_app", using(), {PROGRAM: "here"})
    assert (not denial(write, stored, process, user=STACK_OPERATOR)) == is_allowed
    admin_only = service("site_app", TaskSpec(driver="process"), {PROGRAM: "here"})
    shop = named("shop_swarmbus.env.1", {**labels, "com.docker.stack.namespace": "shop"})
    foreign = replace(stored, spec=replace(stored.spec, annotations=shop))
    for objects in ((process,), (replace(stored, number=2), process), (foreign, process), (stored, admin_only)):
        assert denial(write, *objects, user=STACK_OPERATOR)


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
