"""Sign-in links, sessions, and changes to a user, on two real managers. Sessions use the follower."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest

from swarmbus import Client
from swarmbus.client.connection import IN_NAME_OF
from swarmbus.kit.bus.api import Caller, Meta
from swarmbus.kit.errors import PermissionDenied, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages import control
from swarmbus.kit.messages.method import USER
from swarmbus.kit.model.extensions import SIGN_INS_KIND
from swarmbus.kit.model.security.users import UserRole, hash_token
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.running import run_async
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.ci
Managers = tuple[SwarmNode, SwarmNode]


@pytest.fixture(scope="module")
def managers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Managers]:
    with Swarm(tmp_path_factory.mktemp("sessions")) as swarm:
        yield swarm.start("m1"), swarm.join("m2", role="manager")


@contextmanager
def using(token: str) -> Iterator[None]:
    previous = IN_NAME_OF.set(hash_token(token))
    try:
        yield
    finally:
        IN_NAME_OF.reset(previous)


@asynccontextmanager
async def expect_idle_stream_to_end(client: Client, token: str, error: type[SwarmError]) -> AsyncIterator[None]:
    """Open a stream that gets no items, on a connection that doesn't retry."""
    connection, meta = (
        await client._connection._connection(),
        Meta(caller=Caller(role=USER, public_key=hash_token(token))),
    )
    async with connection.open(control.WATCH, control.WatchObjects(tables=("config",)), meta=meta) as items:
        await anext(items)
        yield
        with pytest.raises(error):
            async with asyncio.timeout(scaled(5)):
                await anext(items)


def test_link_starts_one_session_that_ends_with_its_parent(managers: Managers) -> None:
    async def scenario() -> None:
        async with Client(managers[0].control_socket) as leader, Client(managers[1].control_socket) as follower:
            await leader.users.create("ana", UserRole.VIEWER, ttl_s=6000, stacks=["site"])
            code = (await leader.sessions.create_link("ana")).code
            attempts = (each.sessions.redeem(code, "Firefox") for each in (leader, follower) * 3)
            results = await asyncio.gather(*attempts, return_exceptions=True)
            assert sorted(type(each).__name__ for each in results) == ["Unauthenticated"] * 5 + ["str"]
            laptop = await follower.sessions.redeem((await leader.sessions.create_link("ana")).code)
            with using(laptop):
                caller = await follower.whoami()
                phone = await follower.sessions.redeem((await follower.sessions.create_link()).code)
                assert len(await follower.sessions.list()) == 3
                with pytest.raises(PermissionDenied):
                    await follower.sessions.create_link("root")
            async with expect_idle_stream_to_end(follower, phone, Unauthenticated):
                assert len(await leader.sessions.revoke(caller.session_id)) == 2
            with using(laptop), pytest.raises(Unauthenticated):
                await follower.whoami()
            await leader.users.remove("ana")

    run_async(scenario())


def test_user_update_ends_open_streams_and_renewal_ends_sessions(managers: Managers) -> None:
    async def scenario() -> None:
        async with Client(managers[0].control_socket) as leader, Client(managers[1].control_socket) as follower:
            await leader.users.create("bo", UserRole.ADMIN, ttl_s=6000)
            token = await follower.sessions.redeem((await leader.sessions.create_link("bo")).code)
            async with expect_idle_stream_to_end(follower, token, Unavailable):
                await leader.users.update("bo", role=UserRole.OPERATOR, stacks=["site"])
            with using(token):
                caller = await follower.whoami()
            assert (caller.role, caller.stacks) == (UserRole.OPERATOR, ("site",))
            async with expect_idle_stream_to_end(follower, token, Unauthenticated):
                renewed = await leader.users.renew("bo", ttl_s=6000)
            with using(renewed.token):
                assert await follower.sessions.list() == ()
            await leader.users.remove("bo")

    run_async(scenario())


def test_commands_manage_user_and_sessions(managers: Managers, tmp_path: Path) -> None:
    node, old, new = managers[0], str(tmp_path / "old"), str(tmp_path / "new")
    link = ("dashboard", "link", "--url", "https://example.org:8443/")
    assert "dashboard publish" in node.swarmctl("dashboard", "link", code=1)
    assert "user create" in node.swarmctl(*link, code=1)
    assert "HTTPS origin" in run_swarmctl("-s", node.control_socket, *link[:3], "http://localhost.example.org").stderr
    node.swarmctl("user", "create", "cy", "--role", "viewer", "--stack", "site", "--output", old)
    assert "--all-stacks" in node.swarmctl("user", "update", "cy", code=2)
    assert node.swarmctl("user", "update", "cy", "--role", "operator") == "cy is now operator in site\n"
    created = run_swarmctl("-s", old, *link, "--json")
    origin, _, code = json.loads(created.stdout)["url"].partition("/#/login/")
    assert origin == "https://example.org:8443"
    with node.client() as client:
        client.sessions.redeem(code, "Safari on iPhone")
        (session,) = client.sessions.list()
    assert "Safari on iPhone" in node.swarmctl("dashboard", "sessions")
    assert node.swarmctl("dashboard", "revoke", session.id) == f"{session.id}\n"
    node.swarmctl("user", "update", "cy", "--role", "admin", "--all-stacks")
    assert run_swarmctl("-s", old, "user", "renew", "cy", "--output", new).returncode == 0
    with node.client() as client:
        client.sessions.redeem(client.sessions.create_link("cy").code)
        assert run_swarmctl("-s", new, "dashboard", "revoke", "--user", "cy").returncode == 0
        assert not client.sessions.list("cy")
    assert "user renew" in run_swarmctl("-s", old, "service", "ls").stderr
    node.swarmctl("user", "rm", "cy")
    with node.client() as client:
        wait_until(
            lambda: not client.resources.list(control.Filters(kinds=(SIGN_INS_KIND,))), "the records are removed"
        )
