"""Tests the traffic samples and held clients of a data plane with several real workers."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.gateway.shell import worker_link
from swarmbus.kit.runtime.host.processes import wait_for_exit
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import NextBuild, Plane, PlaneClient, halted, plane, route, tasks
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

CLIENTS = 40


async def collect_arrivals(running: Plane) -> list[int]:
    """Return the arrivals at each worker that has traffic."""
    while (replies := await running.plane.collect_traffic()) is None:
        continue
    return [reply.services["web"].arrivals for reply in replies if reply.services]


def test_held_clients_are_counted_once_across_workers_and_not_after_their_worker_dies(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, workers=2) as running, tasks("a") as (task,):
            await running.show(replace(route(port), hold_s=60.0, is_asleep=True))
            clients = [await PlaneClient.connect(port) for _ in range(CLIENTS)]
            await eventually(lambda: running.held_reports)
            assert running.held_reports[0].waiting == ["web"]
            await running.show(replace(route(port, task.backend()), hold_s=60.0))
            assert {await client.send_line() for client in clients} == {"a"}
            with halted(running.pids[1]):
                assert await running.plane.collect_traffic() is None, "a stalled worker's load is unknown, not zero"
            assert sum(await collect_arrivals(running)) == CLIENTS
            assert await collect_arrivals(running) == [0, 0]
            while (replies := await running.plane.collect_traffic()) is None:
                continue
            assert [reply.busy_tasks for reply in replies] == [[task.backend().task_id]] * 2
            os.kill(running.pids[0], signal.SIGKILL)
            assert await collect_arrivals(running) == [0]
            for client in clients:
                await client.disconnect()
            while await collect_arrivals(running):
                continue
            await running.show()

    run_async(scenario())


def test_connections_of_retired_worker_are_counted_until_it_exits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        port = free_port()
        async with tasks("a") as (task,):
            old = Plane(tmp_path)
            await old.plane.start()
            await old.show(route(port, task.backend()))
            client, (pid,) = await PlaneClient.connect(port), old.pids
            assert await client.send_line() == "a"
            await old.plane.detach()
            monkeypatch.setattr(worker_link, "BUILD", NextBuild())
            async with plane(tmp_path) as running:
                await running.show(route(port, task.backend()))
                assert running.pids != [pid]
                async with asyncio.timeout(scaled(10)):
                    while not (arrivals := await collect_arrivals(running)):
                        continue
                assert (arrivals, await client.send_line()) == ([0], "a")
                await client.disconnect()
                assert await wait_for_exit(pid, timeout_s=scaled(10))
                assert await collect_arrivals(running) == []

    run_async(scenario())
