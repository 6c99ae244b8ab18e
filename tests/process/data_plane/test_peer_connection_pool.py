"""Tests that connections between gateways are reused for consecutive clients, and that excess clients are queued."""

from __future__ import annotations

import asyncio
import random
import socket
from contextlib import ExitStack
from pathlib import Path

from swarmbus.gateway.plane.mesh.peer_pool import HANDSHAKES_MAX
from tests.process.data_plane.test_mesh import two_nodes
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, PlaneClient, backend, identity, request_once, tasks
from tests.support.running import run_async
from tests.support.seeds import SEED
from tests.support.waiting import eventually


def test_sequential_clients_share_peer_connection(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            await nodes.show(port, nodes.far_backend("a", task.port))
            for _ in range(20):
                assert await request_once(port) == "a"
                await eventually(lambda: not task.connections)
            (counts,) = await nodes.near.plane.collect_counters()
            assert counts.worker["calls"] < 5
            nodes.near.plane.set_mesh_identity(identity(tmp_path / "fresh", nodes.root, "n1"))
            await nodes.near.plane.collect_counters()  # The worker responds after it has loaded the certificate.
            assert await request_once(port) == "a"
            (later,) = await nodes.near.plane.collect_counters()
            assert later.worker["calls"] > counts.worker["calls"], "a new certificate must cause a new connection"

    run_async(scenario())


def test_burst_of_clients_is_queued_without_rejections(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, count = free_port(), 1000
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            await nodes.show(port, nodes.far_backend("a", task.port))
            with ExitStack() as stack:
                clients = [stack.enter_context(socket.create_connection((HOST, port))) for _ in range(count)]
                for client in clients:
                    client.setblocking(False)
                    client.sendall(b"hello\n")
                loop = asyncio.get_running_loop()
                responses = await asyncio.gather(*(loop.sock_recv(client, 100) for client in clients))
            assert set(responses) == {b"a:hello\n"}
            (counts,) = await nodes.near.plane.collect_counters()
            assert (counts.worker["accepted"], counts.worker["refused"]) == (count, 0)

    run_async(scenario())


def test_reused_connection_never_leaks_data_of_previous_client(tmp_path: Path) -> None:
    """Some clients disconnect at random times and in random ways, while others wait for their response."""
    rng = random.Random(SEED)

    async def come_and_go(port: int, number: int) -> None:
        visitor = await PlaneClient.connect(port)
        manner = rng.randrange(4)
        if manner == 0:
            assert await visitor.send_line(f"word-{number}") == "a"
        elif manner == 1:
            visitor.writer.write(f"word-{number}\n".encode() * rng.randrange(1, 3000))
            await asyncio.sleep(rng.random() / 100)
            visitor.writer.transport.abort()
        elif manner == 2:
            visitor.writer.write(f"word-{number}\n".encode())
            visitor.writer.write_eof()
            assert await visitor.reader.read() == f"a:word-{number}\nbye\n".encode()
        await visitor.disconnect()

    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("a") as (task,):
            await nodes.show(port, nodes.far_backend("a", task.port))
            for start in range(0, 300, 10):
                await asyncio.gather(*(come_and_go(port, number) for number in range(start, start + 10)))
            (counts,) = await nodes.near.plane.collect_counters()
            assert counts.worker["calls"] < 300, f"seed {SEED}"
            await eventually(lambda: not task.connections)

    run_async(scenario())


def test_connection_between_gateways_is_reused_after_remote_task_refuses_connection(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("dead", "well") as (dead, well):
            await dead.close()
            await nodes.show(port, nodes.far_backend("dead", dead.port), nodes.far_backend("well", well.port))
            for _ in range(30):
                assert await request_once(port) == "well"
            (counts,) = await nodes.near.plane.collect_counters()
            assert counts.tasks[f"dead@{port}/tcp"]["failures"] >= 3
            assert counts.tasks[f"well@{port}/tcp"]["failures"] == 0
            assert counts.worker["calls"] < 10
            await dead.open()

    run_async(scenario())


def test_all_queued_clients_fail_over_when_peer_gateway_stops(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("far", "near") as (far, near):
            far_backend = nodes.far_backend("far", far.port)
            await nodes.show(port, far_backend, backend("near", near.port, node="n1"))
            assert {await request_once(port) for _ in range(20)} == {"far", "near"}
            await nodes.far.plane.drain(0.1)
            visits = await asyncio.gather(*(request_once(port) for _ in range(2 * HANDSHAKES_MAX)))
            assert set(visits) == {"near"}

    run_async(scenario())
