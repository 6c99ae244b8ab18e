"""Tests the gateway as a real process: its listeners, its route table, and the effects of its exit."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from swarmbus.kit.bus.api import RemoteAddress
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import control, routes
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.routes import RouteTable
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.pki import Authority
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import PlaneClient, is_zombie, request_once, route, tasks, wait_for_exit
from tests.support.nodes.gateway_process import GatewayHarness, full, gateway, plane_pids
from tests.support.running import run_async
from tests.support.waiting import eventually


def test_gateway_applies_and_acknowledges_route_table_and_reports_traffic(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, other_port = free_port(), free_port()
        async with gateway(tmp_path / "n1") as harness, tasks("a", "b") as (a, b):
            harness.show(full(4))
            await harness.wait_for_ack(4)
            assert not plane_pids(harness.run_dir), "the data plane must not start without a published port"
            harness.show(RouteTable(epoch=5, full=False, routes=(route(port, a.backend()),)))
            await harness.wait_for_ack(5)
            assert harness.watchers[0].caller.node_id == "m1"
            assert await request_once(port) == "a"
            harness.show(RouteTable(epoch=6, full=False, routes=(route(other_port, b.backend()),)))
            await harness.wait_for_ack(6)
            assert await request_once(other_port) == "b"
            harness.show(RouteTable(epoch=7, full=False, removed=(f"{port}/tcp",)))
            await harness.wait_for_ack(7)
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)
            user = await harness.user()
            status = await user.call(routes.STATUS, Empty())
            assert (status.epoch, status.workers, status.accepted, status.open) == (7, 1, 2, 0)
            assert [(task.task_id, task.connections) for task in status.tasks] == [("b", 1)]
            assert (await user.call(control.VERSION, Empty())).node_id == "m1"
            await user.close()

    run_async(scenario())


def test_gateway_resyncs_after_missed_route_update_and_retries_acknowledgment(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with gateway(tmp_path / "n1") as harness, tasks("a", "b") as (a, b):
            harness.acks_to_reject = 1
            harness.show(full(1, route(port, a.backend())))
            await harness.wait_for_ack(1)
            harness.show(RouteTable(epoch=9, full=False, routes=(route(port, b.backend()),)))
            await eventually(lambda: len(harness.watchers) >= 2)
            harness.show(full(10, route(port, b.backend())))
            await harness.wait_for_ack(10)
            assert await request_once(port) == "b"

    run_async(scenario())


def test_gateway_crash_drops_no_connections(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with gateway(tmp_path / "n1") as harness, tasks("a", "b") as (a, b):
            harness.show(full(1, route(port, a.backend())))
            await harness.wait_for_ack(1)
            (pid,) = plane_pids(harness.run_dir)
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "a"
            await harness.crash()
            assert await visitor.send_line() == "a"
            assert await request_once(port) == "a"
            harness.show(full(1, route(port, b.backend())))
            await harness.start()
            await eventually(lambda: len(harness.acks) >= 2)
            assert await request_once(port) == "b"
            assert await visitor.send_line() == "a"
            assert plane_pids(harness.run_dir) == {pid}
            await visitor.disconnect()

    run_async(scenario())


def test_node_shutdown_stops_data_plane(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with gateway(tmp_path / "n1") as harness, tasks("a") as (task,):
            harness.show(full(1, route(port, task.backend())))
            await harness.wait_for_ack(1)
            (pid,) = plane_pids(harness.run_dir)
            assert await harness.drain() == 0
            await eventually(lambda: is_zombie(pid) or not Path(f"/proc/{pid}").exists())
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)
            assert not _existing_sockets(harness)

    run_async(scenario())


def test_data_plane_survives_supervisor_crash(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with gateway(tmp_path / "n1") as harness, tasks("a") as (task,):
            await harness.crash()
            await harness.start("sh", "-c", '"$@" & wait', "sh")
            harness.show(full(1, route(port, task.backend())))
            await harness.wait_for_ack(1)
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "a"
            (child,) = _children(harness)
            (pid,) = plane_pids(harness.run_dir)
            await harness.crash()
            await wait_for_exit(child)
            assert await visitor.send_line() == "a"
            assert await request_once(port) == "a"
            assert plane_pids(harness.run_dir) == {pid}
            await visitor.disconnect()

    run_async(scenario())


def test_remote_api_rejects_unknown_peer(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with gateway(tmp_path / "n1") as harness:
            forger = Authority().worker()
            bus = ZmqBus(forger, clock=SystemClock())
            host, port = parse_address(harness.remote_addr)
            certificate = harness._facts.managers[0].certificate
            with pytest.raises(SwarmError):
                await bus.dial(RemoteAddress(host=host, port=port, certificate=certificate))
            await bus.close()

    run_async(scenario())


def test_gateway_exits_with_clear_error_when_remote_api_port_is_in_use(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = GatewayHarness(tmp_path / "n1")
        await harness.open()
        host, port = parse_address(harness.remote_addr)
        server = await asyncio.start_server(lambda reader, writer: None, host, port)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", "swarmbus.gateway",
            cwd=harness.run_dir, env=harness.environment, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        _, errors = await process.communicate()
        server.close()
        await harness.close()
        assert process.returncode not in {0, -signal.SIGKILL}
        assert f"cannot listen on {harness.remote_addr}" in errors.decode()
        assert "Traceback" not in errors.decode()
        for pid in plane_pids(harness.run_dir):
            await wait_for_exit(pid)

    run_async(scenario())


def _children(harness: GatewayHarness) -> list[int]:
    assert harness.process is not None
    pid = harness.process.pid
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _existing_sockets(harness: GatewayHarness) -> list[Path]:
    paths = [harness.run_dir / "gateway.sock", harness.run_dir / "plane.sock", Path(harness.control_socket)]
    return [path for path in paths if path.exists()]
