"""Tests the gateways of managers and workers over an in-memory bus: admission, request routing, and leader changes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest

from swarmbus.gateway.config import GatewaySettings
from swarmbus.gateway.core.authorization.calls import ListenerKind
from swarmbus.gateway.shell.manager_listeners import ManagerListeners
from swarmbus.gateway.shell.manager_methods import reject_manager_methods
from swarmbus.kit.bus.api import Caller, Context, LocalAddress, Meta, RemoteAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.identity import ROOTS_FILE
from swarmbus.kit.bus.join_endpoint import fetch_join_info
from swarmbus.kit.bus.ports import HostPort
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import (
    Details,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    SwarmError,
    Unauthenticated,
    Unavailable,
)
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import control, identity, logs, session
from swarmbus.kit.messages.method import MANAGER, WORKER, Call, Empty
from swarmbus.kit.messages.registry import list_declared_methods
from swarmbus.kit.messages.supervise import Facts, NodeReport
from swarmbus.kit.model.ids import ClusterId, NodeId, ServiceId, SessionId
from swarmbus.kit.model.objects import ManagerPeer, NodeDescription
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.notifier import ChangeNotifier
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.running import run_async
from tests.support.waiting import eventually

CLUSTER = "c" * 25
PORT = 4242


class FakeNode:
    """A fake supervisor connection."""

    def __init__(self, facts: Facts) -> None:
        self.facts = facts
        self._changes = ChangeNotifier()

    async def changes(self) -> AsyncIterator[Facts]:
        """Wait indefinitely, because the facts never change."""
        while True:
            await self._changes.wait()
            yield self.facts

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Ignore the report."""

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Ignore the report."""

    async def report_node(self, report: NodeReport) -> None:
        """Ignore the report."""

    async def report_ready(self) -> None:
        """Ignore the report."""

    async def get_shutdown(self) -> None:
        """Return None, because the node isn't stopping."""


@dataclass
class FakeBackend:
    """A fake dispatcher and ca of one manager, which record their calls."""

    node_id: str
    leader: ManagerPeer | None = None
    """None if this manager is the leader."""
    seen: list[Context] = field(default_factory=list)
    hold: asyncio.Event | None = None
    feeds_closed: int = 0

    def enter(self, context: Context) -> None:
        """Record a call, and reject it unless this manager is the leader."""
        self.seen.append(context)
        if self.leader is not None:
            details = Details(leader=self.leader.node_id, leader_addr=self.leader.addr)
            raise Unavailable(f"{self.leader.node_id} leads", details if self.leader.node_id else Details())

    async def remove_service(self, context: Context, request: control.RemoveServiceRequest) -> Empty:
        """Remove any service except one named ``missing``."""
        self.enter(context)
        if self.hold is not None:
            await self.hold.wait()
        if request.service_id == "missing":
            raise NotFound("no such service")
        return Empty()

    async def beat(self, context: Context, request: session.Heartbeat) -> session.HeartbeatReply:
        """Respond to a heartbeat."""
        self.enter(context)
        return session.HeartbeatReply(period_s=5.0)

    async def open_session(
        self, context: Context, request: session.SessionRequest
    ) -> AsyncIterator[session.SessionMessage]:
        """Yield two messages, and then wait indefinitely."""
        self.enter(context)
        try:
            for number in range(2):
                yield session.SessionMessage(session_id=SessionId(str(number)))
            await asyncio.Event().wait()
        finally:
            self.feeds_closed += 1

    async def watch(self, context: Context, request: control.WatchObjects) -> AsyncIterator[control.ObjectEvents]:
        """Yield one event, even on a follower, and then wait indefinitely."""
        self.seen.append(context)
        if self.hold is not None:
            await self.hold.wait()
        yield control.ObjectEvents(version=1)
        await asyncio.Event().wait()

    async def subscribe(self, context: Context, request: logs.SubscribeLogs) -> AsyncIterator[logs.LogBatch]:
        """Yield one batch, and then wait indefinitely."""
        self.enter(context)
        yield logs.LogBatch()
        await asyncio.Event().wait()

    async def issue(self, context: Context, request: identity.IssueRequest) -> identity.Issued:
        """Issue a certificate for the caller's authenticated key."""
        self.enter(context)
        return identity.Issued(
            node_id=NodeId("new"), cluster_id=ClusterId(CLUSTER), role=Role.WORKER,
            certificate=context.caller.public_key, roots=b"",
        )  # fmt: skip


class Manager:
    """One manager: the manager part of its gateway, with a scripted dispatcher, ca, and raft."""

    def __init__(self, network: MemoryNetwork, directory: Path, number: int) -> None:
        self.node_id = f"m{number}"
        self.host = f"10.0.0.{number}"
        self.caller = Caller(
            node_id=self.node_id, role=MANAGER, cluster_id=CLUSTER, public_key=self.node_id.encode() * 16
        )
        self.peer = ManagerPeer(node_id=NodeId(self.node_id), addr=f"{self.host}:{PORT}", certificate=b"pem")
        certificates = directory / self.node_id
        certificates.mkdir()
        (certificates / ROOTS_FILE).write_bytes(b"the roots")
        self.facts = Facts(
            node_id=NodeId(self.node_id), cluster_id=ClusterId(CLUSTER), role=Role.MANAGER,
            certificates_dir=str(certificates), remote_addr=self.peer.addr,
        )  # fmt: skip
        self.settings = GatewaySettings(state_dir=directory, listen_remote_api=self.peer.addr)
        self.network = network
        self.backend = FakeBackend(self.node_id)
        self.raft = OneMemberStore(self.node_id)
        self.bus = MemoryBus(network, self.caller, host=self.host)
        self.inner = MemoryBus(network, host=self.host)
        self.dispatcher = MemoryBus(network, host=self.host)
        self.half: ManagerListeners

    async def open(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Start all components."""
        self.facts = msgspec.structs.replace(self.facts, managers=managers)
        await self.raft.open(self.inner, self.settings.socket("raft"))
        table = Table(trusted=True)
        table.on_call(identity.ISSUE, self.backend.issue)
        await self.inner.listen_local(self.settings.socket("ca"), table)
        await self.start_dispatcher()
        runtime = AppDependencies(
            process="gateway", clock=SystemClock(), ids=SeededIds(1), rng=random.Random(1), bus=self.bus,
            node=FakeNode(self.facts),
        )  # fmt: skip
        self.half = ManagerListeners(self.settings, runtime)
        for_nodes, for_users = Table(), Table(trusted=True)
        self.half.create_request_authorizer(ListenerKind.REMOTE).register_forwarded_methods(for_nodes)
        self.half.create_request_authorizer(ListenerKind.LOCAL).register_forwarded_methods(for_users)
        await self.half.open(for_nodes)
        await self.bus.listen_local(self.settings.control_socket, for_users)

    async def start_dispatcher(self) -> None:
        """Start the fake dispatcher."""
        table = Table(trusted=True)
        table.on_call(control.REMOVE_SERVICE, self.backend.remove_service)
        table.on_call(session.HEARTBEAT, self.backend.beat)
        table.on_feed(session.SESSION, self.backend.open_session)
        table.on_feed(control.WATCH, self.backend.watch)
        table.on_feed(logs.SUBSCRIBE, self.backend.subscribe)
        self.dispatcher = MemoryBus(self.network, host=self.host)
        await self.dispatcher.listen_local(self.settings.socket("dispatcher"), table)

    def follow(self, leader: ManagerPeer | None) -> None:
        """Set the leader in every process."""
        self.backend.leader = leader
        self.raft.follow_leader(leader)

    async def user(self) -> Connection:
        """Return a connection to the control socket."""
        return await MemoryBus(self.network, host=self.host).dial(LocalAddress(path=self.settings.control_socket))

    async def node(self, caller: Caller) -> Connection:
        """Return a connection to the remote API."""
        bus = MemoryBus(self.network, caller, host="10.0.1.1")
        return await bus.dial(RemoteAddress(host=self.host, port=PORT, certificate=b"pem"))

    async def die(self) -> None:
        """Stop every process."""
        await self.half.close()
        for bus in (self.bus, self.dispatcher, self.inner):
            await bus.close()


@asynccontextmanager
async def swarm(directory: Path, size: int = 3) -> AsyncIterator[list[Manager]]:
    """Run managers m1 (the leader) to m<size>."""
    network = MemoryNetwork()
    managers = [Manager(network, directory, number) for number in range(1, size + 1)]
    peers = tuple(manager.peer for manager in managers)
    async with AsyncExitStack() as stack:
        for manager in managers:
            stack.push_async_callback(manager.die)
            await manager.open(peers)
        for manager in managers[1:]:
            manager.follow(managers[0].peer)
        yield managers


def worker_caller(name: str = "w1") -> Caller:
    return Caller(node_id=name, role=WORKER, cluster_id=CLUSTER, public_key=name.encode() * 16)


REMOVE = control.RemoveServiceRequest(service_id=ServiceId("web"))
BEAT = session.Heartbeat(session_id=SessionId("s"))


def test_control_socket_caller_gets_identity_of_local_manager(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 1) as (leader,):
            user = await leader.user()
            lie = Meta(caller=worker_caller(), forwarded=True, cause="c1", request_id="r1")
            await user.call(control.REMOVE_SERVICE, REMOVE, meta=lie)
            (context,) = leader.backend.seen
            assert (context.caller.node_id, context.caller.role) == ("m1", MANAGER)
            assert context.caller.addr == "uid:0"
            assert not context.meta.forwarded
            assert (context.meta.cause, context.meta.request_id) == ("c1", "r1")
            with pytest.raises(NotFound, match="no such service"):
                await user.call(control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=ServiceId("missing")))
            await user.close()

    run_async(scenario())


def test_follower_forwards_user_call_to_leader_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            user = await follower.user()
            await user.call(control.REMOVE_SERVICE, REMOVE)
            await user.call(control.REMOVE_SERVICE, REMOVE)
            for context in leader.backend.seen:
                assert context.caller.node_id == "m2"
                assert context.meta.forwarded
            assert len(leader.backend.seen) == 2
            await user.close()

    run_async(scenario())


def test_follower_redirects_agent_to_leader(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            agent = await follower.node(worker_caller())
            with pytest.raises(Unavailable) as caught:
                await agent.call(session.HEARTBEAT, BEAT)
            assert caught.value.details.leader == "m1"
            assert caught.value.details.leader_addr == leader.peer.addr
            assert not leader.backend.seen
            await agent.close()
            agent = await leader.node(worker_caller())
            await agent.call(session.HEARTBEAT, BEAT)
            assert leader.backend.seen[0].caller == msgspec.structs.replace(worker_caller(), addr="10.0.1.1")
            await agent.close()

    run_async(scenario())


def test_join_request_is_forwarded_with_authenticated_key(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            joiner = await follower.node(Caller(public_key=b"k" * 32))
            issued = await joiner.call(identity.ISSUE, identity.IssueRequest(token="t"))
            assert issued.certificate == b"k" * 32
            (context,) = leader.backend.seen
            assert context.caller.role == ""
            assert context.caller.addr == "10.0.1.1"
            with pytest.raises(Unauthenticated):
                await joiner.call(session.HEARTBEAT, BEAT)
            await joiner.close()

    run_async(scenario())


def test_only_forwarding_manager_can_act_for_another_caller(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 1) as (leader,):
            stamp = Meta(caller=leader.caller, forwarded=True)
            worker = await leader.node(worker_caller())
            with pytest.raises(PermissionDenied):
                await worker.call(session.HEARTBEAT, BEAT, meta=stamp)
            with pytest.raises(PermissionDenied):
                await worker.call(control.REMOVE_SERVICE, REMOVE)
            assert not leader.backend.seen
            await worker.close()

    run_async(scenario())


def test_removed_node_is_disconnected_and_denied_through_other_managers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 1) as (leader,):
            gone = worker_caller("gone")
            agent = await leader.node(gone)
            await agent.call(session.HEARTBEAT, BEAT)
            leader.half.revoke_public_keys(frozenset({gone.public_key}))
            await agent.wait_lost()
            with pytest.raises(SwarmError):
                await leader.node(gone)
            other = await leader.node(Caller(node_id="m7", role=MANAGER, cluster_id=CLUSTER, public_key=b"7" * 32))
            with pytest.raises(PermissionDenied, match="removed"):
                await other.call(session.HEARTBEAT, BEAT, meta=Meta(caller=gone, forwarded=True))
            assert len(leader.backend.seen) == 1
            await other.close()

    run_async(scenario())


def test_request_waits_for_new_leader_and_is_forwarded(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, next_leader):
            user = await follower.user()
            await user.call(control.REMOVE_SERVICE, REMOVE)
            await leader.die()
            request = asyncio.gather(user.call(control.REMOVE_SERVICE, REMOVE))
            await eventually(lambda: len(follower.backend.seen) >= 2)
            assert not request.done()
            next_leader.follow(None)
            follower.follow(next_leader.peer)
            await request
            assert len(next_leader.backend.seen) == 1
            await user.close()

    run_async(scenario())


def test_request_waits_until_local_manager_becomes_leader(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            await leader.die()
            follower.follow(ManagerPeer(node_id=NodeId(""), addr=""))
            user = await follower.user()
            request = asyncio.gather(user.call(control.REMOVE_SERVICE, REMOVE))
            await eventually(lambda: follower.backend.seen)
            follower.follow(None)
            await request
            await user.close()

    run_async(scenario())


def test_call_is_forwarded_at_most_one_hop(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, confused):
            follower.follow(confused.peer)
            user = await follower.user()
            request = asyncio.gather(user.call(control.REMOVE_SERVICE, REMOVE))
            await eventually(lambda: confused.backend.seen)
            assert not leader.backend.seen, "a manager that isn't the leader must not forward the call again"
            follower.follow(leader.peer)
            await request
            assert len(leader.backend.seen) == 1
            await user.close()

    run_async(scenario())


def test_no_leader_error_arrives_before_deadline(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 2) as (_, follower):
            follower.follow(ManagerPeer(node_id=NodeId(""), addr=""))
            user = await follower.user()
            loop = asyncio.get_running_loop()
            started_at = loop.time()
            with pytest.raises(Unavailable) as caught:
                await user.call(control.REMOVE_SERVICE, REMOVE, timeout_s=0.3)
            assert not caught.value.details.maybe_executed
            assert loop.time() - started_at < 1.0
            await user.close()

    run_async(scenario())


@pytest.mark.parametrize("request_id", ["", "r1"])
def test_possibly_executed_call_is_retried_only_when_it_has_request_id(tmp_path: Path, request_id: str) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, next_leader):
            leader.backend.hold = asyncio.Event()
            user = await follower.user()
            request = asyncio.gather(
                user.call(control.REMOVE_SERVICE, REMOVE, meta=Meta(request_id=request_id)), return_exceptions=True
            )
            await eventually(lambda: leader.backend.seen)
            leader.network.cut(leader.host, follower.host)
            await leader.die()
            next_leader.follow(None)
            follower.follow(next_leader.peer)
            (outcome,) = await request
            if request_id:
                assert outcome == Empty()
                assert next_leader.backend.seen[0].meta.request_id == "r1"
            else:
                assert isinstance(outcome, Unavailable)
                assert outcome.details.maybe_executed
                assert not next_leader.backend.seen
            await user.close()

    run_async(scenario())


def test_error_says_call_may_have_executed_when_leader_dies_before_responding(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            leader.backend.hold = asyncio.Event()
            user = await follower.user()
            meta = Meta(request_id="r1")
            request = asyncio.gather(
                user.call(control.REMOVE_SERVICE, REMOVE, timeout_s=1.0, meta=meta), return_exceptions=True
            )
            await eventually(lambda: leader.backend.seen)
            leader.network.cut(leader.host, follower.host)
            await leader.die()
            follower.follow(ManagerPeer(node_id=NodeId(""), addr=""))
            (outcome,) = await request
            assert isinstance(outcome, Unavailable)
            assert outcome.details.maybe_executed
            await user.close()

    run_async(scenario())


def test_user_call_waits_and_agent_call_fails_while_dispatcher_restarts(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 1) as (leader,):
            user, agent = await leader.user(), await leader.node(worker_caller())
            await user.call(control.REMOVE_SERVICE, REMOVE)
            await leader.dispatcher.close()
            with pytest.raises(Unavailable):
                await agent.call(session.HEARTBEAT, BEAT)
            request = asyncio.gather(user.call(control.REMOVE_SERVICE, REMOVE))
            await asyncio.wait([request], timeout=0.1)
            assert not request.done()
            await leader.start_dispatcher()
            await request
            await agent.call(session.HEARTBEAT, BEAT)
            await user.close()
            await agent.close()

    run_async(scenario())


def test_stream_is_forwarded_undecoded_and_closed_when_client_leaves(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            for connection in (await leader.node(worker_caller()), await follower.user()):
                async with connection.open(
                    session.SESSION, session.SessionRequest(description=NodeDescription())
                ) as items:
                    found = [(await anext(items)).session_id, (await anext(items)).session_id]
                assert found == ["0", "1"]
                await connection.close()
                await eventually(lambda: leader.backend.feeds_closed == len(leader.backend.seen))
            assert leader.backend.seen[1].caller.node_id == "m2"
            agent = await follower.node(worker_caller())
            with pytest.raises(Unavailable) as caught:
                async with agent.open(session.SESSION, session.SessionRequest(description=NodeDescription())) as items:
                    await anext(items)
            assert caught.value.details.leader == "m1"
            await agent.close()

    run_async(scenario())


def test_redirect_includes_address_and_certificate_of_leader(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            agent = await follower.node(worker_caller())
            with pytest.raises(Unavailable) as caught:
                async with agent.open(session.SESSION, session.SessionRequest(description=NodeDescription())) as items:
                    await anext(items)
            details = caught.value.details
            assert (details.leader_addr, details.leader_certificate) == (leader.peer.addr, leader.peer.certificate)
            await agent.close()

    run_async(scenario())


def test_forwarded_stream_stays_open_when_leader_renews_its_certificate(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path) as (leader, follower, _):
            user = await follower.user()
            async with user.open(session.SESSION, session.SessionRequest(description=NodeDescription())) as items:
                await anext(items)
                renewed = msgspec.structs.replace(leader.peer, certificate=b"renewed")
                follower.raft.set_managers("m1", "m2", "m3")
                follower.follow(renewed)
                await eventually(lambda: follower.half._leadership.peer("m1", "") == renewed)
                await user.call(control.REMOVE_SERVICE, REMOVE)
                assert leader.backend.feeds_closed == 0
            await user.close()

    run_async(scenario())


def test_join_endpoint_serves_current_roots_and_managers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 2) as (leader, other):
            visitor = MemoryBus(leader.network, host="10.0.9.9")
            join_reply = await fetch_join_info(visitor, HostPort(leader.host, PORT + 1))
            assert join_reply.roots == b"the roots"
            assert join_reply.managers == (leader.peer, other.peer)
            node = leader.half._runtime.node
            assert isinstance(node, FakeNode)
            node.facts = msgspec.structs.replace(leader.facts, managers=(leader.peer,))
            leader.half.refresh_join_info()
            assert (await fetch_join_info(visitor, HostPort(leader.host, PORT + 1))).managers == (leader.peer,)

    run_async(scenario())


def test_worker_rejects_control_calls_and_lists_manager_addresses(tmp_path: Path) -> None:
    async def scenario() -> None:
        network = MemoryNetwork()
        bus = MemoryBus(network, worker_caller(), host="10.0.1.1")
        table = Table(trusted=True)
        reject_manager_methods(table, lambda: ("10.0.0.1:4242", "10.0.0.2:4242"))
        await bus.listen_local("control.sock", table)
        user = await bus.dial(LocalAddress(path="control.sock"))
        for method in list_declared_methods(control):
            with pytest.raises(FailedPrecondition, match=r"ask a manager \(10\.0\.0\.1:4242, 10\.0\.0\.2:4242\)"):
                await _try(user, method.name, is_call=isinstance(method, Call))
        await bus.close()

    run_async(scenario())


async def _try(user: Connection, name: str, *, is_call: bool) -> None:
    if is_call:
        await user.call_raw(name, b"", timeout_s=5.0, meta=None)
        return
    async with user.open_raw(name, b"") as items:
        await anext(items)
