"""A host that runs a shop in Docker Swarm, for following docs/guides/migrate-from-docker-swarm.md as printed.

The engine and the node share the host's private file system, so both use their default paths.
"""

from __future__ import annotations

import http.client
import itertools
import json
import os
import shlex
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.support.fakes import unit_keeper
from tests.support.hosts import netns, ssh_machine
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.own_network import enter_network
from tests.support.nodes.recovery_guide import list_blocks
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.nodes.timers import REAL_TIMERS, Timers, write_timers
from tests.support.paths import ROOT
from tests.support.third_party import database_images, docker_engine
from tests.support.waiting import scaled, wait_until

GUIDE = ROOT / "docs" / "guides" / "migrate-from-docker-swarm.md"
GUIDE_HOSTS = ("root@10.0.0.5", "root@10.0.0.6")
REGISTRY_PORT = 5000
PORT = 8080
STACK = f"""
version: "3.8"
services:
  db:
    image: {database_images.POSTGRES}
    environment: {{POSTGRES_USER: postgres, POSTGRES_DB: shop, POSTGRES_PASSWORD_FILE: /run/secrets/postgres-password}}
    secrets: [postgres-password]
    volumes: ["data:/var/lib/postgresql/data"]
    stop_signal: SIGINT
    healthcheck: {{test: pg_isready, interval: 1s, start_period: 10m}}
    deploy: {{endpoint_mode: dnsrr}}
  web:
    image: {database_images.SHOP}
    environment: {{DATABASE: "postgresql://postgres@db/shop"}}
    secrets: [postgres-password]
    ports: [{{target: 80, published: {PORT}, mode: host}}]
    volumes: [{{type: tmpfs, target: /var/lib/postgresql/data}}]
    stop_signal: SIGKILL
    deploy: {{endpoint_mode: dnsrr}}
  agent:
    image: {database_images.SHOP}
    ports: ["8081:80"]
    volumes: [{{type: tmpfs, target: /var/lib/postgresql/data}}]
    stop_signal: SIGKILL
    deploy: {{mode: global}}
volumes: {{data: {{}}}}
secrets: {{postgres-password: {{external: true}}}}
"""
"""The shop uses neither Docker Swarm's virtual IP addresses nor its routing mesh, because the kernel may lack IPVS.

Its image inherits PostgreSQL's ``VOLUME``, which the tmpfs mounts replace.
"""


def missing() -> str:
    """Return the reason that the host can't run here, or an empty string."""
    reason = docker_engine.missing() or netns.unavailable_reason() or ssh_machine.MISSING
    return reason or ensure_installed({"postgresql": "/usr/lib/postgresql"})


class SwarmHost:
    def __init__(
        self, directory: Path, cables: netns.BridgedHosts, timers: Timers = REAL_TIMERS, number: int = 0
    ) -> None:
        self.name, self.namespace, self.address = f"m{number + 1}", cables.namespace(number), cables.address(number)
        self.others: list[SwarmHost] = []
        """The other hosts of the swarm, which this one can log in to."""
        self.registry = f"{cables.address(0)}:{REGISTRY_PORT}"
        self._enter = ("nsenter", f"--net=/run/netns/{self.namespace}")
        programs = directory / "programs"
        programs.mkdir(parents=True)
        for name in ("systemctl", "journalctl"):
            Path(shutil.copy(unit_keeper.__file__, programs / name)).chmod(0o755)
        environment = {"PYTHONPATH": str(write_timers(directory / "timers", timers))} if timers else {}
        environment["DOCKER_CONFIG"] = str(directory / "client")
        self.machine = ssh_machine.SshMachine(
            directory / self.name,
            self.name,
            programs,
            address=self.address,
            wrapper=self._enter,
            environment=environment,
        )
        self.engine = docker_engine.DockerEngine(directory)

    def run(self, command: str, *, code: int = 0) -> str:
        """Run a command on the host, and return its output."""
        return self._run((str(self.machine.bin / "ssh"), self.name, f"PATH=$PATH:/usr/local/bin; {command}"), code)

    def run_on_computer(self, command: str, *, code: int = 0) -> str:
        """Run a ``swarmctl`` command on the user's computer, which is in this host's network."""
        return self._run((*SWARMCTL, *shlex.split(command)[1:]), code)

    def follow(self, section: str) -> str:
        """Run the commands of a section of the guide: on the user's computer if they name a host, or else on this one.

        The commands for a second host are skipped if there is none.
        """
        output, hosts = "", dict(zip(GUIDE_HOSTS, (self, *self.others), strict=False))
        for command in itertools.chain(*list_blocks(section, GUIDE)):
            if (login := command.split()[-1]) not in GUIDE_HOSTS:
                output += self.run(command)
            elif login in hosts:
                output += self.run_on_computer(command.replace(login, f"root@{hosts[login].address}"))
        return output

    def add_manager(self, other: SwarmHost) -> None:
        token = self.engine.cli("swarm", "join-token", "--quiet", "manager")
        other.engine.cli("swarm", "join", "--advertise-addr", other.address, "--token", token, self.address)
        with (self.machine.directory / "config").open("a") as config:
            config.write((other.machine.directory / "config").read_text())
        self.others.append(other)

    def _run(self, command: tuple[str, ...], code: int) -> str:
        variables = {"PATH": f"{self.machine.bin}:{os.environ['PATH']}", "XDG_CONFIG_HOME": str(self.machine.directory)}
        done = subprocess.run(
            (*self._enter, *command),
            env=clean_environment() | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=scaled(400),
        )
        assert done.returncode == code, f"{command[-1]}: {done.stdout}"
        return done.stdout

    def start_engine(self) -> None:
        directory = self.engine.directory
        (directory / "daemon.json").write_text(json.dumps({"insecure-registries": [self.registry]}))
        options = f"--config-file={directory}/daemon.json --data-root={directory}/docker"
        self.run(f"setsid dockerd {options} >{directory}/dockerd.log 2>&1 </dev/null &")
        self.engine.socket = str(self.machine.path("/run/docker.sock"))
        wait_until(lambda: "Server" in self.run("docker version || true"), self.engine.log_tail, 60)

    def stop_engine(self) -> None:
        """Stop the node and dockerd, which removes its containers' cgroups."""
        self.run("systemctl stop swarmbus.service; kill $(cat /run/docker.pid)")
        wait_until(lambda: not self.machine.path("/run/docker.pid").exists(), "dockerd has stopped", 90)

    def deploy_shop(self) -> None:
        database_images.make_postgres_image(self.engine)
        database_images.make_shop_image(self.engine)
        self.engine.cli("swarm", "init", "--advertise-addr", self.address)
        self.engine.cli("secret", "create", "postgres-password", "-", data=b"correct horse")
        self.engine.cli("stack", "deploy", "--resolve-image=never", "-c", "-", "shop", data=STACK.encode())


class Customer(threading.Thread):
    """Places orders until it is stopped, and records those that the shop has confirmed."""

    def __init__(self, host: SwarmHost) -> None:
        super().__init__(name="customer")
        self._host = host
        self.stopping = threading.Event()
        self.confirmed: dict[str, float] = {}
        """The time of each confirmation."""
        self.stored: set[str] = set()
        """The orders in the shop's last response."""

    def run(self) -> None:
        enter_network(self._host.namespace)
        for order in (f"order-{number}" for number in itertools.count()):
            if self.stopping.wait(0.2):
                return
            connection = http.client.HTTPConnection(self._host.address, PORT, timeout=scaled(5))
            with suppress(OSError, http.client.HTTPException):
                connection.request("POST", "/cgi-bin/orders", order)
                response = connection.getresponse()
                if order in (stored := set(response.read().decode().split())) and response.status == 200:
                    self.stored, self.confirmed = stored, {**self.confirmed, order: time.monotonic()}
            connection.close()

    def check_orders(self) -> None:
        """Wait for new confirmations, and check that the database has every confirmed order."""
        count = len(self.confirmed)
        wait_until(lambda: len(self.confirmed) >= count + 3, "the shop confirms orders", 120)
        assert self.confirmed.keys() <= self.stored


@contextmanager
def running_hosts(directory: Path, count: int, timers: Timers = REAL_TIMERS) -> Iterator[list[SwarmHost]]:
    """Run hosts whose engines aren't in a swarm yet."""
    with ExitStack() as stack:
        cables = stack.enter_context(netns.BridgedHosts(count))
        hosts = [SwarmHost(directory / str(number), cables, timers, number) for number in range(count)]
        for host in hosts:
            stack.callback(shutil.rmtree, host.engine.directory / "docker", ignore_errors=True)
            stack.enter_context(host.machine)
            host.start_engine()
            stack.callback(host.stop_engine)
        yield hosts


@contextmanager
def ordering_customer(host: SwarmHost) -> Iterator[Customer]:
    customer = Customer(host)
    customer.start()
    try:
        customer.check_orders()
        yield customer
    finally:
        customer.stopping.set()
        customer.join()


@contextmanager
def running_shop(directory: Path, timers: Timers = REAL_TIMERS) -> Iterator[tuple[SwarmHost, Customer]]:
    with running_hosts(directory, 1, timers) as (host,):
        host.deploy_shop()
        with ordering_customer(host) as customer:
            yield host, customer
