"""Runs four nodes under load for half an hour, and prints each process's memory growth as a regression
slope.

    python -m tests.chaos.soak [--minutes 30] [--pause 0.05] [--unfilled] [--ports]

``--ports`` tests published ports instead (published.py).

The load creates, scales, updates, and removes services, sends requests to a published port on every node, and lists
objects. ``--pause`` is the delay between rounds. Managers retain a limited history for watchers and the audit log, so
it is filled first unless you pass ``--unfilled``. The first quarter of the run is a warm-up and is ignored.

At the end, only the initial published service remains, and each node's proportional set size is compared with its
initial value.
"""

from __future__ import annotations

import argparse
import http.client
import os
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from swarmbus.client.blocking import BlockingClient
from swarmbus.client.build import service_spec
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.memory_trim import MEMORY_TRIM_INTERVAL_S
from swarmbus.kit.model.specs import Annotations, ConfigSpec, ServiceSpec, UpdateConfig
from tests.bench.nodes import weight_mib
from tests.chaos import published
from tests.chaos.story import three_managers
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

TASK = ROOT / "tests/support/programs/web_task.py"
SAMPLE_S = 10.0
WARM_UP = 0.25
WEB, REPLICAS = "web", 2
SERVICES = 6
FILLING, FILLINGS = 1500, 5
"""The number of tasks to create and remove, and how many times.

About ten changes per task are retained for watchers.
"""
PAYLOADS, PAYLOAD_BYTES = 150, 400_000
"""The number and size of configs to create and remove, because the store's history also has a byte limit."""
LABEL_BYTES = 150_000
"""The size of each config's labels, which fill the audit log's 16 MiB."""
REQUESTS = 10
MIB = 1 << 20


@dataclass(slots=True)
class MemorySeries:
    """One process's memory samples."""

    hours: list[float] = field(default_factory=list)
    bytes: list[int] = field(default_factory=list)

    def slope(self) -> float:
        """Return the growth in bytes per hour, by least squares, excluding the warm-up."""
        first = int(len(self.hours) * WARM_UP)
        return statistics.linear_regression(self.hours[first:], self.bytes[first:]).slope

    def floors(self) -> tuple[int, int]:
        """Return the minimum of each half of the samples.

        These show growth even if memory oscillates between snapshots.
        """
        middle = len(self.bytes) // 2
        return min(self.bytes[:middle]), min(self.bytes[middle:])


class Load:
    """Generates sequential user activity."""

    def __init__(self, nodes: list[SwarmNode], port: int) -> None:
        self.done: Counter[str] = Counter()
        self._rng = random.Random(1)
        self._nodes = nodes
        self._port = port
        self._names = 0

    def fill(self) -> None:
        """Make enough changes to fill the managers' history."""
        with self._nodes[0].client() as client:
            client.services.create(service_spec("filler", driver="fake", replicas=0))
            for replicas in (FILLING, 0) * FILLINGS:
                client.services.scale("filler", replicas)
                client.services.wait("filler", timeout_s=scaled(300.0))
            client.services.remove("filler")
            for number in range(PAYLOADS):
                labels = {"filler": self._rng.randbytes(LABEL_BYTES).hex()}
                config = ConfigSpec(
                    annotations=Annotations(name=f"filler{number}", labels=labels),
                    data=self._rng.randbytes(PAYLOAD_BYTES),
                )
                client.configs.remove(client.configs.create(config).id)

    def round(self) -> None:
        """Change one service, list objects, and send some HTTP requests."""
        with self._rng.choice(self._nodes).client() as client:
            try:
                self._change(client)
                client.nodes.list()
                client.tasks.list(stale=True)
                self.done["changes"] += 1
            except SwarmError:
                self.done["refused"] += 1
        for _ in range(REQUESTS):
            self._request_page()

    def _change(self, client: BlockingClient) -> None:
        names = sorted(service.spec.annotations.name for service in client.services.list())
        mine = [name for name in names if name.startswith("soak")]
        if len(mine) < SERVICES:
            self._names += 1
            client.services.create(spec(f"soak{self._names}"))
        elif self._rng.random() < 0.3:
            client.services.remove(self._rng.choice(mine))
        elif self._rng.random() < 0.5:
            client.services.scale(self._rng.choice(mine), self._rng.randint(0, 4))
        else:
            name = self._rng.choice(mine)
            client.services.update(name, lambda _: spec(name, str(self._rng.random())))

    def _request_page(self) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=scaled(5.0))
        try:
            connection.request("GET", "/")
            connection.getresponse().read()
            self.done["pages"] += 1
        except (OSError, http.client.HTTPException) as error:
            self.done[f"failed pages ({type(error).__name__})"] += 1
        finally:
            connection.close()


def spec(name: str, label: str = "") -> ServiceSpec:
    """Return a service with two idle tasks."""
    update = UpdateConfig(parallelism=0, monitor_s=0.1)
    return service_spec(name, command=("sleep", "100000"), replicas=2, env={"WHAT": label}, update=update)


class Memory:
    """Samples the private memory of each process on a set of nodes."""

    def __init__(self, nodes: list[SwarmNode]) -> None:
        self._nodes = nodes
        self._pids: dict[str, int] = {}

    def sample(self) -> dict[str, int]:
        """Return memory use by node and process. Looks up the PIDs again if a process has restarted."""
        try:
            return {name: anonymous_bytes(pid) for name, pid in self._pids.items()} or self._find_processes()
        except FileNotFoundError:
            return self._find_processes()

    def _find_processes(self) -> dict[str, int]:
        self._pids = {
            f"{node.name} {process.process}": process.pid for node in self._nodes for process in node.status().processes
        }
        return {name: anonymous_bytes(pid) for name, pid in self._pids.items()}


def anonymous_bytes(pid: int) -> int:
    """Return a process's anonymous resident memory."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) << 10
    raise AssertionError("the kernel doesn't report RssAnon")


def soak(nodes: list[SwarmNode], load: Load, minutes: float, pause_s: float) -> dict[str, MemorySeries]:
    """Run the load and sample the nodes' memory."""
    lines: dict[str, MemorySeries] = {}
    memory = Memory(nodes)
    started_at = CLOCK.monotonic()
    next_at = started_at
    while (now := CLOCK.monotonic()) < started_at + minutes * 60.0:
        if now >= next_at:
            next_at = now + SAMPLE_S
            for name, size in memory.sample().items():
                line = lines.setdefault(name, MemorySeries())
                line.hours.append((now - started_at) / 3600.0)
                line.bytes.append(size)
        load.round()
        time.sleep(pause_s)
    return lines


def remove_all(node: SwarmNode) -> None:
    """Remove the load's services and wait until their tasks are gone."""
    with node.client() as client:
        for service in client.services.list():
            if service.spec.annotations.name != WEB:
                client.services.remove(service.id)
        wait_until(lambda: len(client.tasks.list()) == REPLICAS, "all other tasks are gone")


def measure_idle_memory(nodes: list[SwarmNode]) -> dict[str, float]:
    """Return each node's memory use, after it has been idle long enough to release free memory."""
    time.sleep(2 * MEMORY_TRIM_INTERVAL_S)
    return {node.name: weight_mib(node) for node in nodes}


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.soak", description="Load a swarm and watch its memory."
    )
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--pause", type=float, default=0.05, help="seconds between two rounds of load")
    parser.add_argument("--unfilled", action="store_true", help="begin with managers that remember nothing yet")
    parser.add_argument("--ports", action="store_true", help="look for lost requests and workers of published ports")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 30), help="with --ports")
    options = parser.parse_args()
    if options.ports:
        with tempfile.TemporaryDirectory() as directory:
            sys.exit(published.run(Path(directory), options.minutes, options.pause, options.seed) > 0)
    with tempfile.TemporaryDirectory() as directory, Swarm(Path(directory)) as swarm:
        nodes = [*three_managers(swarm), swarm.join("n4")]
        port = free_port()
        with nodes[0].client() as client:
            command = (sys.executable, str(TASK), "{{.Task.Port}}", "v1")
            client.services.create(service_spec(WEB, command=command, ports=[f"{port}:80"], replicas=REPLICAS))
            client.services.wait(WEB, timeout_s=scaled(60.0))
        before = measure_idle_memory(nodes)
        load = Load(nodes[:3], port)
        if not options.unfilled:
            load.fill()
        lines = soak(nodes, load, options.minutes, options.pause)
        restarts = sum(process.restarts for node in nodes for process in node.status().processes)
        remove_all(nodes[0])
        after = measure_idle_memory(nodes)
    print(f"{'':<16} {'lowest MiB in the first and second half':>40} {'MiB per hour':>12}")
    for name, line in sorted(lines.items()):
        early, late = line.floors()
        print(f"{name:<16} {early / MIB:27.1f} {late / MIB:12.1f} {line.slope() / MIB:+12.2f}")
    for name in before:
        print(f"{name}: {before[name]:.0f} MiB before the load, {after[name]:.0f} after the load")
    total = sum(line.slope() for line in lines.values()) / MIB
    done = ", ".join(f"{count} {label}" for label, count in load.done.items())
    print(
        f"{options.minutes:g} minutes, {done}, {restarts} restarts, {total:+.2f} MiB per hour in total, load {os.getloadavg()[0]:.1f}"
    )


if __name__ == "__main__":
    main()
