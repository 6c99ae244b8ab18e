"""Runs the shop on real nodes, each on its own host, with PostgreSQL, Redis, and Gunicorn. Requires root."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.reference.cluster import DISK_BYTES, LOW_DISK_FREE_BYTES, Cluster, Outcome, now
from tests.reference.edits import Year, play_year
from tests.reference.rules import Violation
from tests.reference.stack_file import PORT, SHOP, read_stack_file
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.hosts.small_disk import loop_disk
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.nodes.wired_swarm import READY_S, WiredSwarm
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.third_party import database_images, docker_engine
from tests.support.third_party.docker_engine import DockerEngine
from tests.support.waiting import TIME_SCALE, scaled

PYTHON = Path("/usr/bin/python3")
SITE_PACKAGES = "/usr/lib/python3/dist-packages"
PACKAGES = {
    **database_images.PACKAGES,
    "gunicorn": "/usr/bin/gunicorn",
    "python3-psycopg2": f"{SITE_PACKAGES}/psycopg2",
    "python3-redis": f"{SITE_PACKAGES}/redis",
    "restic": "restic",
}
LIST_MODULES = f"""
import os, sys, gunicorn.app.wsgiapp, psycopg2, redis
files = (getattr(module, "__file__", None) or "" for module in list(sys.modules.values()))
print(os.path.dirname(os.__file__), *{{"/".join(each.split("/")[:6]) for each in files if "{SITE_PACKAGES}" in each}})
"""
REQUEST_S = 3.0


def missing(*, containers: bool) -> str:
    """Return the reason that the shop can't run on this host, or an empty string if it can."""
    runtime = docker_engine.missing if containers else lambda: run_async(sandbox.unavailable_reason())
    return unavailable_reason() or missing_overlay_requirement() or runtime() or ensure_installed(PACKAGES)


@contextmanager
def fillable_disk() -> Iterator[Path]:
    """Put the nodes and engines that the block creates on one disk, which ``RealCluster`` can fill."""
    with (
        tempfile.TemporaryDirectory(prefix="") as name,
        loop_disk(Path(name), DISK_BYTES) as disk,
        patch("tempfile.tempdir", name),
    ):
        yield disk


class RealCluster:
    watch_s = 4.0
    time_scale = 2 * TIME_SCALE
    """Three hosts and their programs share this one."""

    def __init__(
        self, hosts: EngineHosts | WiredSwarm, directory: Path, *, stack_file: str = "", disk: Path | None = None
    ) -> None:
        self._hosts, self._disk = hosts, disk
        self.state_directories = [node.state_dir for node in hosts.nodes]
        self._engines = hosts.engines if isinstance(hosts, EngineHosts) else []
        self._started_at: float | None = None
        self._transcript: list[str] = []
        self.nodes, self.directory = [node.name for node in hosts.nodes], directory
        self.stack_file = read_stack_file(
            stack_file or ("containers.yaml" if self._engines else "native.yaml"), first_node="n1"
        )
        self.backup_destination = f"n1:{directory}/backups"
        self.second_writers: list[str] = []

    def play(
        self, year: Year, player: Callable[[Cluster, Year], Coroutine[None, None, None]] = play_year
    ) -> tuple[Violation | None, str]:
        """Return the failure of a year, if any, and its transcript. The customer connects from the first host."""
        for engine in self._engines:
            database_images.make_database_images(engine)
            make_shop_image(engine)
        try:
            in_network(self._hosts.cables.namespace(0), lambda: asyncio.run(player(self, year)))
        except Violation as violation:
            return violation, "\n".join(self._transcript)
        return None, "\n".join(self._transcript)

    async def swarmctl(self, *arguments: str) -> Outcome:
        node = next((each for each in self._hosts.nodes if each.running), self._hosts.nodes[0])
        command = (*SWARMCTL, "-s", node.control_socket, *arguments)
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, env=clean_environment(), **streams)
        try:
            stdout, stderr = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
            code = await process.wait()
        return Outcome(code, stdout.decode(), stderr.decode())

    async def request(self, method: str, path: str) -> str | None:
        number = next(number for number, node in enumerate(self._hosts.nodes) if node.running)
        try:
            async with asyncio.timeout(scaled(REQUEST_S)):
                reader, writer = await asyncio.open_connection(self._hosts.cables.address(number), PORT)
                try:
                    writer.write(f"{method} {path} HTTP/1.0\r\nContent-Length: 0\r\n\r\n".encode())
                    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
                finally:
                    writer.close()
        except OSError:
            return None
        is_complete = f"content-length: {len(body)}".encode() in head.lower().split(b"\r\n")
        return body.decode() if head[9:12] == b"200" and is_complete else None

    async def build(self, version: int) -> None:
        for engine in self._engines:
            await asyncio.to_thread(engine.cli, "tag", "shop:1", f"shop:{version}")

    @contextmanager
    def fill_disks(self) -> Iterator[None]:
        assert self._disk is not None, "create the hosts inside fillable_disk"
        with tempfile.TemporaryFile(dir=self._disk) as ballast:
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(self._disk).free - LOW_DISK_FREE_BYTES)
            yield

    async def power_off(self, node: str) -> None:
        hosts = self._hosts
        await self._on_host(hosts.turn_off if isinstance(hosts, EngineHosts) else hosts.cut_power, node)

    async def power_on(self, node: str) -> None:
        hosts = self._hosts

        def start_node(number: int) -> None:
            hosts.nodes[number].start(wait=False).wait_ready(READY_S)

        await self._on_host(hosts.turn_on if isinstance(hosts, EngineHosts) else start_node, node)

    async def _on_host(self, action: Callable[[int], None], node: str) -> None:
        await asyncio.to_thread(action, self.nodes.index(node))

    def note(self, text: str) -> None:
        self._started_at = self._started_at or now()
        self._transcript.append(f"[{now() - self._started_at:.0f} s] {text}")
        sys.stdout.write(f"{self._transcript[-1]}\n")
        sys.stdout.flush()


def make_shop_image(engine: DockerEngine) -> None:
    listed = subprocess.run([PYTHON, "-I", "-c", LIST_MODULES], capture_output=True, text=True, check=True)
    paths = (PYTHON, Path("/usr/bin/gunicorn"), SHOP, *map(Path, listed.stdout.split()))
    metadata = Path(SITE_PACKAGES).glob("gunicorn-*")
    database_images.import_image(engine, "shop:1", "", (*paths, *metadata), "ENV PATH=/usr/bin:/bin", f"WORKDIR {SHOP}")
