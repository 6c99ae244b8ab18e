"""Hosts for testing networks between nodes. Each has its own network namespace, container engine, and cluster node."""

from __future__ import annotations

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Self

from swarmbus.agent.drivers.task_files import TaskFileStore
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.nodes.timers import REAL_TIMERS, Timers
from tests.support.third_party.docker_engine import DockerEngine, SwarmEngine


class EngineHosts:
    """Hosts on one network segment. The first is a manager, and the others have the given role."""

    def __init__(
        self,
        directory: Path,
        count: int,
        *,
        role: str = "worker",
        with_docker_swarm: bool = False,
        timers: Timers = REAL_TIMERS,
        options: tuple[str, ...] = (),
        environment: Mapping[str, str] = {},
        spare_hosts: int = 0,
    ) -> None:
        """With ``with_docker_swarm``, the engines support swarm mode, and the first node has its engine's hostname.

        ``options`` and ``environment`` are passed to every node. Spare hosts have no engine and no node.
        """
        self.cables = BridgedHosts(count + spare_hosts)
        self.swarm = Swarm(directory, environment, timers=timers)
        self.engines = [
            (SwarmEngine if with_docker_swarm else DockerEngine)(Path(tempfile.mkdtemp(prefix="sbe-")))
            for _ in range(count)
        ]
        self.nodes: list[SwarmNode] = []
        self._role = role
        self._options = options
        self._first_name = socket.gethostname() if with_docker_swarm else "n1"

    def __enter__(self) -> Self:
        self.cables.__enter__()
        try:
            for number, engine in enumerate(self.engines):
                in_network(self.cables.namespace(number), engine.start)
                engine.make_image()
                self.nodes.append(self._start_node(number))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop the tasks, nodes, and engines, and remove the links and the namespaces of killed nodes."""
        namespaces = [f"swarmbus-{node.status().node_id}" for node in self.nodes if node.running]
        with ExitStack() as cleanup:  # run every cleanup, even if one fails
            for namespace in namespaces:
                cleanup.callback(subprocess.run, ["ip", "netns", "del", namespace], capture_output=True, check=False)
            cleanup.callback(self.cables.close)
            for number, engine in enumerate(self.engines):
                cleanup.callback(shutil.rmtree, engine.directory, ignore_errors=True)
                cleanup.callback(in_network, self.cables.namespace(number), engine.stop)
            cleanup.callback(self.swarm.close)
            for engine in self.engines:
                cleanup.callback(_remove_containers, engine)

    def turn_off(self, number: int) -> None:
        """Kill the node, its engine, and all containers."""
        engine = self.engines[number]
        self.nodes[number].kill()
        if names := engine.cli("ps", "-q").split():
            engine.cli("kill", *names)
        engine.kill()
        shutil.rmtree(TaskFileStore.of(self.nodes[number].state_dir).base_directory, ignore_errors=True)

    def turn_on(self, number: int) -> None:
        """Start the engine and the node, as a host does at boot."""
        in_network(self.cables.namespace(number), self.engines[number].start)
        self.nodes[number].start(wait=False).wait_ready(180)

    def docker_socket(self, host: int = 0) -> Path:
        """Return the socket on which a node serves the Docker API."""
        return self.engines[host].directory / "swarm.sock"

    def docker(self, *arguments: str, host: int = 0) -> str:
        """Run the docker command against the cluster."""
        command = ["docker", "-H", f"unix://{self.docker_socket(host)}", *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def container_namespace(self, host: int, service: str) -> str:
        """Return the path of the network namespace of a service's container on a host."""
        engine = self.engines[host]
        name = engine.cli("ps", "-q", "--filter", f"name=^{service}\\.").split()[0]
        return f"/proc/{engine.cli('inspect', '-f', '{{.State.Pid}}', name)}/ns/net"

    def _start_node(self, number: int) -> SwarmNode:
        addr = f"{self.cables.address(number)}:4242"
        options = [*self._options, "--engine-addr", f"unix://{self.engines[number].socket}"]
        options += ["--listen-http", f"unix://{self.docker_socket(number)}"]
        if number:
            first = self.nodes[0]
            token = first.swarmctl("cluster", "join-token", "-q", self._role).strip()
            options += ["--join-addr", first.remote_api, "--join-token", token]
        node = self.swarm.node(f"n{number + 1}" if number else self._first_name, *options)
        node.remote_api = addr
        node.wrapper = ("nsenter", f"--net=/run/netns/{self.cables.namespace(number)}")
        return node.start()


def _remove_containers(engine: DockerEngine) -> None:
    if engine.is_running and (names := engine.cli("ps", "-aq").split()):
        engine.cli("rm", "-f", *names)
