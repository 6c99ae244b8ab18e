"""Tests who may store, use, and see a registry login, which nodes receive it, and what the command accepts."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.worker import AssignmentTracker
from swarmbus.cli.subcommands.registry import COMMANDS
from swarmbus.cli.swarmctl import main
from swarmbus.dispatcher.core.permissions.logins import OPERATOR_LOGINS_MAX, list_lookup_logins
from swarmbus.kit.errors import AlreadyExists, InvalidArgument, PermissionDenied, SwarmError
from swarmbus.kit.messages import control, secrets_configs
from swarmbus.kit.messages.registry_logins import (
    CHECK_LOGIN,
    LIST_LOGINS,
    REMOVE_LOGIN,
    SET_LOGIN,
    CheckLoginRequest,
    ListLoginsRequest,
    LoginRequest,
    LogoutRequest,
)
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.security.stored_logins import (
    build_login_secret,
    decode_auth,
    encode_auth,
    get_image_registry,
    parse_registry,
)
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Annotations, FileTarget, Placement, SecretReference, SecretSpec, ServiceSpec
from tests.support.components.dispatching import Agent, house, wait_for_leader
from tests.support.components.user_requests import OPERATOR, SITE_OPERATOR, build_spec, build_state, send
from tests.support.fakes.control_server import ServedSocket
from tests.support.fakes.registry import credentials
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm
from tests.support.simulated.simulated_control import client_of
from tests.support.waiting import eventually

HOST = "reg.example:5000"
ADMIN = replace(OPERATOR, name="ada", role=UserRole.ADMIN)
VIEWER = replace(OPERATOR, name="vic", role=UserRole.VIEWER)


def build_login(stack: str, registry: str = HOST) -> Secret:
    """Return a login whose password is the name of its stack, or "cluster"."""
    return Secret(id=f"{registry}-{stack}", spec=build_login_secret(registry, stack, credentials(stack or "cluster")))


LOGINS = tuple(map(build_login, ("", "shop", "site")))


def get_passwords(logins: Any) -> list[str]:
    return [decode_auth(each)["password"] for each in logins or ()]


@pytest.mark.parametrize(
    ("server", "image"),
    [
        ("", "nginx"),
        ("https://index.docker.io/v1/", "acme/site:1"),
        ("docker.io", "index.docker.io/acme/site"),
        ("HTTPS://GHCR.io/acme", "ghcr.IO/acme/site"),
        ("localhost", "localhost/site"),
        ("[::1]:5000", "[::1]:5000/site@sha256:0"),
    ],
)
def test_server_argument_matches_images_of_its_registry(server: str, image: str) -> None:
    assert parse_registry(server) == get_image_registry(image)


@pytest.mark.parametrize(
    "server", ["acme", "acme/site", "a.b:99999", "a b.c", "https://ann:hush@a.b", "ftp://a.b", "/"]
)
def test_malformed_server_is_rejected(server: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_registry(server)
    assert "hush" not in repr(raised.value.problems)


@pytest.mark.parametrize(
    ("user", "image", "stack", "passwords"),
    [
        (None, f"{HOST}/a", "shop", ["own", "shop", "cluster"]),
        (None, f"{HOST}/a", "", ["own", "cluster"]),
        (SITE_OPERATOR, f"{HOST}/a", "site", ["own", "site", "cluster"]),
        (SITE_OPERATOR, f"{HOST}/a", "shop", ["own", "cluster"]),
        *((None, each, "shop", ["own"]) for each in ("reg.example/a", f"other.example/{HOST}/a", f"x{HOST}/a", HOST)),
    ],
)
def test_lookup_uses_only_logins_of_its_registry_and_own_stack(
    user: User | None, image: str, stack: str, passwords: list[str]
) -> None:
    assert get_passwords(list_lookup_logins(build_state(*LOGINS), user, image, stack, credentials("own"))) == passwords


@pytest.mark.parametrize(
    ("user", "allowed"),
    [(ADMIN, {"", "shop", "site"}), (OPERATOR, {"shop", "site"}), (SITE_OPERATOR, {"site"}), (VIEWER, set())],
)
def test_role_limits_which_logins_user_can_change(user: User, allowed: set[str]) -> None:
    for stack in ("", "shop", "site"):
        for method, request in (
            (SET_LOGIN, LoginRequest(registry=HOST, stack=stack, registry_auth=credentials())),
            (REMOVE_LOGIN, LogoutRequest(registry=HOST, stack=stack)),
        ):
            if stack in allowed:
                send(user, method, request, *LOGINS)
                continue
            with pytest.raises((PermissionDenied, InvalidArgument)):
                send(user, method, request, *LOGINS)


def test_operator_can_renew_but_not_add_login_at_limit() -> None:
    logins = [build_login("site", f"r{number}.example") for number in range(OPERATOR_LOGINS_MAX)]
    request = LoginRequest(registry="r0.example", stack="site", registry_auth=credentials())
    send(SITE_OPERATOR, SET_LOGIN, request, *logins)
    with pytest.raises(PermissionDenied, match="registry logout"):
        send(SITE_OPERATOR, SET_LOGIN, replace(request, registry=HOST), *logins)


def test_stack_scoped_user_lists_only_usable_logins() -> None:
    logins = send(SITE_OPERATOR, LIST_LOGINS, ListLoginsRequest(), *LOGINS).logins
    assert [(each.stack, each.username) for each in logins] == [("", ""), ("site", "ann")]


@pytest.mark.parametrize("user", [ADMIN, OPERATOR, SITE_OPERATOR], ids=lambda user: user.name)
def test_no_user_can_read_or_mount_login(user: User) -> None:
    login = LOGINS[2]
    assert not any(
        each.spec.data for each in send(user, secrets_configs.LIST_SECRETS, control.ListRequest(), login).secrets
    )
    mount = SecretReference(secret_id=login.id, secret_name=login.name, target=FileTarget(name="login"))
    with pytest.raises(SwarmError, match=r"holds a registry login|not found in stack"):
        send(
            user,
            control.CREATE_SERVICE,
            control.CreateServiceRequest(spec=build_spec("site_web", secrets=(mount,))),
            login,
        )


def test_ordinary_secret_cannot_pose_as_login() -> None:
    spec = LOGINS[0].spec
    unlabeled = replace(spec, annotations=Annotations(name=spec.annotations.name))
    for forged in (spec, unlabeled):
        with pytest.raises(PermissionDenied):
            send(OPERATOR, secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=forged))
    earlier = Secret(id="earlier", spec=SecretSpec(annotations=unlabeled.annotations, data=spec.data))
    assert not list_lookup_logins(build_state(earlier), None, f"{HOST}/a", "", "")
    with pytest.raises(AlreadyExists):
        send(ADMIN, SET_LOGIN, LoginRequest(registry=HOST, registry_auth=credentials()), earlier)


def build_service(name: str, image: str, node: str) -> ServiceSpec:
    spec = build_spec(name)
    container, placement = replace(spec.task.container, image=image), Placement(constraints=(f"node.id=={node}",))
    return replace(spec, task=replace(spec.task, container=container, placement=placement))


def get_delivered(agent: Agent) -> tuple[list[list[str]], int]:
    """Return the passwords for each of a node's tasks, and the number of secrets that the node holds."""
    tracker = AssignmentTracker()
    for message in agent.assignments:
        tracker.apply(message)
    return [get_passwords(tracker.find_logins(each)) for each in agent.tasks], len(tracker.secret_values_by_id())


def test_node_holds_only_current_logins_of_its_tasks(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:

            async def store(stack: str, password: str) -> None:
                await swarm.call(
                    SET_LOGIN, LoginRequest(registry=HOST, stack=stack, registry_auth=credentials(password))
                )

            await wait_for_leader(swarm)
            shop, site, public = [await swarm.start_agent(name, drivers=("docker",)) for name in ("a", "b", "c")]
            await store("shop", "shop")
            await swarm.create(build_service("shop_web", f"{HOST}/web", "a"))
            await swarm.create(build_service("site_web", f"{HOST}/web", "b"))
            await swarm.create(build_service("shop_db", "postgres", "c"))
            await eventually(lambda: all(map(swarm.running, ("shop_web", "site_web", "shop_db"))))
            assert (get_delivered(shop), get_delivered(site)) == (([["shop"]], 1), ([[]], 0))
            await asyncio.gather(store("", "cluster"), store("shop", "renewed"), store("shop", "renewed"))
            await eventually(lambda: get_delivered(shop) == ([["renewed", "cluster"]], 2))
            await eventually(lambda: get_delivered(site) == ([["cluster"]], 1))
            assert len(swarm.store.state.secrets) == 2
            await swarm.call(REMOVE_LOGIN, LogoutRequest(registry=HOST))
            await eventually(lambda: get_delivered(site) == ([[]], 0))
            await swarm.call(control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id="shop_web"))
            await eventually(lambda: get_delivered(shop)[1] == 0)
            assert not any(each.secrets for each in public.assignments)
            check = await swarm.call(CHECK_LOGIN, CheckLoginRequest(registry=HOST, registry_auth=credentials()))
            assert "no manager has a Docker engine" in check.problem

    run_async(scenario())


@pytest.fixture
def old_manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    server = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", server.path)
    yield
    server.close()


@pytest.mark.usefixtures("old_manager")
@pytest.mark.parametrize(
    ("arguments", "piped", "error"),
    [
        (("--password-stdin",), b"hush", "requires --username"),
        (("-u", "ann", "-p", "hush", "--password-stdin"), b"hush", "cannot be combined"),
        (("-u", "ann"), b"hush", "without a terminal"),
        (("-u", "ann", "--password-stdin"), b"\n", "is empty"),
        (("-u", "ann", "--password-stdin"), b"\xff\x00hush", "is not text"),
        (("-u", "ann", "--password-stdin"), b"hush" * 7000, "is too long"),
        (("-u", "ann:hush", "-p", "hush"), b"", "without a colon"),
        (("-u", "ann", "-p", "hush", "--stack", ""), b"", "--stack is empty"),
        (("-u", "ann", "-p", "hush", "--stack", "pr-*"), b"", "not a valid stack name"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_login_command_explains_error_without_showing_password(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: tuple[str, ...],
    piped: bytes,
    error: str,
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(piped)))
    assert main(["registry", "login", *arguments, HOST]) != 0
    output = capsys.readouterr()
    assert (output.out, error in output.err, "hush" in output.err) == ("", True, False), output.err


@pytest.mark.usefixtures("old_manager")
def test_login_command_rejects_empty_server(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["registry", "login", "-u", "ann", "-p", "hush", ""]) != 0
    assert "SERVER is empty" in capsys.readouterr().err


def test_logout_command_removes_only_login_of_its_stack() -> None:
    async def scenario() -> None:
        async with client_of(MemorySwarm(1)) as client:
            for stack in ("", "shop"):
                await client.registries.store(HOST, encode_auth(HOST, {"username": "a", "password": "b"}), stack=stack)
            logout = next(each for each in COMMANDS if each.name == "logout")
            await logout.run(Mock(client=client), Mock(server=HOST, stack="shop"))
            assert [each.stack for each in await client.registries.list()] == [""]

    run_async(scenario())
