"""Times everyday operations on swarmbus and on Docker Swarm, which share the same engines. Requires root.

    python -m tests.bench.beside_swarm [--rounds N] [--replicas N] [ROW ...]

Each time starts when a command is started, or when a fault is caused. "Command" ends when the command exits. "Running"
and "stopped" end at the engine's own timestamp for the last container. The systems take turns at going first.
"""

from __future__ import annotations

import argparse
import http.client
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from statistics import median

import docker
import yaml

from tests.reference import real
from tests.reference.stack_file import PORT, SHOP
from tests.support.hosts import netns
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import clean_environment
from tests.support.third_party import database_images, docker_engine
from tests.support.waiting import scaled, wait_until

SERVICE_ROWS = ("create", "scale", "list", "update", "kill", "remove")
STACK_ROWS = ("deploy", "redeploy")
ROWS = (*SERVICE_ROWS, *STACK_ROWS, "worker")
TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.05
SETTLE_S = 1.0
"""The pause before each measurement, in which the cleanup after the previous one finishes."""
SWARMCTL = str(Path(sys.executable).with_name("swarmctl"))
OFFLINE = ("--quiet", "--no-resolve-image")


class System:
    """One of the two orchestrators, and its times by row."""

    def __init__(self, name: str, command: tuple[str, ...], engine: docker.APIClient, nodes: tuple[str, ...]) -> None:
        """``engine`` is the manager's. ``nodes`` has the IDs of the manager and of any worker."""
        self.name = name
        self.engine = engine
        self.nodes = nodes
        self.times: dict[str, list[float]] = defaultdict(list)
        self._command = command
        self._image = get_image_id(engine, docker_engine.IMAGE)

    def run(self, *arguments: str, data: str = "") -> str:
        command = (*self._command, *arguments)
        done = subprocess.run(command, input=data, capture_output=True, text=True, env=clean_environment(), check=False)
        assert done.returncode == 0, f"{' '.join(command)}: {done.stdout}{done.stderr}"
        return done.stdout

    def build_create_command(self, name: str, replicas: int, *more: str) -> tuple[str, ...]:
        options = ("--name", name, "--replicas", str(replicas), "--stop-signal", "SIGKILL", *more)
        return (
            "service",
            "create",
            *OFFLINE,
            *options,
            "--container-label",
            f"bench={name}",
            self._image,
            "sleep",
            "9999",
        )

    def time_command(self, row: str, *arguments: str) -> None:
        started_at = time.perf_counter()
        self.run(*arguments)
        self.times[f"{row}: command"].append(time.perf_counter() - started_at)

    @contextmanager
    def time_containers(self, row: str, action: str, count: int, label: str) -> Iterator[None]:
        """Record the time from the start of the block until ``count`` containers with a label have had an event."""
        pause(SETTLE_S)
        filters = {"type": "container", "event": action, "label": label}
        since, until = f"{time.time():.9f}", int(time.time() + scaled(TIMEOUT_S))
        with closing(self.engine.events(since, until, filters=filters, decode=True)) as events:
            started_at = time.time()
            yield
            times = [each["timeNano"] / 1e9 for each in islice(events, count)]
        assert len(times) == count, f"{self.name}, {row}: {len(times)} of {count} containers"
        self.times[row].append(max(times) - started_at)

    def list_containers(self, label: str, *, with_stopped: bool = False) -> list[str]:
        return [each["Id"] for each in self.engine.containers(all=with_stopped, filters={"label": label})]

    def wait_until_removed(self, label: str) -> None:
        wait_until(lambda: not self.list_containers(label, with_stopped=True), "the containers are gone", TIMEOUT_S)


def pause(duration_s: float) -> None:
    time.sleep(duration_s)


def get_image_id(engine: docker.APIClient, name: str) -> str:
    """Return an image's ID. With a name, Docker Swarm would try to reach Docker Hub before it starts each task."""
    return str(engine.inspect_image(name)["Id"])


def measure_service(system: System, rows: Collection[str], name: str, replicas: int) -> None:
    """Take one service from its creation to its removal."""
    label, count = f"bench={name}", 1 if {"create", "scale"} & {*rows} else replicas
    with system.time_containers("create: running", "start", count, label):
        system.time_command("create", *system.build_create_command(name, count))
    if count < replicas and {"scale", "update", "remove"} & {*rows}:
        with system.time_containers("scale: running", "start", replicas - count, label):
            system.time_command("scale", "service", "scale", f"{name}={replicas}")
        count = replicas
    if "list" in rows:
        system.time_command("list", "service", "ls")
    if "update" in rows:
        with system.time_containers("update: running", "start", count, label):
            system.time_command(
                "update", "service", "update", *OFFLINE, "--update-parallelism", "5", "--env-add", "VERSION=2", name
            )
    if "kill" in rows:
        pid = system.engine.inspect_container(system.list_containers(label)[0])["State"]["Pid"]
        assert pid, "the container is running"
        with system.time_containers("kill: running", "start", 1, label):
            os.kill(pid, signal.SIGKILL)
    with system.time_containers("remove: stopped", "die", count, label):
        system.time_command("remove", "service", "rm", name)
    system.wait_until_removed(label)


def build_stack_file(engine: docker.APIClient) -> str:
    """Return the reference workload, reduced to the features that both systems have on a kernel without IPVS.

    Without ``depends_on`` and jobs, ``init`` and ``migrate`` are restarted until they succeed. Without the routing mesh,
    ``web`` has one replica with a host port. Without ``start_interval``, the health checks run every second.
    """
    file = yaml.safe_load((SHOP / "containers.yaml").read_text())
    services = file["services"]
    services["migrate"]["deploy"] = services["init"]["deploy"]
    services["web"] |= {"deploy": {}, "ports": [{"target": 8000, "published": PORT, "mode": "host"}]}
    services["web"]["healthcheck"]["test"] = ["CMD", "busybox", "wget", "-qO-", "http://127.0.0.1:8000/healthz"]
    for service in services.values():
        service.pop("depends_on", None)
        service["image"] = get_image_id(engine, service["image"])
        service["deploy"] = {
            **service.get("deploy", {}),
            "endpoint_mode": "dnsrr",
            "placement": {"constraints": ["node.role == manager"]},
        }
        if check := service.get("healthcheck"):
            service["healthcheck"] = {"test": check["test"], "interval": "1s", "start_period": check["start_period"]}
    del file["x-app"]
    return yaml.safe_dump({"version": "3.8", **file})


def is_serving(address: str) -> bool:
    """Return whether the shop's front page works, which requires the database and its migration."""
    with (
        suppress(OSError, http.client.HTTPException),
        closing(http.client.HTTPConnection(address, PORT, timeout=scaled(5))) as connection,
    ):
        connection.request("GET", "/")
        return connection.getresponse().status == 200
    return False


def measure_stack(system: System, hosts: EngineHosts, name: str, file: Path) -> None:
    """Deploy the shop with an empty volume, and then deploy the same file again."""
    arguments = ("stack", "deploy", "--resolve-image", "never", "-c", str(file), name)

    def deploy() -> None:
        started_at = time.perf_counter()
        with ThreadPoolExecutor(1) as thread:
            command = thread.submit(system.time_command, "deploy", *arguments)
            while not is_serving(hosts.cables.address(0)):
                assert time.perf_counter() - started_at < scaled(TIMEOUT_S), f"{system.name}: the shop doesn't respond"
                if command.done():
                    command.result()
                pause(POLL_INTERVAL_S)
            system.times["deploy: serving"].append(time.perf_counter() - started_at)
            command.result()

    pause(SETTLE_S)
    in_network(hosts.cables.namespace(0), deploy)
    pause(SETTLE_S)
    system.time_command("redeploy", *arguments)
    # Docker's `stack rm` fails if a task still uses the network, so the network stays.
    system.run("service", "rm", *system.run("service", "ls", "--quiet").split())
    system.wait_until_removed(f"com.docker.stack.namespace={name}")


def measure_worker_failure(system: System, hosts: EngineHosts, name: str, replicas: int) -> None:
    """Disconnect a worker that runs all tasks of a service, and wait until the manager runs them."""
    (manager, worker), label = system.nodes, f"bench={name}"

    def has_tasks(count: int) -> Callable[[], bool]:
        return lambda: len(hosts.engines[1].cli("ps", "-q", "--filter", f"label={label}").split()) == count

    system.run("node", "update", "--availability", "pause", manager)
    system.run("node", "update", "--availability", "active", worker)
    system.run(*system.build_create_command(name, replicas, "--detach"))
    wait_until(has_tasks(replicas), "the worker runs the tasks", TIMEOUT_S)
    system.run("node", "update", "--availability", "active", manager)
    with system.time_containers("worker: running", "start", replicas, label):
        hosts.cables.disconnect(1)
    hosts.cables.reconnect(1)
    system.run("node", "update", "--availability", "pause", worker)
    system.run("service", "rm", name)
    system.wait_until_removed(label)
    wait_until(has_tasks(0), "the worker has reconnected, and stopped its tasks", TIMEOUT_S)


@contextmanager
def running_systems(hosts: EngineHosts) -> Iterator[tuple[System, System]]:
    """Start Docker Swarm next to swarmbus. A worker gets no tasks until it is activated."""
    first, address = hosts.engines[0], hosts.cables.address(0)
    with ExitStack() as stack:
        engine = stack.enter_context(docker.APIClient(f"unix://{first.socket}", version="auto"))
        first.cli("swarm", "init", "--advertise-addr", address, "--default-addr-pool", "10.200.0.0/16")
        stack.callback(first.cli, "swarm", "leave", "--force")
        for other in hosts.engines[1:]:
            image = b"".join(engine.get_image(docker_engine.IMAGE))  # Each import has its own ID.
            other.cli("load", data=image)
            other.cli("swarm", "join", "--token", first.cli("swarm", "join-token", "--quiet", "worker"), address)
            stack.callback(other.cli, "swarm", "leave", "--force")
        swarm_nodes = tuple(each.cli("info", "--format", "{{.Swarm.NodeID}}") for each in hosts.engines)
        own_nodes = tuple(each.status().node_id for each in hosts.nodes)
        systems = (
            System("Swarm", ("docker", f"--host=unix://{first.socket}"), engine, swarm_nodes),
            System("swarmbus", (SWARMCTL, "-s", hosts.nodes[0].control_socket), engine, own_nodes),
        )
        for system in systems:
            for worker in system.nodes[1:]:
                system.run("node", "update", "--availability", "pause", worker)
        yield systems


def prepare_shop(hosts: EngineHosts, systems: Sequence[System], file: Path) -> None:
    database_images.make_database_images(hosts.engines[0])
    real.make_shop_image(hosts.engines[0])
    file.write_text(build_stack_file(systems[0].engine))
    for system in systems:
        for secret in ("postgres-password", "session-key"):
            system.run("secret", "create", secret, "-", data="correct horse")


def report(swarm: System, own: System, rows: Collection[str]) -> None:
    for row in (each for each in swarm.times if each.partition(":")[0] in rows):
        figures = (
            f"{each.name} {median(times):6.2f} s ({min(times):5.2f} to {max(times):5.2f})"
            for each, times in ((swarm, swarm.times[row]), (own, own.times[row]))
        )
        print(f"{row:18} {'   '.join(figures)}   ratio {median(own.times[row]) / median(swarm.times[row]):5.2f}")


def main(rows: Collection[str], rounds: int, replicas: int) -> None:
    has_stack = not {*STACK_ROWS}.isdisjoint(rows)
    if reason := real.missing(containers=True) if has_stack else docker_engine.missing() or netns.unavailable_reason():
        print(f"skipped: {reason}")
        return
    count = 2 if "worker" in rows else 1
    with (
        tempfile.TemporaryDirectory() as directory,
        EngineHosts(Path(directory), count, with_docker_swarm=True, options=("--log-level", "info")) as hosts,
        running_systems(hosts) as systems,
    ):
        file = Path(directory, "shop.yaml")
        if has_stack:
            prepare_shop(hosts, systems, file)
        for system in systems:  # The first container of an engine, and of an agent, takes longer.
            system.run(*system.build_create_command("first", 1, "--detach"))
            wait_until(lambda system=system: system.list_containers("bench=first"), "a container runs", TIMEOUT_S)
            system.run("service", "rm", "first")
            system.wait_until_removed("bench=first")
        for number in range(rounds):
            for system in reversed(systems) if number % 2 else systems:
                name = f"{system.name.lower()}{number}"
                if not {*SERVICE_ROWS}.isdisjoint(rows):
                    measure_service(system, rows, f"{name}-service", replicas)
                if has_stack:
                    measure_stack(system, hosts, f"{name}-shop", file)
                if "worker" in rows:
                    measure_worker_failure(system, hosts, f"{name}-moved", replicas)
        report(*systems, rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--replicas", type=int, default=20)
    flags = parser.parse_args()
    if {*flags.rows} - {*ROWS} or flags.rounds < 1 or flags.replicas < 2:
        parser.error(f"choose rows from {', '.join(ROWS)}, at least 1 round, and at least 2 replicas")
    main(flags.rows or ROWS, flags.rounds, flags.replicas)
