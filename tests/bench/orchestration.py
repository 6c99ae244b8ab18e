"""Measures a service with 10,000 tasks on 100 agents, from ``create`` until all are RUNNING. It uses real processes and
sockets, CURVE, and one manager that syncs to disk.

    python -m tests.bench.orchestration [tasks] [agents] [rounds]
    python -m tests.bench.orchestration grow [rounds] [agents] [PROCESS]

``grow`` scales a service from 10,000 to 50,000 tasks, reports the longest stall, and then removes the service. With
PROCESS, there are three managers, and that process of the leader is killed halfway. "node" kills the leader's whole
node, as a power failure would.

The agents are minimal (see tests/support/fakes/fake_agents.py). The output is tasks per second and each process's CPU time.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.specs import Annotations, Replicated, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

TICKS = os.sysconf("SC_CLK_TCK")
TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.1
SMALL, LARGE = 10_000, 50_000


class Clocks:
    """Tracks the CPU time of the manager's processes and the agents."""

    def __init__(self, pids: dict[str, int]) -> None:
        self._pids = pids
        self._before = {name: cpu_s(pid) for name, pid in pids.items()}

    def spent(self) -> dict[str, float]:
        """Return each process's CPU seconds since this object was created."""
        return {name: cpu_s(pid) - self._before[name] for name, pid in self._pids.items()}


def cpu_s(pid: int) -> float:
    """Return a process's CPU time."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def memory_mb(pid: int) -> float:
    """Return the resident memory of a process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


@contextmanager
def fake_agents(manager: SwarmNode, token: str, count: int) -> Iterator[int]:
    """Run minimal agents in a separate process, and yield its PID after all of them have registered."""
    with tempfile.TemporaryDirectory(prefix="sbf-") as directory:
        command = [
            sys.executable,
            "-m",
            "tests.support.fakes.fake_agents",
            manager.remote_api,
            token,
            str(count),
            directory,
        ]
        process = subprocess.Popen(
            command, cwd=ROOT, env=clean_environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            started_at = time.perf_counter()
            line = process.stdout.readline()
            assert line.strip() == "joined", f"the agents did not join: {line!r}"
            print(f"{count} agents joined in {time.perf_counter() - started_at:.1f} s")
            yield process.pid
        finally:
            process.stdin.close()
            process.wait(30)
            process.stdout.close()


def bench(client: BlockingClient, clocks: dict[str, int], tasks: int, number: int) -> tuple[float, float]:
    """Create and remove a service. Returns the seconds until all tasks are running, and until all are removed."""
    spec = ServiceSpec(
        annotations=Annotations(name=f"bench-{number}"),
        task=TaskSpec(driver="fake"),
        mode=Replicated(replicas=tasks),
    )
    took = Clocks(clocks)
    started_at = time.perf_counter()
    service = client.services.create(spec)
    wait(lambda: client.services.statuses((service.id,))[0].running >= tasks)
    seconds = time.perf_counter() - started_at
    print(f"round {number}: {tasks / seconds:,.0f} tasks/s ({seconds:.2f} s)")
    show(took, clocks, tasks)
    started_at = time.perf_counter()
    client.services.remove(service.id)
    wait(lambda: not client.tasks.counts())
    return seconds, time.perf_counter() - started_at


def wait(condition: Callable[[], bool]) -> None:
    """Poll a condition ten times per second, which adds little load compared with the measured work."""
    end = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < end, "timed out waiting for the condition"
        time.sleep(POLL_INTERVAL_S)


def drain_managers(client: BlockingClient, managers: int, agents: int) -> None:
    """Drain the managers so that only the minimal agents get tasks, and wait until every node is ready."""
    for node in client.nodes.list():
        if node.manager_status is not None:
            client.nodes.update(node.id, lambda spec: replace(spec, availability=Availability.DRAIN))
    wait_until(
        lambda: sum(node.status.state is NodeState.READY for node in client.nodes.list()) == agents + managers,
        "all nodes are ready",
    )


def grow(rounds: int = 3, agents: int = 100, killed: str = "") -> None:
    """Scale a service from 10,000 to 50,000 tasks, once per round."""
    with tempfile.TemporaryDirectory() as directory, Swarm(Path(directory)) as swarm:
        manager = swarm.start("m1", "--log-level", "info")
        others = [swarm.join(name, "--log-level", "info", role="manager") for name in ("m2", "m3") if killed]
        survivor = others[0] if killed == "node" else manager
        with survivor.client() as client, fake_agents(manager, swarm.token("worker"), agents) as agents_pid:
            drain_managers(client, 1 + len(others), agents)
            for number in range(rounds):
                spec = ServiceSpec(
                    annotations=Annotations(name=f"grows-{number}"),
                    task=TaskSpec(driver="fake"),
                    mode=Replicated(replicas=SMALL),
                )
                service = client.services.create(spec).id
                _wait_for_scale_up(client, service, SMALL)
                clocks = {each.process: each.pid for each in manager.status().processes} | {"agents": agents_pid}
                took = Clocks(clocks)
                client.services.update(service, lambda spec: replace(spec, mode=Replicated(replicas=LARGE)))
                half = _wait_for_scale_up(client, service, (SMALL + LARGE) // 2)
                if killed == "node":
                    manager.kill()
                elif killed:
                    swarm.leader().kill_process(killed)
                rest = _wait_for_scale_up(client, service, LARGE)
                print(f"round {number + 1}: {SMALL} to {LARGE} tasks in {half[0] + rest[0]:.1f} s,", end=" ")
                print(f"longest gap between updates {max(half[1], rest[1]):.1f} s", flush=True)
                if not killed:
                    show(took, clocks, LARGE - SMALL)
                took = Clocks({} if killed else clocks)
                client.services.remove(service)
                seconds, silent_s = _wait_for_removal(client)
                print(f"removed in {seconds:.1f} s, longest wait for a read {silent_s:.1f} s", flush=True)
                if not killed:
                    show(took, clocks, LARGE)
                assert _lost(client) == ([manager.name] if killed == "node" else []), (
                    "all other nodes must still be ready"
                )


def show(took: Clocks, pids: dict[str, int], tasks: int) -> None:
    """Print each process's CPU and memory use."""
    for name, spent in took.spent().items():
        memory = memory_mb(pids[name])
        print(f"  {name:12} {spent:6.2f} CPU s  {1e6 * spent / tasks:6.0f} µs per task  {memory:5.0f} MB", flush=True)


def _wait_for_scale_up(client: BlockingClient, service: ServiceId, tasks: int) -> tuple[float, float]:
    """Return the seconds until ``tasks`` tasks are running, and the longest time without progress."""
    started_at = last = time.perf_counter()
    most, longest_stall_s = 0, 0.0
    while most < tasks:
        time.sleep(POLL_INTERVAL_S)
        most, before = max(most, _poll_for_response(lambda: client.services.statuses((service,))[0].running)), most
        now = time.perf_counter()
        longest_stall_s = max(longest_stall_s, now - last)
        assert now - last < TIMEOUT_S, f"scaling stalled at {most} tasks"
        last = now if most > before else last
    return time.perf_counter() - started_at, longest_stall_s


def _wait_for_removal(client: BlockingClient) -> tuple[float, float]:
    """Return the seconds until all tasks are removed, and the longest time without a response to the count query."""
    started_at = last = time.perf_counter()
    silent_s, is_over = 0.0, False
    while not is_over:
        time.sleep(POLL_INTERVAL_S)
        is_over = _poll_for_response(lambda: (not client.tasks.counts(),))[0]
        now = time.perf_counter()
        silent_s, last = max(silent_s, now - last), now
        assert now - started_at < TIMEOUT_S, "timed out waiting for the condition"
    return now - started_at, silent_s


def _poll_for_response[ResponseT](query: Callable[[], ResponseT]) -> ResponseT:
    """Return the first non-empty response. A manager that is overloaded or has no leader may not respond."""
    end = time.monotonic() + TIMEOUT_S
    while True:
        try:
            if response := query():
                return response
        except SwarmError as error:
            print(f"no response: {error}", flush=True)
        assert time.monotonic() < end, "timed out waiting for the condition"
        time.sleep(POLL_INTERVAL_S)


def _lost(client: BlockingClient) -> list[str]:
    return [node.description.hostname for node in client.nodes.list() if node.status.state is not NodeState.READY]


def main(tasks: int = 10_000, agents: int = 100, rounds: int = 3) -> None:
    """Print the figures."""
    with tempfile.TemporaryDirectory() as directory, Swarm(Path(directory)) as swarm:
        manager = swarm.start("m1", "--log-level", "info")
        with manager.client() as client, fake_agents(manager, swarm.token("worker"), agents) as agents_pid:
            drain_managers(client, 1, agents)
            fact = manager.status()
            clocks = {each.process: each.pid for each in fact.processes} | {"agents": agents_pid}
            seconds = [bench(client, clocks, tasks, number + 1) for number in range(rounds)]
            assert not [task for task in client.tasks.list() if task.status.state is TaskState.RUNNING]
    created = statistics.median(each for each, _ in seconds)
    removed = statistics.median(each for _, each in seconds)
    print(f"{tasks} tasks on {agents} agents: {tasks / created:,.0f} tasks/s to RUNNING, removed in {removed:.1f} s")


if __name__ == "__main__":
    if sys.argv[1:2] == ["grow"]:
        grow(*(int(argument) for argument in sys.argv[2:4]), *sys.argv[4:5])
    else:
        main(*(int(argument) for argument in sys.argv[1:4]))
