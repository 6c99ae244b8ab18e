"""Tests which peers CURVE admits, with which identity, and for how long.

Every rejection is tested over real sockets.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from swarmbus.kit.bus.api import Caller, Limits, Meta, RemoteAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.node_key import generate_key
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.bus.zmq_admission import CurveAuthenticator
from swarmbus.kit.bus.zmq_listener import ZmqListener
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    PermissionDenied,
    ResourceExhausted,
    SwarmError,
    Unauthenticated,
    Unavailable,
)
from swarmbus.kit.messages.method import MANAGER, WORKER
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.wire import frames
from tests.support.components.buses import (
    COUNT,
    ECHO,
    HIDDEN,
    JOIN,
    NOTIFY,
    SECRET,
    SECRET_SLOW,
    SLOW,
    Handlers,
    Word,
    count_connections,
)
from tests.support.fakes.pki import CLUSTER, Authority
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled


class World:
    """A listening manager and the peers that dial it."""

    def __init__(self, authority: Authority, manager: Identity, server: ZmqBus, listener: ZmqListener) -> None:
        self.authority = authority
        self.manager = manager
        self.server = server
        self.listener = listener
        self.handlers = Handlers()
        self.buses: list[ZmqBus] = []

    def address(self, certificate: bytes = b"") -> RemoteAddress:
        host, port = parse_address(self.listener.endpoint)
        return RemoteAddress(host=host, port=port, certificate=certificate or self.manager.certificate)

    async def dial(self, identity: Identity, certificate: bytes = b"") -> Connection:
        bus = ZmqBus(identity, clock=SystemClock(), process="tester")
        self.buses.append(bus)
        return await bus.dial(self.address(certificate))


@asynccontextmanager
async def world(limits: Limits | None = None) -> AsyncIterator[World]:
    authority = Authority()
    manager = authority.manager()
    server = ZmqBus(manager, clock=SystemClock(), limits=limits)
    handlers = Handlers()
    listener = await server.listen_remote("127.0.0.1", 0, handlers.table())
    made = World(authority, manager, server, listener)
    made.handlers = handlers
    try:
        yield made
    finally:
        for bus in made.buses:
            await bus.close()
        await server.close()


async def assert_rejected(on: World, identity: Identity, error: type[SwarmError], match: str) -> None:
    with pytest.raises(error, match=match):
        await on.dial(identity)
    await eventually(lambda: not on.listener.connections)


def test_demotion_aborts_manager_only_calls_and_keeps_other_calls() -> None:
    async def check() -> None:
        async with world() as on:
            connection = await on.dial(on.authority.manager("manager-2"))
            secret, slow = (asyncio.ensure_future(connection.call(each, Word())) for each in (SECRET_SLOW, SLOW))
            await eventually(lambda: on.handlers.slow == 2)
            on.listener.demote("manager-2")
            with pytest.raises(PermissionDenied, match="is not a manager"):
                await secret
            on.handlers.released.set()
            assert await slow == Word()

    run_async(check())


def test_both_peers_are_identified_by_certificate() -> None:
    async def check() -> None:
        async with world() as on:
            worker = on.authority.worker("worker-9")
            connection = await on.dial(worker)
            assert connection.peer == Caller(
                node_id="manager-1",
                role=MANAGER,
                cluster_id=CLUSTER,
                public_key=on.manager.public_key,
                certified_at=on.manager.not_before,
            )
            await connection.call(ECHO, Word())
            assert on.handlers.contexts[0].caller == Caller(
                node_id="worker-9",
                role=WORKER,
                cluster_id=CLUSTER,
                addr="127.0.0.1",
                public_key=worker.public_key,
                certified_at=worker.not_before,
                process="tester",
            )

    run_async(check())


def test_certificate_from_another_ca_is_rejected() -> None:
    async def check() -> None:
        async with world() as on:
            outsider = Authority()
            key = generate_key()
            identity = Identity(key, outsider.issue("evil", MANAGER, public_key=key.public), outsider.pem)
            identity.check = on.authority.manager().check  # type: ignore[method-assign]  # the attacker does not check
            await assert_rejected(on, identity, Unauthenticated, "is not signed by this cluster's root")

    run_async(check())


def test_certificate_with_mismatched_key_is_rejected() -> None:
    async def check() -> None:
        async with world() as on:
            thief = on.authority.worker("thief")
            thief.certificate = on.authority.manager("manager-2").certificate
            await assert_rejected(on, thief, Unauthenticated, "for a different key")

    run_async(check())


def test_expired_certificate_is_rejected() -> None:
    async def check() -> None:
        async with world() as on:
            await assert_rejected(on, on.authority.identity("late", days=-0.01), Unavailable, "expired")
            on.server.set_identity(on.authority.identity("manager-1", MANAGER, key=on.manager.key, days=-0.01))
            with pytest.raises(Unavailable, match="manager-1 has expired"):
                await on.dial(on.authority.worker())

    run_async(check())


def test_certificate_from_another_cluster_is_rejected() -> None:
    async def check() -> None:
        async with world() as on:
            other = on.authority.identity("other", cluster="cluster-2")
            other.cluster_id = ""
            await assert_rejected(on, other, PermissionDenied, "another cluster")

    run_async(check())


def test_malformed_certificate_is_rejected() -> None:
    async def check() -> None:
        async with world() as on:
            for junk in (b"junk", b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"):
                worker = on.authority.worker()
                worker.certificate = junk
                await assert_rejected(on, worker, Unauthenticated, "cannot be read")

    run_async(check())


def test_anonymous_caller_can_call_only_public_methods_and_is_identified_by_key() -> None:
    async def check() -> None:
        async with world() as on:
            joiner = Identity.joining(on.authority.pem)
            connection = await on.dial(joiner)
            assert await connection.call(JOIN, Word(number=1)) == Word(number=1)
            caller = on.handlers.contexts[0].caller
            assert (caller.role, caller.node_id, caller.public_key) == ("", "", joiner.public_key)
            for method in (ECHO, SECRET, HIDDEN):
                with pytest.raises(Unauthenticated):
                    await connection.call(method, Word())
            with pytest.raises(Unauthenticated):
                async with connection.open(COUNT, Word(number=1)) as items:
                    await anext(items)
            connection.cast(NOTIFY, Word(number=1))
            await connection.call(JOIN, Word())
            assert on.handlers.notified == []

    run_async(check())


def test_remote_calls_are_limited_by_role_and_cannot_reach_internal_methods() -> None:
    async def check() -> None:
        async with world() as on:
            worker = await on.dial(on.authority.worker())
            manager = await on.dial(on.authority.manager("manager-2"))
            await worker.call(ECHO, Word())
            await manager.call(SECRET, Word())
            with pytest.raises(PermissionDenied, match="not allowed for the role swarm-worker"):
                await worker.call(SECRET, Word())
            for connection in (worker, manager):
                with pytest.raises(PermissionDenied):
                    await connection.call(HIDDEN, Word())

    run_async(check())


def test_only_forwarding_manager_can_call_on_behalf_of_another_node() -> None:
    async def check() -> None:
        async with world() as on:
            other_caller = Caller(node_id="worker-7", role=WORKER, cluster_id=CLUSTER)
            forged = Caller(node_id="boss", role=MANAGER, cluster_id=CLUSTER)
            worker = await on.dial(on.authority.worker("worker-1"))
            manager = await on.dial(on.authority.manager("manager-2"))
            with pytest.raises(PermissionDenied):
                await worker.call(SECRET, Word(), meta=Meta(caller=forged, forwarded=True))
            await worker.call(ECHO, Word(), meta=Meta(caller=forged, forwarded=True))
            await manager.call(ECHO, Word(), meta=Meta(caller=other_caller))
            await manager.call(ECHO, Word(), meta=Meta(caller=other_caller, forwarded=True))
            with pytest.raises(PermissionDenied):
                await manager.call(SECRET, Word(), meta=Meta(caller=other_caller, forwarded=True))
            with pytest.raises(Unauthenticated):
                await manager.call(SECRET, Word(), meta=Meta(caller=Caller(), forwarded=True))
            names = [context.caller.node_id for context in on.handlers.contexts]
            assert names == ["worker-1", "manager-2", "worker-7"]
            assert on.handlers.contexts[2].peer.node_id == "manager-2"

    run_async(check())


def test_peer_with_revoked_key_is_disconnected_and_cannot_reconnect() -> None:
    async def check() -> None:
        async with world() as on:
            worker = on.authority.worker("worker-1")
            connection = await on.dial(worker)
            other = await on.dial(on.authority.worker("worker-2"))
            async with asyncio.TaskGroup() as group:
                group.create_task(_expect(Unavailable, connection))
                await eventually(lambda: on.handlers.slow == 1)
                on.listener.revoke(worker.public_key)
            assert isinstance(await connection.wait_lost(), Unauthenticated)
            await eventually(lambda: on.handlers.cancelled == 1)
            with pytest.raises(Unauthenticated):
                await on.dial(worker)
            assert await other.call(ECHO, Word(number=3)) == Word(number=3)
            await eventually(lambda: count_connections(on.listener) == 1)

    run_async(check())


def test_key_that_is_revoked_after_handshake_is_rejected_at_hello() -> None:
    peer = Authority().manager()
    admission = CurveAuthenticator(lambda: peer, SystemClock(), grace_s=0)
    user_id = admission.authenticate("", b"CURVE", [peer.public_key])
    admission.revoke(peer.public_key)
    assert not admission.authenticate("", b"CURVE", [peer.public_key])
    with pytest.raises(Unauthenticated, match="revoked"):
        admission.check_hello(frames.Hello(frames.VERSION, frames.VERSION, peer.certificate, ""), user_id, "127.0.0.1")


def test_revoked_peer_is_disconnected_when_it_ignores_goaway() -> None:
    async def check() -> None:
        async with world() as on:
            worker = on.authority.worker("worker-1")
            connection = await on.dial(worker)
            connection.feed = lambda data: None  # type: ignore[method-assign]  # a peer that ignores GOAWAY
            on.listener.revoke(worker.public_key)
            async with asyncio.timeout(scaled(5)):
                assert isinstance(await connection.wait_lost(), Unavailable)
            await eventually(lambda: not count_connections(on.listener))

    run_async(check())


def test_oldest_unauthenticated_connection_is_evicted_for_valid_peer() -> None:
    async def check() -> None:
        async with world(Limits(pending_peers_max=3)) as on:
            address = parse_address(on.listener.endpoint)
            idle_connections = [await asyncio.open_connection(*address) for _ in range(4)]
            async with asyncio.timeout(scaled(5)):
                while await idle_connections[0][0].read(100):
                    pass
            worker = await on.dial(on.authority.worker())
            assert await worker.call(ECHO, Word()) == Word()
            for _, writer in idle_connections:
                writer.close()

    run_async(check())


def test_anonymous_peers_over_limit_are_rejected_until_others_disconnect() -> None:
    async def check() -> None:
        async with world(Limits(anonymous_peers_max=2, anonymous_calls_max=1)) as on:
            first = await on.dial(Identity.joining(on.authority.pem))
            await on.dial(Identity.joining(on.authority.pem))
            with pytest.raises(ResourceExhausted):
                await on.dial(Identity.joining(on.authority.pem))
            worker = await on.dial(on.authority.worker())
            assert await worker.call(ECHO, Word()) == Word()
            async with asyncio.TaskGroup() as group:
                waiting = group.create_task(first.call(SLOW, Word()))
                await eventually(lambda: on.handlers.slow == 1)
                with pytest.raises(ResourceExhausted):
                    await first.call(JOIN, Word())
                on.handlers.released.set()
                await waiting
            await first.close()
            await eventually(lambda: on.listener.connections._anonymous == 1)
            await on.dial(Identity.joining(on.authority.pem))

    run_async(check())


def test_anonymous_peer_has_smaller_frame_limit() -> None:
    async def check() -> None:
        async with world(Limits(anonymous_frame_bytes_max=2000)) as on:
            long = Word(text="x" * 3000)
            outsider = await on.dial(Identity.joining(on.authority.pem))
            with pytest.raises(ResourceExhausted):
                await outsider.call(JOIN, long)
            assert isinstance(await outsider.call(JOIN, Word()), Word)
            assert await (await on.dial(on.authority.worker())).call(ECHO, long) == long
            outsider.limits = replace(outsider.limits, frame_bytes_max=1 << 20)  # type: ignore[attr-defined]
            with pytest.raises(SwarmError):
                await outsider.call(JOIN, long)
            assert await outsider.wait_lost()

    run_async(check())


def test_dialer_rejects_worker_posing_as_manager() -> None:
    async def check() -> None:
        async with world() as on:
            worker = on.authority.worker("worker-1")
            with pytest.raises(PermissionDenied, match="not a manager"):
                await on.dial(on.authority.worker("worker-2"), worker.certificate)

    run_async(check())


def test_dialer_rejects_manager_from_another_ca() -> None:
    async def check() -> None:
        async with world() as on:
            with pytest.raises(Unauthenticated):
                await on.dial(on.authority.worker(), Authority().manager().certificate)
            with pytest.raises(Unauthenticated):
                await on.dial(Identity.joining(on.authority.pem), Authority().manager().certificate)

    run_async(check())


def test_handshake_fails_when_server_is_not_owner_of_expected_certificate() -> None:
    async def check() -> None:
        async with world() as on:
            with pytest.raises((Unavailable, DeadlineExceeded)):
                await on.dial(on.authority.worker(), on.authority.manager("manager-2").certificate)
            await eventually(lambda: not count_connections(on.listener))

    run_async(check())


def test_renewed_certificate_applies_to_new_peers_and_keeps_connections() -> None:
    async def check() -> None:
        async with world() as on:
            before = await on.dial(on.authority.worker("worker-1"))
            renewed = on.authority.identity("manager-1", MANAGER, key=on.manager.key, days=30)
            on.server.set_identity(renewed)
            after = await on.dial(on.authority.worker("worker-2"))
            assert on.listener._admission.certificate() == renewed.certificate
            for connection in (before, after):
                assert await connection.call(ECHO, Word()) == Word()

    run_async(check())


def test_listener_keeps_serving_original_certificate_when_node_gets_new_key() -> None:
    async def check() -> None:
        async with world() as on:
            on.server.set_identity(on.authority.manager("manager-1"))
            connection = await on.dial(on.authority.worker())
            assert await connection.call(ECHO, Word()) == Word()
            assert connection.peer.public_key == on.manager.public_key

    run_async(check())


def test_peer_with_certificate_from_new_root_ca_is_admitted_after_root_rotation() -> None:
    async def check() -> None:
        async with world() as on:
            second = Authority()
            key = generate_key()
            bundle = on.authority.pem + second.pem
            newcomer = Identity(key, second.issue("worker-5", public_key=key.public), bundle)
            await assert_rejected(on, newcomer, Unauthenticated, "root")
            on.server.set_identity(Identity(on.manager.key, on.manager.certificate, bundle))
            connection = await on.dial(newcomer)
            assert await connection.call(ECHO, Word()) == Word()

    run_async(check())


def test_remote_listener_requires_certificate() -> None:
    async def check() -> None:
        authority = Authority()
        for identity in (None, Identity.joining(authority.pem)):
            bus = ZmqBus(identity, clock=SystemClock())
            with pytest.raises(FailedPrecondition):
                await bus.listen_remote("127.0.0.1", 0, Handlers().table())
            await bus.close()

    run_async(check())


async def _expect(error: type[SwarmError], connection: Connection) -> None:
    with pytest.raises(error):
        await connection.call(SLOW, Word())
