"""Tests the gateway mesh with two nodes' data planes, including callers without a certificate of the cluster."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import os
import random
import signal
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from swarmbus.ca.core.issuance import RootCaMaterial
from swarmbus.ca.shell.crypto import create_root_ca
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address, parse
from swarmbus.gateway.plane.mesh.connector import ACCEPTED, DATAGRAMS, REJECTED, RelayHeader, encode_relay_header
from swarmbus.gateway.plane.messages import RetireWorkerCommand
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.shell import worker_link
from swarmbus.kit.messages.routes import Backend
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import ProxyVersion
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.processes import wait_for_exit
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import (
    CLUSTER,
    HOST,
    NextBuild,
    Plane,
    PlaneClient,
    backend,
    halted,
    identity,
    make_run_dir,
    plane,
    request_once,
    route,
    serving,
    tasks,
)
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

pytestmark = pytest.mark.ci

NO_RESPONSE = b"\0"
"""The result of ``call_gateway`` if the gateway closes the connection without responding."""


@dataclass(frozen=True, kw_only=True)
class TwoNodes:
    """A near node that clients connect to, and a far node that runs the tasks."""

    near: Plane
    far: Plane
    root: RootCaMaterial

    def far_backend(self, name: str, port: int) -> Backend:
        """Return the route table entry for a task on the far node."""
        return Backend(
            task_id=backend(name, port).task_id,
            node_id=NodeId("n2"),
            addr=HOST,
            port=port,
            is_private=True,
            via=f"{HOST}:{self.far.plane.mesh_port}",
        )

    async def show(self, port: int, *backends: Backend, ingress: IngressConfig | None = None) -> None:
        """Publish a port. Only the near node listens on it, because both nodes have the same address in this test."""
        for node in (self.far, self.near):
            await node.show(route(port, *backends, ingress=ingress, nodes=(NodeId("n1"),)))


@asynccontextmanager
async def two_nodes(directory: Path) -> AsyncIterator[TwoNodes]:
    """Run two data planes with certificates from the same root."""
    root = create_root_ca(SystemClock().wall())
    first, second = (make_run_dir(directory / name, CLUSTER) for name in "12")
    async with plane(first, node="n1") as near, plane(second, node="n2") as far:
        near.plane.set_mesh_identity(identity(directory / "id1", root, "n1"))
        far.plane.set_mesh_identity(identity(directory / "id2", root, "n2"))
        yield TwoNodes(near=near, far=far, root=root)


def test_remote_task_is_reached_through_its_gateway(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            await nodes.show(port, nodes.far_backend("a", task.port))
            assert [await request_once(port) for _ in range(5)] == ["a"] * 5
            (counts,) = await nodes.far.plane.collect_counters()
            assert counts.tasks[f"a@{port}/tcp"]["connections"] == 5, (
                "the remote gateway must have connected to the task"
            )

    run_async(scenario())


def test_client_address_is_forwarded_through_mesh(tmp_path: Path) -> None:
    async def echo_client_address(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        data = b""
        while (header := parse(data)) is None:
            data += await reader.readexactly(1)
        writer.write(f"{header.source} {header.destination}\n".encode())
        await writer.drain()
        await reader.read()

    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, serving(echo_client_address) as task_port:
            ingress = IngressConfig(proxy_to=ProxyVersion.V2)
            await nodes.show(port, nodes.far_backend("a", task_port), ingress=ingress)
            visitor = await PlaneClient.connect(port)
            own = Address(*visitor.writer.get_extra_info("sockname"))
            assert await visitor.reader.readline() == f"{own} {Address(HOST, port)}\n".encode()
            await visitor.disconnect()

    run_async(scenario())


@pytest.mark.parametrize("size", [1, 15_999, 16_001, 5_000_003])
def test_bulk_data_arrives_intact_in_both_directions_concurrently(tmp_path: Path, size: int) -> None:
    content = random.Random(size).randbytes(size)
    digest = hashlib.sha256(content).hexdigest()

    async def scenario() -> None:
        port = free_port()
        seen: list[str] = []

        async def exchange(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            sending = asyncio.gather(_send_all(writer, content))
            seen.append(await _digest(reader))
            await sending

        async with two_nodes(tmp_path) as nodes, serving(exchange) as task_port:
            await nodes.show(port, nodes.far_backend("a", task_port))
            visitor = await PlaneClient.connect(port)
            sending = asyncio.gather(_send_all(visitor.writer, content))
            assert await _digest(visitor.reader) == digest
            await sending
            await eventually(lambda: seen == [digest])
            await visitor.disconnect()

    run_async(scenario())


def test_half_close_keeps_other_direction_open(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            await nodes.show(port, nodes.far_backend("a", task.port))
            visitor = await PlaneClient.connect(port)
            visitor.writer.write(b"one\ntwo\n")
            visitor.writer.write_eof()
            assert await visitor.reader.read() == b"a:one\na:two\nbye\n"
            await visitor.disconnect()

    run_async(scenario())


def test_mid_stream_reset_is_forwarded_as_reset(tmp_path: Path) -> None:
    async def reset_midway(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"half of the ans")
        await writer.drain()
        await reader.readline()
        sock = writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()

    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, serving(reset_midway) as task_port:
            await nodes.show(port, nodes.far_backend("a", task_port))
            visitor = await PlaneClient.connect(port)
            visitor.writer.write(b"question\n")
            assert await visitor.reader.readexactly(15) == b"half of the ans"
            visitor.writer.write(b"now\n")
            with pytest.raises(ConnectionResetError):
                await visitor.reader.read()
            await visitor.disconnect()

    run_async(scenario())


def test_client_fails_over_without_error_when_remote_task_is_dead(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("dead", "well") as (dead, well):
            await dead.close()
            await nodes.show(port, nodes.far_backend("dead", dead.port), nodes.far_backend("well", well.port))
            assert {await request_once(port) for _ in range(20)} == {"well"}
            await dead.open()

    run_async(scenario())


def test_client_waits_until_remote_gateway_learns_of_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            far = nodes.far
            await far.show(route(free_port(), task.backend()))
            with peer_connection(tmp_path / "id1", far.plane.mesh_port, f"{port}/tcp", "a") as tls:
                for _ in range(3):  # by then, the far gateway has read the request
                    await far.plane.collect_counters()
                await far.show(route(port, nodes.far_backend("a", task.port), nodes=(NodeId("n1"),)))
                assert await asyncio.to_thread(read_response, tls) == ACCEPTED

    run_async(scenario())


def test_gateway_acknowledges_route_update_only_after_pending_dials_to_draining_task_finish(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("old", "new") as (old, new):
            near = nodes.near
            await nodes.show(port, nodes.far_backend("old", old.port))
            with halted(*nodes.far.pids):
                visitor = await PlaneClient.connect(port)
                request = asyncio.create_task(visitor.send_line())
                while not (await near.counts("old", port))["open"]:
                    pass
                drained = msgspec.structs.replace(nodes.far_backend("old", old.port), draining=True)
                showing = asyncio.create_task(near.show(route(port, drained, new.backend())))
                while not await near.counts("new", port):
                    pass
                assert await request_once(port) == "new", "the new table must be in use"
                assert near.confirmations[-1][0] < near.epoch, (
                    "the table must not be confirmed while the old task is in use"
                )
            await showing
            assert await request == "old"
            await visitor.disconnect()

    run_async(scenario())


@pytest.mark.parametrize("case", ["other cluster", "other CA", "other node"])
def test_peer_gateway_with_certificate_of_other_cluster_or_ca_is_not_used(tmp_path: Path, case: str) -> None:
    """Each case has its own gateways, because a connection that was opened with valid certificates stays in the pool."""

    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("far") as (far,):
            node, name = (nodes.near, "n1") if case == "other cluster" else (nodes.far, "n2")
            false_identity = identity(
                tmp_path / "false",
                create_root_ca(SystemClock().wall()) if case == "other CA" else nodes.root,
                "n3" if case == "other node" else name,
                cluster="cluster-2" if case == "other cluster" else CLUSTER,
            )
            node.plane.set_mesh_identity(false_identity)
            await nodes.show(port, nodes.far_backend("far", far.port))
            visitor = await PlaneClient.connect(port)
            assert await visitor.reader.read() == b""
            await visitor.disconnect()
            assert not far.greeted

            node.plane.set_mesh_identity(identity(tmp_path / "valid", nodes.root, name))
            await nodes.show(port, nodes.far_backend("far2", far.port))
            while not far.greeted:  # A handshake with the false certificate can still be in progress.
                visitor = await PlaneClient.connect(port)
                visitor.writer.write_eof()
                await visitor.reader.read()
                await visitor.disconnect()

    run_async(scenario())


def test_gateway_does_not_fall_back_to_plaintext_when_gateway_of_remote_task_is_unknown(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            without_gateway = msgspec.structs.replace(nodes.far_backend("a", task.port), via="")
            await nodes.show(port, without_gateway)
            visitor = await PlaneClient.connect(port)
            assert await visitor.reader.read() == b""
            await visitor.disconnect()
            assert not task.greeted

    run_async(scenario())


def test_caller_without_certificate_gets_no_response(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with two_nodes(tmp_path) as nodes:
            loop = asyncio.get_running_loop()
            address = (HOST, nodes.far.plane.mesh_port)
            with socket.create_connection(address) as plain:
                plain.setblocking(False)
                await loop.sock_sendall(plain, b"GET / HTTP/1.1\r\n\r\n" * 20)
                response = b"begin"
                try:
                    while response:
                        response = await loop.sock_recv(plain, 1000)
                        assert b"HTTP" not in response
                except ConnectionResetError:
                    response = b""
                assert response == b""
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            reader, writer = await asyncio.open_connection(*address, ssl=context)
            with pytest.raises(ssl.SSLError, match=r"(?i)certificate.required"):
                await reader.read()
            writer.transport.abort()

    run_async(scenario())


def test_gateway_relays_peer_connections_only_to_its_local_tasks(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a", "elsewhere") as (task, elsewhere):
            await nodes.show(port, nodes.far_backend("a", task.port), backend("elsewhere", elsewhere.port, node="n3"))
            for key, name in ((f"{port}/tcp", "elsewhere"), (f"{port}/tcp", "unknown"), ("1/tcp", "a"), ("mesh", "a")):
                response = await asyncio.to_thread(call_gateway, tmp_path / "id1", nodes.far.plane.mesh_port, key, name)
                assert response == REJECTED

    run_async(scenario())


def test_gateways_disconnect_removed_node_despite_valid_certificate(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, other_port = free_port(), free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a", "near") as (task, near):
            await nodes.show(port, nodes.far_backend("a", task.port))
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "a"
            mine = backend("near", near.port, node="n1")
            of_both = route(port, nodes.far_backend("a", task.port), nodes=(NodeId("n1"),))
            await nodes.near.show(of_both, route(other_port, mine), removed_nodes=(NodeId("n2"),))
            with pytest.raises(ConnectionResetError):
                await visitor.reader.read()
            await visitor.disconnect()
            greeted = task.greeted
            rejected = await PlaneClient.connect(port)
            assert await rejected.reader.read() == b"", "a removed node's gateway must no longer be used"
            await rejected.disconnect()
            assert task.greeted == greeted
            ours = nodes.near.plane.mesh_port
            call = functools.partial(call_gateway, tmp_path / "id2", ours, f"{other_port}/tcp", "near", node="n1")
            assert await asyncio.to_thread(call) == NO_RESPONSE
            await nodes.near.show(of_both, route(other_port, mine))
            assert await asyncio.to_thread(call) == ACCEPTED, "the certificate must still be valid"
            await eventually(lambda: near.greeted)

    run_async(scenario())


def test_connections_from_removed_node_are_closed_immediately(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            await nodes.show(port, nodes.far_backend("a", task.port))
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "a"
            routed = route(port, nodes.far_backend("a", task.port), nodes=(NodeId("n1"),))
            await nodes.far.show(routed, removed_nodes=(NodeId("n1"),))
            await eventually(lambda: not task.connections)
            with pytest.raises(ConnectionResetError):
                await visitor.reader.read()
            await visitor.disconnect()

    run_async(scenario())


@pytest.mark.parametrize("side", ["near", "far"])
def test_upgraded_gateway_serves_clients_before_it_has_routes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, side: str
) -> None:
    number = "1" if side == "near" else "2"

    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            remote = nodes.far_backend("a", task.port)
            await nodes.show(port, remote)
            old = getattr(nodes, side)
            await old.plane.detach()
            monkeypatch.setattr(worker_link, "BUILD", NextBuild())
            async with plane(old.plane._links[0].path.parent, node=f"n{number}") as new:
                new.plane.set_mesh_identity(identity(tmp_path / "renewed", nodes.root, f"n{number}"))
                async with asyncio.timeout(scaled(10)):
                    assert [await request_once(port) for _ in range(5)] == ["a"] * 5
                assert new.pids == old.pids
                await new.show(route(port, remote, nodes=(NodeId("n1"),)))
                assert await request_once(port) == "a"
                assert await wait_for_exit(old.pids[0], timeout_s=scaled(30))

    run_async(scenario())


@pytest.mark.parametrize("ending", ["drain", "crash"])
def test_gateway_without_routes_supervises_worker_from_other_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    monkeypatch.setattr("swarmbus.gateway.shell.data_plane_process.kill_worker", lambda *_: None)

    async def scenario() -> None:
        old = Plane(tmp_path, orphan_s=scaled(60))
        await old.plane.start()
        await old.show(route(free_port()))
        await old.plane.detach()
        monkeypatch.setattr(worker_link, "BUILD", NextBuild())
        async with plane(tmp_path) as new:
            if ending == "crash":
                os.kill(old.pids[0], signal.SIGKILL)
                await eventually(lambda: new.plane.problems.workers_lost and new.plane._links[0].up.is_set())
        assert await wait_for_exit(old.pids[0], timeout_s=scaled(10))

    run_async(scenario())


def test_release_whose_worker_cannot_start_fails_and_leaves_old_worker_serving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        port, old, broken = free_port(), Plane(tmp_path), Plane(tmp_path)
        async with tasks("a") as (task,):
            await old.plane.start()
            await old.show(route(port, task.backend()))
            await old.plane.detach()
            monkeypatch.setattr(worker_link, "BUILD", NextBuild())
            monkeypatch.setattr("swarmbus.gateway.shell.data_plane_process._SOURCE", str(tmp_path))
            with pytest.raises(RuntimeError, match="worker cannot start: ModuleNotFoundError"):
                await broken.plane.start()
            await broken.plane.detach()
            assert await request_once(port) == "a"
            async with plane(tmp_path) as rolled_back:
                assert rolled_back.pids == old.pids

    run_async(scenario())


@pytest.mark.parametrize("is_udp", [False, True])
def test_retired_worker_serves_gateway_that_had_only_connected_except_for_udp(tmp_path: Path, is_udp: bool) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            await nodes.show(port, nodes.far_backend("a", task.port))
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "a"
            link, mesh_port = nodes.far.plane._links[0], nodes.far.plane.mesh_port
            with connect_to_gateway(tmp_path / "id1", mesh_port) as tls:
                link.send(RetireWorkerCommand(60.0))
                while not await nodes.far.plane.collect_counters():  # The reply shows that the worker has retired.
                    continue
                request_task(tls, DATAGRAMS if is_udp else f"{port}/tcp", "a")
                try:
                    response = await asyncio.to_thread(read_response, tls)
                except OSError:
                    response = NO_RESPONSE
                assert response == (NO_RESPONSE if is_udp else ACCEPTED)
            await visitor.disconnect()

    run_async(scenario())


def call_gateway(files: Path, port: int, key: str, task: str, *, node: str = "n2") -> bytes:
    """Request a task from a gateway as a peer gateway would, and return the first byte of the response."""
    with peer_connection(files, port, key, task, node=node) as tls:
        return read_response(tls)


@contextmanager
def peer_connection(files: Path, port: int, key: str, task: str, *, node: str = "n2") -> Iterator[FramedTlsSocket]:
    """Request a task from a gateway as a peer gateway would, and yield the connection."""
    with connect_to_gateway(files, port, node=node) as tls:
        request_task(tls, key, task)
        yield tls


def request_task(tls: FramedTlsSocket, key: str, task: str) -> None:
    tls.send(encode_relay_header(RelayHeader(key, task, Address("192.0.2.1", 1), Address("192.0.2.2", 2))))


@contextmanager
def connect_to_gateway(files: Path, port: int, *, node: str = "n2") -> Iterator[FramedTlsSocket]:
    context = ssl.create_default_context(cafile=str(files / "roots"))
    context.load_cert_chain(files / "certificate", files / "key")
    with socket.create_connection((HOST, port), timeout=scaled(30)) as sock:
        tls = FramedTlsSocket(context.wrap_socket(sock, server_hostname=node))
        yield tls
        tls.close()


def read_response(tls: FramedTlsSocket) -> bytes:
    """Return the first byte of a gateway's response."""
    response = bytearray(1)
    tls.recv_into(response)
    return bytes(response)


async def _send_all(writer: asyncio.StreamWriter, content: bytes) -> None:
    for start in range(0, len(content), 1 << 18):
        writer.write(content[start : start + (1 << 18)])
        await writer.drain()
    writer.write_eof()


async def _digest(reader: asyncio.StreamReader) -> str:
    digest = hashlib.sha256()
    while block := await reader.read(1 << 18):
        digest.update(block)
    return digest.hexdigest()


def test_wildcard_listener_accepts_ipv4_and_ipv6_gateways(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with plane(tmp_path, host="::") as running:
            await eventually(lambda: running.plane.mesh_port)
            for host in ("127.0.0.1", "::1"):
                socket.create_connection((host, running.plane.mesh_port)).close()

    run_async(scenario())


def test_nodes_on_one_host_do_not_share_mesh_port(tmp_path: Path) -> None:
    """Otherwise, half of the connections would reach the wrong node."""
    port = free_port()
    for name in ("a", "b"):
        (tmp_path / name).mkdir()

    async def scenario() -> None:
        async with (
            plane(tmp_path / "a", workers=2, mesh_port=port) as first,
            plane(tmp_path / "b", node="n2", workers=2, mesh_port=port) as second,
        ):
            assert first.plane.mesh_port == port
            assert second.plane.mesh_port not in {0, port}

    run_async(scenario())


def test_mesh_listener_disconnects_peer_during_oversized_handshake(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with two_nodes(tmp_path) as nodes:
            # These TLS records carry the first 15 MiB of a 16 MiB ClientHello.
            record = b"\x16\x03\x01\x40\0" + b"\x01\xff\xff\xff".ljust(1 << 14, b"\0")
            with socket.create_connection((HOST, nodes.far.plane.mesh_port)) as peer:
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
                with pytest.raises(ConnectionError):
                    await asyncio.to_thread(peer.sendall, record * 960)

    run_async(scenario())
