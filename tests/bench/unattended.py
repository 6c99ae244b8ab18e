"""Deploys three applications hundreds of times to one node with a small disk, and reboots it at random. Requires root.

    python -m tests.bench.unattended [DEPLOYMENTS] [--seed N]

The node's state and its Docker engine share the disk. Images are built by a second engine, as on a user's computer. A
reboot kills every process, but doesn't discard unflushed writes. Exits with code 1 if a deployment fails, if an
application doesn't serve its version, or if the disk use keeps growing.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml

from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.cli import swarmctl
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.hosts.small_disk import loop_disk
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, processes_of, send
from tests.support.third_party import docker_engine
from tests.support.third_party.docker_engine import BUSYBOX, IMAGE, DockerEngine, SwarmEngine
from tests.support.waiting import scaled, wait_until

MB = 1_000_000
LIMIT_S = 180.0
"""The time limit for a deployment, and for the recovery from a reboot."""
JUDGED_ROUNDS_MIN = 40
"""In a shorter run, the release history is still filling up during the second half."""
GROWTH_MAX = 0.05
"""The share of the uploaded bytes by which the use may grow between the last two quarters."""
SERVER = ["sh", "-c", f"exec {BUSYBOX} httpd -f -p ${{PORT:-8000}} -h ${{SWARMBUS_APP_DIR:-}}/www".replace("$", "$$")]
APPLICATIONS = {
    "native": {"x-driver": "process"},
    "confined": {"x-driver": "process", "isolation": "confined"},
    "container": {"network_mode": "bridge", "stop_signal": "SIGKILL"},
}
DEPLOY = ("stack", "deploy", "-c", "stack.yaml", "--stable", "0s")
PRELOADED = (
    "tests.support.nodes.swarm",
    "tests.support.third_party.docker_engine",
    "swarmbus.cli.stack.deploy_command",
    "swarmbus.features.applications.stack_builds",
    "swarmbus.features.databases.workflows.stack_plan",
)
"""Each command is forked from a process that has these modules, because importing them takes most of its CPU time."""
FORKS = multiprocessing.get_context("forkserver")


def report(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def run_command(directory: Path, engine_socket: str, *arguments: str) -> None:
    os.chdir(directory)
    os.environ.update(DOCKER_HOST=f"unix://{engine_socket}", TMPDIR=str(directory.parent))
    os.environ.update({f"XDG_{each}_HOME": str(directory.with_name("home")) for each in ("CACHE", "STATE", "CONFIG")})
    with directory.with_suffix(".log").open("w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    sys.exit(swarmctl.main(arguments))


def kill_trees(roots: Sequence[int]) -> None:
    """Kill processes and their descendants together."""
    pids = list(roots)
    for pid in pids:
        send(pid, signal.SIGSTOP)
        with suppress(OSError):
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                pids.extend(set(map(int, children.read_text().split())) - set(pids))
    for pid in pids:
        send(pid, signal.SIGKILL)


class Application:
    def __init__(self, directory: Path, host: str, port: int) -> None:
        self.directory, self.name, self._address = directory, directory.name, (host, port)
        self.last_response = ""
        self.versions: list[bytes] = []
        """The content that the application may serve. After an interrupted deployment, there are two versions."""
        (directory / "www").mkdir(parents=True)
        (directory / "www/index.html").write_text(self.name)
        service = {"build": ".", "command": SERVER, "ports": [f"{port}:8000"], **APPLICATIONS[self.name]}
        service["deploy"] = {"update_config": {"monitor": "100ms"}, "restart_policy": {"delay": "1s"}}
        (directory / "stack.yaml").write_text(yaml.safe_dump({"services": {"web": service}}))
        if "x-driver" not in service:
            (directory / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY www /www\n")

    def write_version(self, content: bytes) -> None:
        (self.directory / "www/content").write_bytes(content)
        self.versions.append(content)

    def is_serving(self) -> bool:
        try:
            with closing(HTTPConnection(*self._address, scaled(10))) as client:
                client.request("GET", "/content")
                body = client.getresponse().read()
        except (OSError, HTTPException) as error:
            self.last_response = repr(error)
            return False
        self.last_response = f"{len(body)} bytes, starting with {body[:60]!r}"
        return body in self.versions


class Server:
    def __init__(self, node: SwarmNode, engine: DockerEngine, builder: DockerEngine, sources: Path) -> None:
        self.node, self._engine, self._builder = node, engine, builder
        self.disk = node.state_dir.parent
        host = node.remote_api.partition(":")[0]
        self.applications = [Application(sources / name, host, 8080 + index) for index, name in enumerate(APPLICATIONS)]

    @contextmanager
    def _start_deployments(self, applications: Sequence[Application]) -> Iterator[list[BaseProcess]]:
        arguments = (self._builder.socket, "-s", self.node.control_socket, *DEPLOY)
        commands = [
            FORKS.Process(target=run_command, args=(each.directory, *arguments, each.name)) for each in applications
        ]
        try:
            for each in commands:
                each.start()
            yield commands
        finally:
            for each in filter(BaseProcess.is_alive, commands):
                kill_trees([each.pid])
                each.join()

    def deploy(self, applications: Sequence[Application], power_off_after_s: float | None = None) -> None:
        """Deploy concurrently. A power failure comes no later than the exit of the first command."""
        with self._start_deployments(applications) as commands:
            if power_off_after_s is None:
                for each in commands:
                    each.join(scaled(LIMIT_S))
            else:
                wait([each.sentinel for each in commands], power_off_after_s)
            for application, command in zip(applications, commands, strict=True):
                if power_off_after_s is None or command.exitcode is not None:
                    log = application.directory.with_suffix(".log").read_text()
                    assert command.exitcode == 0, f"{application.name}: exit code {command.exitcode}\n{log}"
                    del application.versions[:-1]
                    assert application.is_serving(), f"{application.name} serves {application.last_response}\n{log}"
            if power_off_after_s is not None:
                self.power_off()

    def power_off(self) -> None:
        kill_trees(processes_of(self.disk))
        self.node.kill()
        self._engine.kill()
        self._engine.stop()
        for name in ("containerd.sock", "docker.pid"):
            (self._engine.directory / name).unlink(missing_ok=True)
        shutil.rmtree(TaskFileStore.of(self.node.state_dir).base_directory, ignore_errors=True)

    def power_on(self) -> None:
        self._engine.start()
        self.node.start(wait=False).wait_ready(LIMIT_S)
        for each in self.applications:
            wait_until(each.is_serving, f"{each.name} serves after the reboot", LIMIT_S)


def run_rounds(server: Server, flags: argparse.Namespace) -> list[int]:
    """Return the used bytes after each round, which deploys every application once."""
    rng, used, round_s, started_at = random.Random(flags.seed), [], 0.0, time.monotonic()
    starts = range(0, flags.deployments, len(APPLICATIONS))
    reboots = rng.sample(starts[1:], min(len(starts) - 1, max(2, flags.deployments // 40)))
    report("deployments  uploaded MB  used MB  seconds")
    for start in starts:
        applications, event = server.applications[: flags.deployments - start], ""
        for each in applications:
            each.write_version(rng.randbytes(flags.version_mb * MB))
        if start in reboots[::2]:
            server.deploy(applications, power_off_after_s=rng.random() * round_s * 0.8)
            server.power_on()
            event = "reboot during the deployments"
        before = time.monotonic()
        server.deploy(applications)
        round_s = time.monotonic() - before
        if start in reboots[1::2] or start == starts[-1]:
            server.power_off()
            server.power_on()
            event = event or "reboot"
        used.append(shutil.disk_usage(server.disk).used)
        count, elapsed_s = start + len(applications), time.monotonic() - started_at
        report(f"{count:11} {count * flags.version_mb:12} {used[-1] / MB:8.0f} {elapsed_s:8.0f}  {event}".rstrip())
    return used


def check_level(used: Sequence[int], round_bytes: int) -> None:
    if len(used) < JUDGED_ROUNDS_MIN:
        report(f"the growth of the disk use is judged only from {JUDGED_ROUNDS_MIN * len(APPLICATIONS)} deployments on")
        return
    quarter = len(used) // 4
    # Compare the lowest values, because a cache fills and empties in cycles, but a leak raises their floor.
    before, after = min(used[-2 * quarter : -quarter]), min(used[-quarter:])
    report(f"lowest use in the last two quarters: {before / MB:.0f} MB and {after / MB:.0f} MB")
    report(f"median use: {statistics.median(used) / MB:.0f} MB; highest use: {max(used) / MB:.0f} MB")
    assert after - before <= max(round_bytes, GROWTH_MAX * quarter * round_bytes), "the disk use isn't level"


def run_benchmark(flags: argparse.Namespace, address: str) -> None:
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(TemporaryDirectory(prefix="sbu-")))
        swarm = Swarm(scratch)
        node = swarm.node("n1", "--engine-addr", f"unix://{scratch}/disk/engine/docker.sock")
        disk = stack.enter_context(loop_disk(scratch / "disk", flags.disk_mb * MB))
        node.state_dir, node.remote_api = disk / "n1", f"{address}:4242"
        node.control_socket = str(node.state_dir / "control.sock")
        builder, engine = stack.enter_context(docker_engine.docker_engine()), SwarmEngine(disk / "engine")
        engine.directory.mkdir()
        stack.callback(engine.stop)
        engine.start()
        stack.enter_context(swarm)
        stack.callback(node.kill)
        stack.callback(node.end)
        try:
            used = run_rounds(Server(node.start(), engine, builder, scratch), flags)
        finally:
            for arguments in (("node", "df", "n1"), ("why",)) if node.running else ():
                subprocess.run((*SWARMCTL, "-s", node.control_socket, *arguments), check=False)
    check_level(used, len(APPLICATIONS) * flags.version_mb * MB)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("deployments", type=int, nargs="?", default=300)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 30))
    parser.add_argument("--disk-mb", type=int, default=500)
    parser.add_argument("--version-mb", type=int, default=6, help="size of each version's new content")
    flags = parser.parse_args()
    if min(flags.disk_mb, flags.version_mb) < 1 or flags.deployments < len(APPLICATIONS):
        parser.error(f"the sizes must be positive, and there must be at least {len(APPLICATIONS)} deployments")
    if reason := unavailable_reason() or docker_engine.missing():
        report(f"cannot run: {reason}")
        return 2
    report(f"seed {flags.seed}, disk of {flags.disk_mb} MB")
    FORKS.set_forkserver_preload(list(PRELOADED))
    with BridgedHosts(1) as hosts:
        in_network(hosts.namespace(0), lambda: run_benchmark(flags, hosts.address(0)))
    report("no deployment or reboot failed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
