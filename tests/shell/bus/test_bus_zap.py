"""CURVE fails open. These tests check libzmq's behavior with and without a ZAP handler, and that our listeners fail
closed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
import zmq

from swarmbus.kit.bus.node_key import generate_key
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.bus.zmq_socket import ZAP_ENFORCE_DOMAIN
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import encode_frame
from tests.support.components.buses import count_connections
from tests.support.fakes.pki import Authority
from tests.support.running import run_async
from tests.support.waiting import eventually

ARRIVES_WITHIN_MS = 5000
NEVER_ARRIVES_WITHIN_MS = 400


_REJECTED_EVENTS = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_DISCONNECTED
"""The event that a peer sees depends on whether it read the greeting before the connection closed."""


def admitted(enforce: int, domain: bytes, *, handler: bool, mechanism: str, timeout_ms: int) -> bool:
    """Return whether an unknown peer's message reaches a CURVE or NULL server with these settings."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    server_key, client_key = generate_key(), generate_key()
    zap = context.socket(zmq.REP)
    server = context.socket(zmq.ROUTER)
    client = context.socket(zmq.DEALER)
    try:
        if handler:
            zap.bind("inproc://zeromq.zap.01")
        server.setsockopt(ZAP_ENFORCE_DOMAIN, enforce)
        if domain:
            server.setsockopt(zmq.ZAP_DOMAIN, domain)
        if mechanism == "CURVE":
            server.setsockopt(zmq.CURVE_SERVER, 1)
            server.setsockopt(zmq.CURVE_SECRETKEY, server_key.secret)
            client.setsockopt(zmq.CURVE_SERVERKEY, server_key.public)
            client.setsockopt(zmq.CURVE_PUBLICKEY, client_key.public)
            client.setsockopt(zmq.CURVE_SECRETKEY, client_key.secret)
        server.bind("tcp://127.0.0.1:*")
        client.connect(server.getsockopt_string(zmq.LAST_ENDPOINT).rstrip("\0"))
        client.send(b"let me in")
        return _arrives(zap, server, handler=handler, timeout_ms=timeout_ms)
    finally:
        context.destroy(linger=0)


def _arrives(zap: zmq.Socket[bytes], server: zmq.Socket[bytes], *, handler: bool, timeout_ms: int) -> bool:
    poller = zmq.Poller()
    poller.register(server, zmq.POLLIN)
    if handler:
        poller.register(zap, zmq.POLLIN)
    while ready := dict(poller.poll(timeout_ms)):
        if server in ready:
            return True
        question = zap.recv_multipart()
        zap.send_multipart((b"1.0", question[1], b"400", b"no", b"", b""))
    return False


@pytest.mark.parametrize(
    ("enforce", "domain", "handler", "curve_admitted", "null_admitted"),
    [
        (0, b"", False, True, True),
        (0, b"cluster", False, True, True),
        (0, b"", True, False, True),
        (0, b"cluster", True, False, False),
        (1, b"", True, True, True),
        (1, b"cluster", False, False, False),
        (1, b"cluster", True, False, False),
    ],
)
def test_libzmq_admits_or_rejects_unknown_peer_depending_on_zap_configuration(
    enforce: int, domain: bytes, handler: bool, curve_admitted: bool, null_admitted: bool
) -> None:
    for mechanism, expected in (("CURVE", curve_admitted), ("NULL", null_admitted)):
        timeout_ms = ARRIVES_WITHIN_MS if expected else NEVER_ARRIVES_WITHIN_MS
        arrived = admitted(enforce, domain, handler=handler, mechanism=mechanism, timeout_ms=timeout_ms)
        assert arrived is expected, mechanism


def test_every_listener_enforces_zap_domain_and_has_handler() -> None:
    async def check() -> None:
        bus = ZmqBus(Authority().manager(), clock=SystemClock())
        try:
            domains = set()
            for _ in range(2):
                watched = (await bus.listen_remote("127.0.0.1", 0, Table()))._socket
                assert watched.getsockopt(ZAP_ENFORCE_DOMAIN) == 1
                assert watched.getsockopt(zmq.CURVE_SERVER) == 1
                domains.add(watched.getsockopt(zmq.ZAP_DOMAIN))
            assert b"" not in domains
            assert len(domains) == 2, "each listener has a domain of its own"
        finally:
            await bus.close()

    run_async(check())


def test_listener_rejects_all_peers_without_zap_handler() -> None:
    async def check() -> None:
        authority = Authority()
        manager = authority.manager()
        bus = ZmqBus(manager, clock=SystemClock())
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        try:
            listener = await bus.listen_remote("127.0.0.1", 0, Table())
            assert bus._zap is not None
            bus._zap.close()
            worker = authority.worker()
            dealer = context.socket(zmq.DEALER)
            dealer.setsockopt(zmq.CURVE_SERVERKEY, manager.public_key)
            dealer.setsockopt(zmq.CURVE_PUBLICKEY, worker.key.public)
            dealer.setsockopt(zmq.CURVE_SECRETKEY, worker.key.secret)
            dealer.connect(f"tcp://{listener.endpoint}")
            hello = frames.Hello(frames.VERSION, frames.VERSION, worker.certificate)
            dealer.send(encode_frame(hello))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(NEVER_ARRIVES_WITHIN_MS / 1000):
                    await asyncio.to_thread(dealer.poll, NEVER_ARRIVES_WITHIN_MS * 2)
            assert not listener._peers, "no peer may be admitted, despite retries"
        finally:
            context.destroy(linger=0)
            await bus.close()

    run_async(check())


def test_unencrypted_peer_is_rejected() -> None:
    async def check() -> None:
        bus = ZmqBus(Authority().manager(), clock=SystemClock())
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        try:
            listener = await bus.listen_remote("127.0.0.1", 0, Table())
            host, port = parse_address(listener.endpoint)
            dealer = context.socket(zmq.DEALER)
            monitor = dealer.get_monitor_socket(_REJECTED_EVENTS)
            dealer.connect(f"tcp://{host}:{port}")
            with suppress(zmq.Again):  # The peer may already be rejected, and a blocking send would never return.
                dealer.send(encode_frame(frames.Hello(1, 1)), zmq.NOBLOCK)
            await eventually(lambda: monitor.poll(0))
            await eventually(lambda: not count_connections(listener))
            dealer.disable_monitor()
            monitor.close(0)
        finally:
            context.destroy(linger=0)
            await bus.close()

    run_async(check())
