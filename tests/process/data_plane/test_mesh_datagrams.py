"""Tests UDP ports whose tasks run on another node, so that datagrams are forwarded between gateways."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec

from swarmbus.kit.messages.routes import Backend
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Protocol
from tests.process.data_plane.test_mesh import TwoNodes, two_nodes
from tests.process.data_plane.test_plane_ports import UdpTask, udp_tasks, udp_visitors
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import backend, route
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled


async def show(nodes: TwoNodes, port: int, *backends: Backend) -> None:
    """Publish a UDP port on the near node."""
    for node in (nodes.far, nodes.near):
        await node.show(route(port, *backends, protocol=Protocol.UDP, nodes=(NodeId("n1"),)))


def far_backends(nodes: TwoNodes, *tasks: UdpTask) -> list[Backend]:
    return [nodes.far_backend(task.name, task.port) for task in tasks]


def test_datagrams_of_any_size_reach_remote_task_and_replies_return(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, udp_tasks("a", "b") as tasks:
            await show(nodes, port, *far_backends(nodes, *tasks))
            async with udp_visitors(port, 20) as visitors:
                firsts = [await visitor.request() for visitor in visitors]
                assert set(firsts) == {"a", "b"}
                for size in (0, 1, 1400, 60_000):
                    assert [await visitor.request(b"x" * size) for visitor in visitors] == firsts, (
                        "each client must stay with its task"
                    )
                (counts,) = await nodes.far.plane.collect_counters()
                assert counts.worker["open"] == 21, (
                    "expected one socket per client and one connection between the gateways"
                )
            assert len({peer for task in tasks for peer in task.peers}) == 20, "each client has its own socket"

    run_async(scenario())


def test_udp_clients_fail_over_when_remote_task_is_dead(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, udp_tasks("dead", "well") as (dead, well):
            dead.transport.close()
            await show(nodes, port, *far_backends(nodes, dead, well))
            async with udp_visitors(port, 10) as visitors:
                assert {await visitor.request() for visitor in visitors} == {"well"}

    run_async(scenario())


def test_first_datagram_is_retried_when_remote_gateway_does_not_know_new_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, loop = free_port(), asyncio.get_running_loop()
        async with two_nodes(tmp_path) as nodes, udp_tasks("new", "newer", "well") as (new, newer, well):
            await show(nodes, port, *far_backends(nodes, well))
            await nodes.near.show(route(port, *far_backends(nodes, new, newer, well), protocol=Protocol.UDP))
            async with udp_visitors(port, 30) as visitors:
                for visitor in visitors:
                    await loop.sock_sendall(visitor.sock, b"x")
                    assert await asyncio.wait_for(loop.sock_recv(visitor.sock, 100), scaled(10)) == b"well:x"

    run_async(scenario())


def test_standby_gets_datagrams_while_remote_gateway_does_not_know_the_only_other_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, loop = free_port(), asyncio.get_running_loop()
        async with two_nodes(tmp_path) as nodes, udp_tasks("new", "old") as (new, old):
            [known] = far_backends(nodes, old)
            await show(nodes, port, known)
            standby = msgspec.structs.replace(known, draining=True, is_standby=True)
            await nodes.near.show(route(port, *far_backends(nodes, new), standby, protocol=Protocol.UDP))
            async with udp_visitors(port, 5) as visitors:
                for visitor in (*visitors, *visitors):
                    await loop.sock_sendall(visitor.sock, b"x")
                    assert await asyncio.wait_for(loop.sock_recv(visitor.sock, 100), scaled(10)) == b"old:x"

    run_async(scenario())


def test_udp_clients_fail_over_when_remote_node_is_gone(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, udp_tasks("far", "near") as (far_task, near_task):
            await show(nodes, port, *far_backends(nodes, far_task))
            async with udp_visitors(port, 5) as visitors:
                assert {await visitor.request() for visitor in visitors} == {"far"}
                await show(nodes, port, *far_backends(nodes, far_task), backend("near", near_task.port))
                assert {await visitor.request() for visitor in visitors} == {"far"}, (
                    "clients must stay with the remote task while its node is up"
                )
                await nodes.far.plane.drain(0.2)
                assert {await visitor.request() for visitor in visitors} == {"near"}

    run_async(scenario())


def test_gateway_does_not_relay_peer_datagrams_to_task_on_third_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, udp_tasks("stray", "well") as (stray, well):
            astray = msgspec.structs.replace(nodes.far_backend("stray", stray.port), node_id=NodeId("n3"))
            await nodes.far.show(route(port, astray, *far_backends(nodes, well), protocol=Protocol.UDP, nodes=()))
            claimed = (*far_backends(nodes, stray), *far_backends(nodes, well))
            await nodes.near.show(route(port, *claimed, protocol=Protocol.UDP))
            async with udp_visitors(port, 10) as visitors:
                assert {await visitor.request() for visitor in visitors} == {"well"}
            await eventually(lambda: not stray.peers)

    run_async(scenario())
