"""Tests the guarantees for clients of a published port, with the data plane as a real process and real sockets."""

from __future__ import annotations

import asyncio
import hashlib
import os
import random
import signal
import socket
import struct
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmbus.gateway.core.load_balancing.load_balancer import PROBE_S
from swarmbus.gateway.plane.channel import ChannelLost, WorkerControlChannel
from swarmbus.gateway.plane.messages import (
    ListenerHandoff,
    ListenerHandoffComplete,
    Message,
    RetireWorkerCommand,
    WorkerCounters,
    WorkerHello,
)
from swarmbus.gateway.shell.data_plane_workers import OWNER_LOOKUPS_MAX, TAKEN
from swarmbus.gateway.shell.listeners import create_listening_socket
from swarmbus.gateway.shell.shared_ports import find_shared_ports
from swarmbus.kit.model.states import Protocol
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import (
    CLUSTER,
    HOST,
    NamedTask,
    Plane,
    PlaneClient,
    backend,
    descriptors,
    make_run_dir,
    plane,
    request_once,
    route,
    serving,
    tasks,
    wait_for_exit,
)
from tests.support.running import run_async
from tests.support.waiting import DEADLINE_S, eventually


def test_connections_are_balanced_over_all_tasks(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, workers=2) as running, tasks(*[f"t{n}" for n in range(12)]) as tasks_:
            await running.show(route(port, *[task.backend() for task in tasks_]))
            responses = Counter(await asyncio.gather(*(request_once(port) for _ in range(240))))
            assert set(responses) == {task.name for task in tasks_}
            assert max(responses.values()) < 3 * 240 / len(tasks_)

    run_async(scenario())


def test_client_fails_over_without_error_when_task_is_dead(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a", "b", "c", "dead") as tasks_:
            await running.show(route(port, *[task.backend() for task in tasks_]))
            await tasks_[3].close()
            responses = Counter([await request_once(port) for _ in range(200)])
            assert set(responses) == {"a", "b", "c"}
            (counts,) = await running.plane.collect_counters()
            assert counts.worker["refused"] == 0
            dead = f"dead@{port}/tcp"
            assert counts.tasks[dead]["failures"] >= 3
            assert counts.tasks[dead]["ejections"] >= 1
            assert sum(counts.connects[dead][1:]) == 0
            assert sum(sum(counts.connects[f"{name}@{port}/tcp"][1:]) for name in "abc") == 200
            await tasks_[3].open()

    run_async(scenario())


def test_unresponsive_task_causes_no_client_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        hole, fillers = _black_hole()
        try:
            async with plane(tmp_path) as running, tasks("a", "b", "c") as tasks_:
                silent = backend("silent", hole.getsockname()[1])
                await running.show(route(port, silent, *[task.backend() for task in tasks_]))
                responses = Counter(await asyncio.gather(*(request_once(port) for _ in range(40))))
                assert set(responses) <= {"a", "b", "c"}
                loop = asyncio.get_running_loop()
                started_at, before = loop.time(), (await running.counts("silent", port))["failures"]
                for _ in range(40):
                    await request_once(port)
                tried = (await running.counts("silent", port))["failures"] - before
                assert tried <= 1 + (loop.time() - started_at) / PROBE_S, (
                    "an ejected task must be probed only periodically"
                )
        finally:
            hole.close()
            for filler in fillers:
                filler.close()

    run_async(scenario())


def test_client_connection_waits_when_service_has_single_task_and_that_task_is_busy(tmp_path: Path) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"busy:" + await reader.readline())
        writer.close()

    async def scenario() -> None:
        port = free_port()
        hole, fillers = _black_hole()
        async with plane(tmp_path) as running:
            await running.show(route(port, backend("busy", hole.getsockname()[1])))
            pending = asyncio.create_task(request_once(port))
            while not (await running.counts("busy", port))["failures"]:
                assert not pending.done()
            for filler in fillers:
                filler.close()
            async with await asyncio.start_server(greet, sock=hole):
                assert await pending == "busy"

    run_async(scenario())


def test_port_without_tasks_accepts_and_closes_connections(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running:
            await running.show(route(port))
            visitor = await PlaneClient.connect(port)
            assert await visitor.reader.read() == b""
            await visitor.disconnect()

    run_async(scenario())


def test_clients_that_connect_before_task_listens_are_served(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, task = free_port(), NamedTask("late")
        await task.open()
        await task.close()
        async with plane(tmp_path) as running:
            await running.show(route(port, task.backend()))
            pending = [asyncio.create_task(request_once(port)) for _ in range(20)]
            while (await running.counts("late", port))["failures"] < 20:
                assert not any(each.done() for each in pending)
            await task.open(task.port)
            assert set(await asyncio.gather(*pending)) == {"late"}
            (counts,) = await running.plane.collect_counters()
            assert counts.worker["refused"] == 0
            await task.close()

    run_async(scenario())


def test_draining_task_keeps_connections_and_gets_no_new_ones(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("old", "new") as (old, new):
            await running.show(route(port, old.backend()))
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "old"
            await running.show(route(port, old.backend(draining=True), new.backend()))
            assert running.confirmations[-1] == (2, {"old": 1})
            assert {await request_once(port) for _ in range(20)} == {"new"}
            assert await visitor.send_line() == "old"
            await visitor.disconnect()
            await eventually(lambda: running.confirmations[-1] == (2, {"old": 0}))

    run_async(scenario())


def test_gateway_reports_open_connections_of_removed_task_until_they_are_closed(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("old", "new") as (old, new):
            await running.show(route(port, old.backend()))
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "old"
            await running.show(route(port, new.backend()))
            assert running.confirmations[-1] == (2, {"old": 1})
            assert await visitor.send_line() == "old"
            await visitor.disconnect()
            await eventually(lambda: running.confirmations[-1] == (2, {}))

    run_async(scenario())


def test_half_close_keeps_other_direction_open(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend()))
            visitor = await PlaneClient.connect(port)
            visitor.writer.write(b"one\ntwo\n")
            visitor.writer.write_eof()
            assert await visitor.reader.read() == b"a:one\na:two\nbye\n"
            await visitor.disconnect()

    run_async(scenario())


def test_mid_stream_reset_is_forwarded_as_reset(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()

        async def reset_midway(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readline()
            writer.write(b"half of the ans")
            await writer.drain()
            await reader.readline()
            sock = writer.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()

        async with plane(tmp_path) as running, serving(reset_midway) as task_port:
            await running.show(route(port, backend("a", task_port)))
            visitor = await PlaneClient.connect(port)
            visitor.writer.write(b"question\n")
            assert await visitor.reader.readexactly(15) == b"half of the ans"
            visitor.writer.write(b"now\n")
            with pytest.raises(ConnectionResetError):
                await visitor.reader.read()
            await visitor.disconnect()

    run_async(scenario())


@pytest.mark.parametrize("size", [10, 65_536, 9_000_001, 40_000_000])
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

        async with plane(tmp_path) as running, serving(exchange) as task_port:
            await running.show(route(port, backend("a", task_port)))
            await running.plane.collect_counters()  # The worker receives its listener after it confirms the table.
            before = descriptors(running.pids[0])
            visitor = await PlaneClient.connect(port)
            sending = asyncio.gather(_send_all(visitor.writer, content))
            assert await _digest(visitor.reader) == digest
            await sending
            await eventually(lambda: seen == [digest])
            await visitor.disconnect()
            cached_pipes = 2 * 2
            await eventually(lambda: descriptors(running.pids[0]) <= before + cached_pipes)

    run_async(scenario(), timeout_s=60)


def test_stalled_client_uses_no_memory_and_blocks_no_others(tmp_path: Path) -> None:
    size = 200_000_000

    async def scenario() -> None:
        port = free_port()
        sent = 0

        async def pour(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal sent
            block = bytes(1 << 20)
            while sent < size:
                writer.write(block)
                await writer.drain()
                sent += len(block)

        other_port = free_port()
        async with plane(tmp_path) as running, serving(pour) as task_port, tasks("a") as (task,):
            await running.show(route(port, backend("bulk", task_port)), route(other_port, task.backend()))
            before = _resident_bytes(running.pids[0])
            lazy = socket.create_connection((HOST, port))
            await eventually(lambda: sent > 0)
            assert {await request_once(other_port) for _ in range(50)} == {"a"}
            assert sent < size, "a slow reader must apply backpressure to the task"
            assert _resident_bytes(running.pids[0]) - before < 4 << 20
            lazy.close()

    run_async(scenario())


def test_killed_worker_is_replaced_while_new_clients_wait(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend()))
            first = running.pids[0]
            os.kill(first, signal.SIGKILL)
            responses = await asyncio.gather(*(request_once(port) for _ in range(30)))
            assert set(responses) == {"a"}
            assert running.pids[0] != first

    run_async(scenario())


def test_gateway_crash_drops_no_connections_and_new_gateway_adopts_data_plane(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with tasks("a", "b") as (a, b):
            crashed = Plane(tmp_path)
            await crashed.plane.start()
            await crashed.show(route(port, a.backend()))
            pid = crashed.pids[0]
            visitor = await PlaneClient.connect(port)
            assert await visitor.send_line() == "a"
            await crashed.plane.detach()
            assert await visitor.send_line() == "a"
            assert await request_once(port) == "a", "the data plane must keep serving without a gateway"
            async with plane(tmp_path) as successor:
                assert successor.pids == [pid], "the running worker must be adopted"
                assert await request_once(port) == "a", "the data plane must keep its routes until a new table arrives"
                await successor.show(route(port, b.backend()))
                assert await request_once(port) == "b"
                assert await visitor.send_line() == "a"
                await visitor.disconnect()
                os.kill(pid, signal.SIGKILL)
                assert await request_once(port) == "b", "the successor has its own copy of the listener"

    run_async(scenario())


def test_orphaned_data_plane_exits_when_no_gateway_reconnects(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with tasks("a") as (task,):
            lonely = Plane(tmp_path, orphan_s=0.2)
            await lonely.plane.start()
            await lonely.show(route(port, task.backend()))
            pid = lonely.pids[0]
            await lonely.plane.detach()
            await wait_for_exit(pid)
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)
            assert not [name for name in os.listdir(tmp_path) if name.endswith(".sock")]

    run_async(scenario())


def test_data_plane_shutdown_rejects_new_clients_and_finishes_open_connections(tmp_path: Path) -> None:
    may_respond = asyncio.Event()

    async def respond_slowly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = await reader.readline()
        await may_respond.wait()
        writer.write(b"slow:" + line)

    async def scenario() -> None:
        port, slow_port = free_port(), free_port()
        async with tasks("a") as (task,), serving(respond_slowly) as slow:
            leaving = Plane(tmp_path)
            await leaving.plane.start()
            await leaving.show(route(port, task.backend()), route(slow_port, backend("slow", slow)))
            pid = leaving.pids[0]
            busy, idle, patient = (
                await PlaneClient.connect(port),
                await PlaneClient.connect(port),
                await PlaneClient.connect(slow_port),
            )
            waiting = asyncio.ensure_future(patient.send_line())
            await busy.send_line()
            await idle.send_line()
            draining = asyncio.gather(leaving.plane.drain(8.0))
            loop = asyncio.get_running_loop()
            started_at = loop.time()
            while idle.reader.at_eof() is False and loop.time() - started_at < 5:
                assert await busy.send_line() == "a"
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(asyncio.Event().wait(), 0.05)
            assert await idle.reader.read() == b"", "an idle connection must be closed gracefully"
            may_respond.set()
            assert await waiting == "slow", "a connection with a request in flight must stay open"
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)
            assert await busy.send_line() == "a"
            for visitor in (busy, idle, patient):
                await visitor.disconnect()
            await draining
            await wait_for_exit(pid)

    run_async(scenario())


def test_port_in_use_is_reported_and_opened_once_free(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, other_port = free_port(), free_port()
        with socket.socket() as other_listener:
            other_listener.bind((HOST, port))
            other_listener.listen()
            async with plane(tmp_path) as running, tasks("a") as (task,):
                await running.show(route(port, task.backend()), route(other_port, task.backend()))
                (why,) = running.plane.closed_ports.values()
                assert why.startswith("another program listens there: ")
                assert why.endswith(f", process {os.getpid()}")
                assert [(each.port, each.cause) for each in running.plane.problems.found] == [(f"{port}/tcp", why)]
                assert await request_once(other_port) == "a"
                other_listener.close()
                await eventually(lambda: not running.plane.closed_ports)
                assert await request_once(port) == "a"

    run_async(scenario())


def test_owner_is_looked_up_for_only_a_few_of_many_ports_in_use(tmp_path: Path) -> None:
    async def scenario() -> None:
        ports = [free_port() for _ in range(OWNER_LOOKUPS_MAX + 2)]
        with ExitStack() as stack:
            for port in ports:
                stack.enter_context(socket.create_server((HOST, port)))
            async with plane(tmp_path) as running, tasks("a") as (task,):
                await running.show(*(route(port, task.backend()) for port in ports))
                reasons = list(running.plane.closed_ports.values())
                assert (len(reasons), reasons.count(TAKEN)) == (len(ports), 2)

    run_async(scenario())


def test_published_port_closes_when_its_route_is_removed(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, other_port = free_port(), free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend()), route(other_port, task.backend()))
            await running.show(route(other_port, task.backend()))
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)
            assert await request_once(other_port) == "a"

    run_async(scenario())


@pytest.mark.parametrize("protocol", [Protocol.TCP, Protocol.UDP])
def test_port_published_by_other_cluster_on_same_host_is_reported_as_in_use(tmp_path: Path, protocol: Protocol) -> None:
    async def scenario() -> None:
        port = free_port()
        first, second = make_run_dir(tmp_path / "1", "cluster-1"), make_run_dir(tmp_path / "2", "cluster-2")
        async with plane(first) as one, plane(second, cluster="cluster-2") as two, tasks("a", "b") as (mine, other):
            await one.show(route(port, mine.backend(), protocol=protocol))
            await eventually(lambda: find_shared_ports("cluster-1") >= {f"{port}/{protocol.value}"})
            await two.show(route(port, other.backend(), protocol=protocol))
            (why,) = two.plane.closed_ports.values()
            assert why.startswith("another program listens there: ")
            if protocol is Protocol.TCP:
                assert {await request_once(port) for _ in range(20)} == {"a"}
            await one.show()
            await eventually(lambda: not two.plane.closed_ports)
            if protocol is Protocol.TCP:
                assert await request_once(port) == "b"

    run_async(scenario())


def test_nodes_of_one_cluster_on_same_host_share_published_port(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        first, second = (make_run_dir(tmp_path / name, CLUSTER) for name in "12")
        async with plane(first) as one, plane(second) as two, tasks("a") as (task,):
            await one.show(route(port, task.backend()))
            await eventually(lambda: f"{port}/tcp" in find_shared_ports(CLUSTER))
            await two.show(route(port, task.backend()))
            assert not two.plane.closed_ports
            assert {await request_once(port) for _ in range(60)} == {"a"}
            accepted = [(await each.plane.collect_counters())[0].worker["accepted"] for each in (one, two)]
            assert sum(accepted) == 60
            assert min(accepted) > 5

    run_async(scenario())


def test_no_descriptors_leak_after_many_connections(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a", "dead") as (task, dead):
            await running.show(route(port, task.backend(), dead.backend()))
            await dead.close()
            await request_once(port)
            await _wait_until_all_closed(running)
            before = descriptors(running.pids[0])
            for _ in range(10):
                await asyncio.gather(*(request_once(port) for _ in range(30)))
            counts = await _wait_until_all_closed(running)
            assert all(numbers["open"] == 0 for numbers in counts.tasks.values())
            await eventually(lambda: descriptors(running.pids[0]) <= before)
            await dead.open()

    run_async(scenario())


def test_proxy_worker_from_other_release_hands_over_its_listeners_and_exits(tmp_path: Path) -> None:
    """The test acts as the old worker: it serves plane.sock and holds a port's listener."""

    async def scenario() -> None:
        port = free_port()
        control_socket = socket.socket(socket.AF_UNIX)
        control_socket.bind(str(tmp_path / "plane.sock"))
        control_socket.listen(1)
        listener = create_listening_socket(HOST, port, Protocol.TCP)
        early = asyncio.gather(request_once(port))
        async with tasks("a") as (task,):
            running = Plane(tmp_path)
            starting = asyncio.gather(running.plane.start())
            control_socket.setblocking(False)
            old, _ = await asyncio.get_running_loop().sock_accept(control_socket)
            channel = WorkerControlChannel(old)
            channel.send(WorkerHello(0, os.getpid(), 0))
            channel.send(ListenerHandoff(f"{port}/tcp@{HOST}"), listener)
            channel.send(ListenerHandoffComplete())
            await starting
            showing = asyncio.gather(running.show(route(port, task.backend())))
            received: list[Message] = []
            await eventually(lambda: _receive_messages(channel, received))
            assert isinstance(received[0], RetireWorkerCommand)
            listener.close()
            control_socket.close()
            await showing
            assert await running.plane.collect_traffic() is not None
            assert channel.receive() == [], "a release that doesn't count traffic must get no request"
            channel.close()
            assert list(await early) == ["a"], "the new worker must serve a client that the old worker left queued"
            pid = running.pids[0]
            await running.plane.drain(0.2)
            await wait_for_exit(pid)

    run_async(scenario())


async def _wait_until_all_closed(running: Plane) -> WorkerCounters:
    """Wait until no connection is open, and return the counters."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            (counts,) = await running.plane.collect_counters()
            if counts.worker["open"] == 0:
                return counts


def _receive_messages(channel: WorkerControlChannel, received: list[Message]) -> bool:
    try:
        received += [message for message, _ in channel.receive()]
    except ChannelLost:
        assert received, "the worker closed the channel without a message"
    return bool(received)


def _black_hole() -> tuple[socket.socket, list[socket.socket]]:
    """Return a listener with a full queue, so that the kernel drops further connections, and the sockets that fill it."""
    hole = socket.socket()
    hole.bind((HOST, 0))
    hole.listen(0)
    fillers = []
    for _ in range(3):
        filler = socket.socket()
        filler.setblocking(False)
        filler.connect_ex(hole.getsockname())
        fillers.append(filler)
    return hole, fillers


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


def _resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
