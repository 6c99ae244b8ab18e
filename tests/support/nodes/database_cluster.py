"""A cluster of real nodes for managed databases. Each node has its own host, because each needs its own 127.0.0.1."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.client.client import Client
from swarmbus.features.databases.workflows.records import fetch_records, update_record
from swarmbus.features.recovery.core.store_service import is_store_service
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.specs import Replicated
from tests.support.hosts import netns, overlay_hosts
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.file_ownership import UNPRIVILEGED_UID
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.running import run_async
from tests.support.third_party import docker_engine
from tests.support.waiting import scaled, wait_until

MARKS = [pytest.mark.system, pytest.mark.netns, pytest.mark.timeout(600)]
COMMAND_TIMEOUT_S = 180.0
_AS_UNPRIVILEGED = ("setpriv", f"--reuid={UNPRIVILEGED_UID}", f"--regid={UNPRIVILEGED_UID}", "--clear-groups")


class DatabaseCluster:
    """The first nodes are the managers. Commands run on the host of the first node that is running."""

    def __init__(
        self, directory: Path, hosts: netns.BridgedHosts, swarm: Swarm, *, is_rootless: bool, managers: int = 1
    ) -> None:
        self.directory = directory
        self.hosts = hosts
        self.swarm = swarm
        self._is_rootless = is_rootless
        self._managers = managers

    @property
    def manager(self) -> SwarmNode:
        """The first manager that is running, or ``n1``."""
        managers = list(self.swarm.nodes.values())[: self._managers]
        return next((each for each in managers if each.running), managers[0])

    def get_host(self, node: SwarmNode) -> int:
        return list(self.swarm.nodes).index(node.name)

    def add_node(self) -> SwarmNode:
        """Start the next node on an unused host."""
        return self.prepare_node().start()

    def prepare_node(self) -> SwarmNode:
        """Return the next node, which isn't started yet. It is a worker if the cluster has all its managers."""
        number = len(self.swarm.nodes)
        name = f"n{number + 1}"
        role = "manager" if number < self._managers else "worker"
        node = self.swarm.joining(name, role=role, via=self.manager) if number else self.swarm.node(name)
        node.remote_api, node.wrapper = f"{self.hosts.address(number)}:4242", self.hosts.wrapper(number)
        if self._is_rootless:
            node.state_dir.mkdir(mode=0o700, exist_ok=True)
            os.chown(node.state_dir, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
            node.wrapper += _AS_UNPRIVILEGED
            node.environment["HOME"] = str(node.state_dir)
        node.state_dir.parent.chmod(0o711)
        return node

    def add_user(self, name: str, role: str, *stacks: str) -> None:
        """Create a user that ``swarmctl(…, user=name)`` acts as."""
        limits = (argument for stack in stacks for argument in ("--stack", stack))
        self.manager.swarmctl("user", "create", name, "--role", role, *limits, "--output", self.get_socket(name))

    def get_socket(self, user: str = "") -> str:
        return str(self.directory / f"{user}.credential") if user else self.manager.control_socket

    def run(
        self, command: Sequence[str], *, host: int = 0, code: int | None = 0, stdin: str = "", cwd: Path | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on a host, and check its exit code unless ``code`` is None."""
        done = subprocess.run(
            (*self.hosts.wrapper(host), *command),
            cwd=cwd or self.directory,
            env={**clean_environment(), "HOME": str(self.directory)},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=scaled(COMMAND_TIMEOUT_S),
            check=False,
        )
        assert code in {None, done.returncode}, (
            f"{command} exited with code {done.returncode}: {done.stdout}{done.stderr}"
        )
        return done

    def swarmctl(
        self, *arguments: str, user: str = "", code: int | None = 0, stdin: str = "", cwd: Path | None = None
    ) -> subprocess.CompletedProcess[str]:
        command = (*SWARMCTL, "-s", self.get_socket(user), *arguments)
        return self.run(command, host=self.get_host(self.manager), code=code, stdin=stdin, cwd=cwd)

    def sql(self, database: str, statement: str, *, user: str = "") -> str:
        """Run a statement as the application's role, and return its rows without headers."""
        return self.swarmctl("db", "connect", database, "-qAtX", "-c", statement, user=user).stdout.strip()

    def inspect(self, database: str, *, user: str = "") -> dict[str, Any]:
        return dict(json.loads(self.swarmctl("db", "inspect", database, "--json", user=user).stdout))

    def wait_until_restorable(self, database: str) -> None:
        wait_until(lambda: self.inspect(database).get("restorable"), f"{database} has its first base backup", 120)

    def stop_tasks(self) -> None:
        """Stop all services, so that no task leaves its network namespace behind."""
        if not self.manager.running:
            return
        with self.manager.client() as client:
            up = {node.status().node_id for node in self.swarm.nodes.values() if node.running}
            tasks = client.tasks.list()
            run_async(self._stop_databases())
            services = [each for each in client.services.list() if isinstance(each.spec.mode, Replicated)]
            scaled_down = {each.id for each in services if not is_store_service(each.spec)}  # The leader restarts it.
            for service in services:
                if service.id in scaled_down and not get_owner_id(service.spec):
                    client.services.scale(service.id, 0)

            def have_tasks_exited() -> bool:
                live = (each for each in client.tasks.list() if not each.status.state.terminal)
                return not any(each.service_id in scaled_down and each.node_id in up for each in live)

            wait_until(have_tasks_exited, "the tasks have exited", 120)
        spaces = {Path(f"/run/netns/swarmbus-task-{task.id}"): task.node_id in up for task in tasks}
        wait_until(lambda: not any(is_up and x.exists() for x, is_up in spaces.items()), "the namespaces are removed")
        for space in filter(Path.exists, spaces):  # These belong to killed nodes.
            subprocess.run(("ip", "netns", "del", space.name), check=True)

    async def _stop_databases(self) -> None:
        """Unlike ``db stop``, this also works during an operation."""
        async with Client(self.manager.control_socket) as client:
            for record in await fetch_records(client):
                if not record.spec.is_stopped:
                    await update_record(client, record.spec.name, partial(replace, is_stopped=True))


def missing() -> str:
    """Return the reason that this host can't run these clusters, or an empty string if it can."""
    return netns.unavailable_reason() or overlay_hosts.missing() or run_async(sandbox.unavailable_reason())


@contextmanager
def database_cluster(
    directory: Path,
    nodes: int = 1,
    *,
    managers: int = 1,
    spare_hosts: int = 0,
    is_rootless: bool = False,
    has_docker: bool = False,
    environment: Mapping[str, str] = {},
) -> Iterator[DatabaseCluster]:
    """Start nodes that run as root with overlay networks, unless ``is_rootless``. Skips the test if the host can't.

    ``nodes`` includes the managers, so ``managers=3`` alone starts three nodes.
    """
    nodes = max(nodes, managers)
    if reason := missing() or (has_docker and docker_engine.missing()):
        pytest.skip(reason)
    with ExitStack() as stack:
        if has_docker:
            assert (spare_hosts, is_rootless) == (0, False), "nodes with an engine run as root, and all start at once"
            assert managers == 1, "a cluster with engines has one manager"
            engines = stack.enter_context(EngineHosts(directory, nodes, timers=SHORT_CRASH_WATCH))
            cluster = DatabaseCluster(directory, engines.cables, engines.swarm, is_rootless=False)
        else:
            hosts = stack.enter_context(netns.BridgedHosts(nodes + spare_hosts))
            swarm = stack.enter_context(Swarm(directory, timers=SHORT_CRASH_WATCH))
            cluster = DatabaseCluster(directory, hosts, swarm, is_rootless=is_rootless, managers=managers)
            for _ in range(nodes):
                node = cluster.prepare_node()
                node.environment.update(environment)
                node.start()
        stack.callback(cluster.stop_tasks)
        yield cluster
