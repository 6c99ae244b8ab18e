"""Measures response times of commands, the dashboard, and `/metrics` with 50,000 tasks, 1,000 services, and 100 configs
of 500 KB.

    python -m tests.bench.large_swarm [tasks] [services] [configs] [rounds] [ROW…]

The cluster has one manager with real processes and sockets, and 100 minimal agents (tests/support/fakes/fake_agents.py). Each
request runs as a user would run it, so swarmctl times include interpreter startup. The output has the best and median
times, and the best round's CPU time in the client and the manager, which host load barely affects. ROW arguments select
rows by substring.
"""

from __future__ import annotations

import http.client
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.model.specs import Annotations, ConfigSpec, ContainerSpec, Replicated, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import Availability, NodeState
from tests.bench.orchestration import cpu_s, fake_agents, memory_mb, wait
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

AGENTS = 100
CREATE_CONCURRENCY = 16
CONFIG_BYTES = 500_000
TARGET_S = 1.0
TIMEOUT_S = 120.0
STACK = """
services:
  shop:
    image: shop
    configs: [rules]
configs:
  rules: {file: ./rules.txt}
"""
ROUTES = ("metrics", "tasks", "services", "services?status=true", "nodes", "configs", "secrets", "networks", "info")
Operation = Callable[[], object]


class Row(Struct):
    """One row's measurements for each round."""

    seconds: list[float]
    client_cpu_s: list[float]
    manager_s: list[float]


def commands(work_dir: Path, services: int) -> tuple[tuple[str, ...], ...]:
    """Return the commands to measure, for single objects and for lists."""
    stack, one = ("-c", str(work_dir / "stack.yaml"), "shop"), f"service-{services // 2:04}"
    return (
        ("service", "ls"),
        ("service", "ps", one),
        ("service", "inspect", one),
        ("service", "scale", "-d", f"{one}=51"),
        ("service", "ps", *(f"service-{number:04}" for number in range(min(services, 20)))),
        ("task", "ls"),
        ("node", "ls"),
        ("node", "ps", "fake-050"),
        ("node", "inspect", "fake-050"),
        ("config", "ls"),
        ("secret", "ls"),
        ("network", "ls"),
        ("volume", "ls"),
        ("stack", "ls"),
        ("stack", "deploy", "-d", *stack),
        ("stack", "plan", *stack),
        ("stack", "ps", "shop"),
        ("why", one),
        ("history", one),
        ("top", "--no-stream"),
        ("rebalance", "--dry-run"),
        ("cluster", "inspect"),
    )


@contextmanager
def large_swarm(tasks: int, services: int, configs: int) -> Iterator[tuple[SwarmNode, str]]:
    """Run the cluster, and yield its manager and the manager's HTTP address."""
    with tempfile.TemporaryDirectory() as directory, Swarm(Path(directory)) as swarm:
        address = f"127.0.0.1:{free_port()}"
        manager = swarm.start("m1", "--log-level", "info", "--listen-http", address)
        with manager.client() as client, fake_agents(manager, swarm.token("worker"), AGENTS):
            own = next(node for node in client.nodes.list() if node.description.hostname == "m1")
            client.nodes.update(own.id, lambda node: replace(node, availability=Availability.DRAIN))
            wait_until(
                lambda: sum(node.status.state is NodeState.READY for node in client.nodes.list()) == AGENTS + 1,
                "all nodes are ready",
            )
            fill(client, tasks, services, configs)
            yield manager, address


def fill(client: BlockingClient, tasks: int, services: int, configs: int) -> None:
    """Create all objects concurrently, and wait until the tasks are running."""
    each = tasks // services

    def config(number: int) -> None:
        name = f"config-{number:03}"
        client.configs.create(ConfigSpec(annotations=Annotations(name=name), data=os.urandom(CONFIG_BYTES)))

    def service(number: int) -> None:
        name = f"service-{number:04}"
        container = ContainerSpec(image="registry.example.org/shop:1.27", env=(f"NAME={name}", "LEVEL=info"))
        client.services.create(
            ServiceSpec(
                annotations=Annotations(name=name, labels={"team": f"team-{number % 20}"}),
                task=TaskSpec(driver="fake", container=container),
                mode=Replicated(replicas=each),
            )
        )

    with ThreadPoolExecutor(CREATE_CONCURRENCY) as makers:
        for _ in (*makers.map(config, range(configs)), *makers.map(service, range(services))):
            pass
    wait(lambda: sum(status.running for status in client.services.statuses()) >= each * services)


def http_get(address: str, path: str) -> None:
    """Send an HTTP request to the manager and read the response.

    For the dashboard stream, read only the first state.
    """
    host, _, port = address.rpartition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)
    try:
        connection.request("GET", f"/{path}")
        response = connection.getresponse()
        assert response.status == 200, (path, response.status, response.read(500))
        body = response.readline() if path.startswith("ui/") else response.read()
        assert body
    finally:
        connection.close()


def run_swarmctl(manager: SwarmNode, arguments: tuple[str, ...]) -> None:
    """Run a swarmctl command to completion."""
    command = (*SWARMCTL, "-s", manager.control_socket, *arguments)
    done = subprocess.run(
        command, env=clean_environment(), cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.returncode == 0, (arguments[:3], done.returncode, done.stderr[-500:])


def rows(manager: SwarmNode, address: str, work_dir: Path, services: int) -> dict[str, Operation]:
    """Return the operations to measure, by row name."""
    paths = {"the page": "ui/pictures", **{f"GET /{route}": route for route in ROUTES}}
    every = {name: lambda path=path: http_get(address, path) for name, path in paths.items()}
    for arguments in commands(work_dir, services):
        label = " ".join(argument if len(argument) < 20 else "…" for argument in arguments[:5])
        every[f"swarmctl {label}" + (f" and {len(arguments) - 5} more" if len(arguments) > 5 else "")] = (
            lambda arguments=arguments: run_swarmctl(manager, arguments)
        )
    every["swarmctl backup create"] = lambda: run_swarmctl(
        manager, ("backup", "create", "--force", "--passphrase-file", str(work_dir / "words"), str(work_dir / "backup"))
    )
    return every


def measure(operation: Operation, pids: list[int], rounds: int) -> Row:
    """Measure an operation for several rounds."""
    row = Row([], [], [])
    for _ in range(rounds):
        started_at, own, manager = time.perf_counter(), client_cpu_s(), sum(map(cpu_s, pids))
        operation()
        row.seconds.append(time.perf_counter() - started_at)
        row.client_cpu_s.append(client_cpu_s() - own)
        row.manager_s.append(sum(map(cpu_s, pids)) - manager)
    return row


def client_cpu_s() -> float:
    """Return the CPU time of the client subprocesses."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def main(tasks: int = 50_000, services: int = 1_000, configs: int = 100, rounds: int = 5, *arguments: str) -> None:
    """Print a row for each operation."""
    with tempfile.TemporaryDirectory() as name, large_swarm(tasks, services, configs) as (manager, address):
        work_dir = Path(name)
        (work_dir / "stack.yaml").write_text(STACK)
        (work_dir / "rules.txt").write_text("be fair\n")
        (work_dir / "words").write_text("a passphrase of many words\n")
        processes = manager.status().processes
        print(f"{tasks} tasks of {services} services, {configs} configs of {CONFIG_BYTES // 1000} KB")
        for row, operation in rows(manager, address, work_dir, services).items():
            if arguments and not any(argument in row for argument in arguments):
                continue
            try:
                took = measure(operation, [each.pid for each in processes if each.pid], rounds)
            except (AssertionError, subprocess.TimeoutExpired) as error:
                print(f"{row:50} FAILED {str(error)[:500]}", flush=True)
                continue
            best, median = min(took.seconds), statistics.median(took.seconds)
            print(
                f"{row:50} best {best:6.2f} s  median {median:6.2f} s  processor {min(took.client_cpu_s):5.2f} s"
                f" and {min(took.manager_s):5.2f} s  {'' if best <= TARGET_S else 'SLOW'}",
                flush=True,
            )
        for each in processes:
            if each.pid:
                print(f"{each.process:12} {memory_mb(each.pid):5.0f} MB")


if __name__ == "__main__":
    main(*(int(argument) for argument in sys.argv[1:5]), *sys.argv[5:])
