"""Measures real managers with many stub nodes (``tests/support/fakes/stub_nodes.py``): ``python -m tests.bench.fleet --help``.

Each phase prints its duration, and the CPU time and resident memory of the leader's processes. The stubs share the
host's cores with the managers, so compare CPU time instead of durations.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.routes import REPORT_INTERVAL_S
from swarmbus.kit.model.states import NodeState, Role, TaskState
from tests.bench.large_swarm import http_get, run_swarmctl
from tests.bench.orchestration import cpu_s, memory_mb
from tests.support.fakes.stub_nodes import count_running, create_services, running_fleet
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode

PHASE_TIMEOUT_S = 900
REQUEST_TIMEOUT_S = 120
IDLE_S = 50


@contextmanager
def measure(name: str, leader: SwarmNode) -> Iterator[None]:
    pids = {each.process: each.pid for each in leader.status().processes if each.pid}
    before, started = {pid: cpu_s(pid) for pid in pids.values()}, time.monotonic()
    yield
    elapsed_s = time.monotonic() - started
    used = {process: cpu_s(pid) - before[pid] for process, pid in pids.items()}
    total_s, parts = sum(used.values()), ", ".join(f"{name} {each:.1f}" for name, each in used.items() if each >= 0.5)
    memory = sum(map(memory_mb, pids.values()))
    print(
        f"{name}: {elapsed_s:.0f} s; CPU {total_s:.1f} s, {total_s / elapsed_s:.0%} ({parts}); {memory:.0f} MiB",
        flush=True,
    )


def connect(manager: SwarmNode) -> BlockingClient:
    return BlockingClient(manager.control_socket, timeout_s=REQUEST_TIMEOUT_S)


def poll(is_done) -> None:
    """Wait for a condition. The interval is long, because each query costs the leader CPU time."""
    deadline = time.monotonic() + PHASE_TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            if is_done():
                return
        except SwarmError as error:
            print(f"  {error}", flush=True)
        time.sleep(10)
    raise TimeoutError("the phase did not finish")


def is_leader(manager: SwarmNode) -> bool:
    return manager.running and any("dispatcher started acting as leader" in line for line in manager.lines)


def count_warnings(swarm: Swarm) -> Counter[str]:
    found = (
        re.search(r" (?:WARNING|ERROR) +(.*?)(?: \w+=|$)", line) for each in swarm.nodes.values() for line in each.lines
    )
    return Counter(each[1] for each in found if each)


def wait_for_routes(client: BlockingClient, service_id: str) -> None:
    """Stop one task. It stops only once every gateway has the current table."""

    def count_started() -> int:
        tasks = client.tasks.list(Filters(service_ids=(service_id,)))
        return sum(task.status.state is TaskState.RUNNING for task in tasks)

    running = count_started()
    client.services.scale(service_id, running - 1)
    poll(lambda: count_started() < running)


def measure_failover(swarm: Swarm, leader: SwarmNode, nodes: int, ids: tuple[str, ...]) -> SwarmNode:
    """Kill the leader, and return the next one."""
    with connect(leader) as client:
        tasks = {task.id for task in client.tasks.list()}
    killed_at, down = time.time(), 0
    leader.kill()
    poll(lambda: any(map(is_leader, swarm.nodes.values())))
    leader = next(filter(is_leader, swarm.nodes.values()))
    with connect(leader) as client:

        def have_reconnected() -> bool:
            nonlocal down
            workers = [node.status for node in client.nodes.list() if node.role is Role.WORKER]
            down = max(down, sum(each.state is NodeState.DOWN for each in workers))
            has_changed = any(each.since > killed_at for each in workers)  # A new leader marks all nodes as unknown.
            print(f"  {Counter(each.state.name for each in workers)}", file=sys.stderr, flush=True)
            return has_changed and sum(each.state is NodeState.READY for each in workers) >= nodes

        with measure("failover, until all workers are ready and have routes", leader):
            poll(have_reconnected)
            print(f"  all workers are ready {time.time() - killed_at:.0f} s after the kill", flush=True)
            wait_for_routes(client, ids[-1])
        poll(have_reconnected)
        replaced = len({task.id for task in client.tasks.list()} - tasks)
        print(f"  workers marked as down: {down}; tasks replaced: {replaced}; running: {count_running(client, ids)}")
    return leader


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in ("nodes", 1000), ("services", 100), ("replicas", 100), ("managers", 3):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--no-ports", action="store_true", help="publish no port, instead of one per service")
    parser.add_argument("--overlay", action="store_true", help="give each service an overlay network")
    flags = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        swarm = stack.enter_context(Swarm(Path(directory), {"SWARMBUS_ELECTION_TICK": "10"}))
        options, dashboard = ("--availability", "drain", "--log-level", "info"), f"127.0.0.1:{free_port()}"
        leader = swarm.start("m1", *options, "--listen-http", dashboard)
        print("leader:", *(f"{each.process} {each.pid}" for each in leader.status().processes if each.pid), flush=True)
        for number in range(1, flags.managers):
            manager = swarm.joining(f"m{number + 1}", *options, role="manager")
            manager.remote_api = manager.remote_api.replace("127.0.0.1", f"127.0.0.{number + 1}")  # For its own ports.
            manager.start()
        with measure(f"join of {flags.nodes} nodes", leader):
            fleet = stack.enter_context(
                running_fleet(leader, swarm.token("worker"), flags.nodes, Path(directory), has_overlay=flags.overlay)
            )
        stack.callback(lambda: print("errors of stubs:", fleet.count_errors().most_common(10)))
        stack.callback(lambda: print("warnings of managers:", count_warnings(swarm).most_common(10)))
        with measure(f"deployment of {flags.services * flags.replicas} tasks", leader), connect(leader) as client:
            ports = [None if flags.no_ports else 0] * flags.services
            ids = create_services(client, ports, flags.replicas, has_overlay=flags.overlay)
            poll(lambda: all(count_running(client, each) == len(each) * flags.replicas for each in (ids[-5:], ids)))
            wait_for_routes(client, ids[0])
        with measure("idle", leader):
            time.sleep(IDLE_S)
        for name, query in {
            "service ls": lambda: run_swarmctl(leader, ("service", "ls")),
            "why": lambda: run_swarmctl(leader, ("why",)),
            "dashboard": lambda: http_get(dashboard, "ui/pictures?use-tasks=false"),
        }.items():
            started = time.monotonic()
            query()
            print(f"{name}: {time.monotonic() - started:.1f} s", flush=True)
        if flags.managers >= 3:
            leader = measure_failover(swarm, leader, flags.nodes, ids)
        fleet.traffic.touch()
        time.sleep(2 * REPORT_INTERVAL_S)  # The busiest gateways first receive every backend.
        with measure("every gateway reports traffic", leader):
            time.sleep(IDLE_S)


if __name__ == "__main__":
    main()
