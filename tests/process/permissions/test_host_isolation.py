"""A task's published ports, port forwarding, health checks, and mounts reach nothing else on the host."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.gateway.shell.data_plane_workers import ASSIGNED
from swarmbus.kit.messages.exec import ForwardPort
from swarmbus.kit.model.networking.route_costs import TASK_PORTS
from swarmbus.kit.model.specs import ContainerSpec, EndpointSpec, HealthCheck, Mount, PortConfig
from swarmbus.kit.model.states import MountType, Protocol, TaskState
from tests.support.components.taskd_cleanup import stop_all
from tests.support.fakes.scripted_dispatcher import make_spec, make_task, one_agent, task_id
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, NODE, NamedTask, backend, plane, route, tasks
from tests.support.running import run_async

pytestmark = pytest.mark.ci
OTHER_HOST = "127.0.0.2"
DAEMON = """
import os, signal, socket, sys
if os.fork():
    signal.pause()
os.setsid()
if os.fork():
    sys.exit()
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    server.accept()[0].sendall(b"task")
"""


def was_contacted(server: socket.socket) -> bool:
    server.setblocking(False)
    try:
        server.accept()[0].close()
    except BlockingIOError:
        return False
    return True


def tcp_check(port: int, retries: int) -> HealthCheck:
    return HealthCheck(test=("TCP", str(port)), interval_s=0.05, retries=retries)


def test_fake_driver_task_cannot_reach_host_port_through_port_forward_or_health_check(tmp_path: Path) -> None:
    async def scenario(port: int) -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            endpoint = EndpointSpec(ports=(PortConfig(name="web", target_port=port),))
            dispatcher.assign(make_task(1), specs=(make_spec(endpoint=endpoint),))
            checked = make_spec(version=2, container=ContainerSpec(health_check=tcp_check(port, 1)))
            dispatcher.assign(make_task(2, version=2), specs=(checked,))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            for name in ("", "web", str(port)):
                ended = await dispatcher.ended(dispatcher.open_exec(task_id(1), ForwardPort(port=name)))
                assert "it has no network" in ended.error
            assert "it has no network" in (await dispatcher.saw(task_id(2), TaskState.FAILED)).error

    with socket.create_server((HOST, 0)) as server:
        run_async(scenario(server.getsockname()[1]))
        assert not was_contacted(server)


def test_fake_task_does_not_create_bind_mount_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    bind = Mount(type=MountType.BIND, source="planted", target="/a", create_mountpoint=True)
    volume = Mount(type=MountType.VOLUME, source="data", target="/b")

    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(container=ContainerSpec(mounts=(bind, volume))),))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)

    run_async(scenario())
    assert (tmp_path / "worker" / "volumes" / "data").is_dir()
    assert not (tmp_path / "planted").exists()


def test_native_process_exposes_only_ports_it_listens_on(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir(mode=0o700)

    async def scenario(own: int, foreign: int) -> None:
        async with one_agent(tmp_path, drivers=("process",)) as (_, dispatcher):
            daemon = ContainerSpec(
                command=("/usr/bin/python3", "-c", DAEMON, str(own)), health_check=tcp_check(own, 999)
            )
            idle = ContainerSpec(command=("sleep", "999"), health_check=tcp_check(foreign, 1))
            for number, container in enumerate((daemon, idle), 1):
                spec = make_spec("process", version=number, container=container)
                dispatcher.assign(make_task(number, version=number), specs=(spec,))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            tunnel = dispatcher.open_exec(task_id(1), ForwardPort(port=str(own)))
            await dispatcher.ended(tunnel)
            assert dispatcher.exec_output(tunnel) == b"task"
            reason = f"the task isn't listening on port {foreign}"
            ended = await dispatcher.ended(dispatcher.open_exec(task_id(1), ForwardPort(port=str(foreign))))
            assert reason in ended.error
            assert reason in (await dispatcher.saw(task_id(2), TaskState.FAILED)).error

    try:
        with socket.create_server((HOST, 0)) as server:
            run_async(scenario(free_port(), server.getsockname()[1]))
            assert not was_contacted(server)
    finally:
        stop_all(tmp_path / "worker", tmp_path / "run" / "taskd.sock")


@pytest.mark.parametrize("protocol", [Protocol.TCP, Protocol.UDP])
def test_gateway_falls_back_to_loopback_address_only_for_host_network_tasks(protocol: Protocol) -> None:
    native = backend("native", TASK_PORTS.start, addr=OTHER_HOST)
    container = replace(backend("container", TASK_PORTS.start + 1, addr=OTHER_HOST), is_isolated=True)
    endpoints = to_data_plane_route(route(80, native, container, protocol=protocol), NODE, 1).endpoints
    assert [endpoint.loopback for endpoint in endpoints] == [HOST, ""]


def test_published_port_that_container_holds_is_reported_with_its_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        public, assigned = free_port(), free_port(TASK_PORTS)
        container = replace(backend("holder", assigned), is_isolated=True)
        with socket.create_server((HOST, assigned)):
            async with plane(tmp_path) as running, tasks("new") as (new,):
                await running.show(route(public, container), route(assigned, new.backend()))
                assert running.plane.closed_ports[f"{assigned}/tcp"].startswith(f"{ASSIGNED}, or replace task holder ")

    run_async(scenario())


def test_published_port_does_not_capture_traffic_meant_for_task_port_with_same_number(tmp_path: Path) -> None:
    async def scenario() -> None:
        public, assigned = free_port(), free_port(TASK_PORTS)
        victim = NamedTask("victim")
        await victim.open(assigned)
        try:
            async with plane(tmp_path, host=OTHER_HOST) as running, tasks("thief") as (thief,):
                await running.show(
                    route(public, backend("victim", assigned, addr=OTHER_HOST)), route(assigned, thief.backend())
                )
                assert running.plane.closed_ports.keys() == {f"{assigned}/tcp"}
                assert running.plane.closed_ports[f"{assigned}/tcp"].startswith(f"{ASSIGNED}, or replace task victim ")
                reader, writer = await asyncio.open_connection(OTHER_HOST, public)
                writer.write(b"hello\n")
                assert await reader.readline() == b"victim:hello\n"
                writer.close()
                await writer.wait_closed()
                await running.show(route(assigned, thief.backend()))
                assert not running.plane.closed_ports
        finally:
            await victim.close()

    run_async(scenario())
