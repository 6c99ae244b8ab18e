"""Tests that one user or stack can't take all streams, terminals, plans, or password checks."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import ClientSession
from msgspec.structs import replace

from swarmbus import BlockingClient, service_spec
from swarmbus.dispatcher.shell.images import ImageLookupBroker
from swarmbus.gateway.core.user_shares import UserShares
from swarmbus.kit.bus.api import Caller, Limits, Meta
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.messages import control, logs, session
from swarmbus.kit.messages.exec import OPEN, Measure, OpenExec
from swarmbus.kit.messages.images import ResolveImage
from swarmbus.kit.messages.method import Feed
from swarmbus.kit.model.objects import NodeDescription
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import EndpointSpec, PortConfig
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.log import LogEvent, set_log_sink
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.kit.wire.codec import encode
from tests.shell.gateway.test_gateway import swarm, worker_caller
from tests.shell.web.test_dashboard_terminal_tickets import ticket
from tests.shell.web.test_signed_in_users import ANA, RECORD, TOKEN, UNKNOWN_TOKEN, USER_EXTENSION, fetch
from tests.support.components.dispatching import house, wait_for_leader
from tests.support.components.web_harness import WebHarness
from tests.support.hosts.ports import free_remote_api
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.waiting import eventually

EMPTY = b"\x80"


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    listen_address = free_remote_api()
    (tmp_path / "token").write_text("admin")
    with closing(WebHarness(tmp_path, listen_address, http_token_file=str(tmp_path / "token"))) as web:
        web.call(lambda server: server.commit(create(USER_EXTENSION), create(RECORD)))
        yield f"http://{listen_address}"


async def open_streams(
    opened: AsyncExitStack,
    connection: Connection,
    method: Feed[Any, Any],
    meta: Meta,
    count: int,
    *,
    body: bytes = EMPTY,
) -> int:
    """Open up to ``count`` streams, and return the number accepted."""
    for number in range(count):
        try:
            await anext(await opened.enter_async_context(connection.open_raw(method.name, body, meta=meta)))
        except ResourceExhausted:
            return number
    return count


def test_pool_gives_each_owner_half_of_remaining_slots_and_releases_them() -> None:
    pool = SharedPool("streams", 16)
    for _ in range(2):
        with ExitStack() as held:
            taken = dict.fromkeys(("a", "b", "c", None), 0)
            for owner in taken:
                with suppress(ResourceExhausted):
                    for _ in range(20):
                        held.enter_context(pool.hold(owner))
                        taken[owner] += 1
            assert taken == {"a": 8, "b": 4, "c": 2, None: 20}
            with pytest.raises(ResourceExhausted, match="too many streams: you have 8, and other users have 6"):
                held.enter_context(pool.hold("a"))


@pytest.mark.parametrize("addr", ["uid:ana", "uid:0", "10.0.0.1"])
def test_shares_do_not_limit_admins_or_nodes(addr: str) -> None:
    shares = UserShares()
    with ExitStack() as held:
        for _ in range(1000):
            held.enter_context(shares.hold(logs.SUBSCRIBE, addr, [replace(ANA, role=UserRole.ADMIN)]))


@pytest.mark.parametrize(("method", "share"), [(logs.SUBSCRIBE, 48), (control.WATCH, 384)], ids=["logs", "watch"])
def test_leader_limits_forwarded_streams_of_each_user(tmp_path: Path, method: Feed[Any, Any], share: int) -> None:
    async def scenario() -> None:
        body = encode(logs.SubscribeLogs(selector=logs.LogSelector())) if method is logs.SUBSCRIBE else EMPTY
        async with swarm(tmp_path, 2) as (leader, follower), AsyncExitStack() as opened:
            link = await leader.node(follower.caller)
            opened.push_async_callback(link.close)
            for name, wanted, accepted in (("ana", 500, share), ("bob", 500, share // 2), ("0", 200, 200)):
                meta = Meta(caller=replace(follower.caller, addr=f"uid:{name}"), forwarded=True)
                assert await open_streams(opened, link, method, meta, wanted, body=body) == accepted

    run_async(scenario())


def test_node_opens_session_when_users_hold_all_streams(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 1) as (leader,), AsyncExitStack() as opened:
            admin, node = await leader.user(), await leader.node(worker_caller())
            opened.push_async_callback(admin.close)
            opened.push_async_callback(node.close)
            assert await open_streams(opened, admin, control.WATCH, Meta(), 2000) == Limits().calls_max
            body = encode(session.SessionRequest(description=NodeDescription(), measures_storage=True))
            assert await open_streams(opened, node, session.SESSION, Meta(), 1, body=body) == 1

    run_async(scenario())


def test_node_opens_session_when_another_node_holds_all_of_its_streams(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 1) as (leader,), AsyncExitStack() as opened:
            body, limit = (
                encode(session.SessionRequest(description=NodeDescription(), measures_storage=True)),
                Limits().calls_max,
            )
            for name, wanted, accepted in ("one", limit, limit), ("one", 1, 0), ("two", 1, 1):
                node = await leader.node(replace(worker_caller(), node_id=name))
                opened.push_async_callback(node.close)
                assert await open_streams(opened, node, session.SESSION, Meta(), wanted, body=body) == accepted

    run_async(scenario())


def test_statistics_streams_have_share_on_each_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as cluster, AsyncExitStack() as opened:
            await wait_for_leader(cluster)
            cluster.write(create(USER_EXTENSION), create(RECORD))
            for name in ("n1", "n2", "n3"):
                await cluster.start_agent(name)
            await cluster.create(a_service_spec("web", replicas=3))
            await eventually(lambda: len(cluster.running()) == 3)
            ana = Meta(caller=Caller(addr="uid:ana"))
            for task in cluster.running():
                body = encode(OpenExec(task_id=task.id, act=Measure()))
                assert await open_streams(opened, cluster.connection, OPEN, ana, 200, body=body) == 96
                assert await open_streams(opened, cluster.connection, OPEN, cluster.user, 1, body=body) == 1

    run_async(scenario())


def test_terminal_tickets_and_anonymous_streams_leave_capacity_for_admins(address: str, tmp_path: Path) -> None:
    with BlockingClient(tmp_path / "control.sock") as client:
        client.services.create(service_spec("web", image="web:1"))
        (task,) = client.services.tasks("web")

    async def scenario() -> None:
        async with ClientSession() as http, AsyncExitStack() as opened:
            tickets = await asyncio.gather(*(ticket(http, address, task.id, TOKEN) for _ in range(100)))
            assert sorted(status for status, _ in tickets) == [201] * 50 + [503] * 50
            assert (await ticket(http, address, task.id, "admin"))[0] == 201
            headers = [{}] * 65 + [{"Authorization": "Bearer admin"}]
            streams = [
                await opened.enter_async_context(http.get(f"{address}/events", headers=each)) for each in headers
            ]
            assert [each.status for each in streams] == [200] * 64 + [503, 200]

    run_async(scenario())


def test_dashboard_plans_have_limited_queue_and_replicas(address: str) -> None:
    async def plan(token: str, replicas: int) -> str:
        body = {"stack": "s", "file": f"services: {{a: {{image: x, deploy: {{replicas: {replicas}}}}}}}"}
        async with ClientSession(headers={"Authorization": f"Bearer {token}"}) as http:
            return await (await http.post(f"{address}/ui/stack/plan", json=body)).text()

    async def scenario() -> None:
        *texts, admin = await asyncio.gather(*(plan(TOKEN, 10_001) for _ in range(12)), plan("admin", 1))
        assert any("too many dashboard commands: you have 4" in each for each in texts)
        assert any("the dashboard plans at most 10,000" in each for each in texts)
        assert "s_a" in admin
        assert "s_a" in await plan(TOKEN, 1)

    run_async(scenario())


def test_failed_sign_ins_are_logged_at_limited_rate_without_token(address: str) -> None:
    events: list[LogEvent] = []
    set_log_sink(events.append)
    try:
        for token in ("", TOKEN, "admin"):
            fetch(f"{address}/ui/me", token)
        assert "sign-in failed" not in repr(events)
        for _ in range(20):
            fetch(f"{address}/ui/me", UNKNOWN_TOKEN)
    finally:
        set_log_sink(None)
    assert 0 < repr(events).count("sign-in failed") < 20
    assert UNKNOWN_TOKEN not in repr(events)


def test_password_checks_of_one_stack_leave_capacity_for_others() -> None:
    # The checker's thread and descriptors last as long as its process.
    script = """
import os
from swarmbus.gateway.plane.resources.password_checker import PasswordChecker
from swarmbus.gateway.plane.transport.loop import EpollEventLoop
from swarmbus.kit.runtime.clock import SystemClock

checker = PasswordChecker(EpollEventLoop(SystemClock()))
for stack in "abcdefgh":
    keys = [f"{stack}{number}".encode() for number in range(99)]
    print(sum(checker.start_check(key, b"", "", print, stack=stack, client=key[1:].decode()) for key in keys))
print(checker._pending[b"b0"].turn < checker._pending[b"a2"].turn, flush=True)
os._exit(0)
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True).split() == [
        "32",
        "16",
        "8",
        "4",
        "2",
        "1",
        "1",
        "1",
        "True",
    ]


def test_image_lookups_of_one_user_leave_capacity_for_admins() -> None:
    async def scenario() -> None:
        cluster, sent = MemorySwarm(), []
        cluster.write(create(USER_EXTENSION), create(RECORD))
        node = next(iter(cluster.state.nodes.values()))
        engine = replace(node.description, drivers=("docker",))
        cluster.write(build_update_op(replace(node, role=Role.MANAGER, description=engine)))
        agents: Any = SimpleNamespace(
            get_connected_nodes=lambda: set(cluster.state.nodes),
            images=SimpleNamespace(index=SimpleNamespace(locate=str)),
            send_request=lambda _, query: sent.append(query.image),
        )
        ids: Any = SimpleNamespace(new=lambda _: str(len(sent)))
        broker = ImageLookupBroker(cluster.state, ids, agents)
        lookups = [
            asyncio.create_task(
                broker.resolve(SimpleNamespace(caller=Caller(addr=f"uid:{name}")), ResolveImage(image=name))
            )
            for name in ["ana"] * 300 + ["0"]
        ]
        await eventually(lambda: sent)
        broker.close(ResourceExhausted("closed"))
        await asyncio.gather(*lookups, return_exceptions=True)
        assert sent == ["ana"] * 256 + ["0"]

    run_async(scenario())


def test_admin_write_does_not_wait_for_all_queued_writes_of_user(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as cluster:
            await wait_for_leader(cluster)
            cluster.write(create(USER_EXTENSION), create(RECORD))

            async def write(name: str, meta: Meta) -> int:
                spec = a_service_spec(name, replicas=0, endpoint=EndpointSpec(ports=(PortConfig(target_port=80),)))
                request = control.CreateServiceRequest(spec=spec)
                return (await cluster.connection.call(control.CREATE_SERVICE, request, meta=meta)).service.meta.version

            ana = Meta(caller=Caller(addr="uid:ana"))
            *queued, admin = await asyncio.gather(*(write(f"s{n}", ana) for n in range(30)), write("a", cluster.user))
            assert admin < max(queued)

    run_async(scenario())
