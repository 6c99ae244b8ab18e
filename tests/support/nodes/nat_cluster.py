"""A cluster of real nodes in a ``NatLab``."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.sites import find_relay, get_site
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.overlay.shell.cleanup import remove_node_networking
from swarmbus.overlay.shell.task_namespaces import namespace_name
from tests.support.clients.named_task_client import DOMAIN, Route
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.nat_lab import Host, NatLab, Router
from tests.support.hosts.own_network import in_network
from tests.support.nodes.database_cluster import missing
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

MARKS = [pytest.mark.netns, pytest.mark.timeout(600)]
TASK = ROOT / "tests/support/programs/named_task.py"


class NatCluster:
    """The first node is the public manager ``vps``. Commands run on the first node that is running."""

    def __init__(self, lab: NatLab, swarm: Swarm) -> None:
        self.lab, self.swarm, self.nodes = lab, swarm, swarm.nodes
        self.hosts: dict[str, Host] = {}
        self.routers: dict[str, Router] = {}
        self.visitor = lab.add_public_host()
        self._ports: dict[str, int] = {}

    @property
    def manager(self) -> SwarmNode:
        return next(each for each in self.nodes.values() if each.running)

    def prepare_node(self, name: str, host: Host | None = None, role: str = "worker") -> SwarmNode:
        """Return a node that isn't started yet. By default, it has a new public host."""
        host = self.hosts[name] = host or self.lab.add_public_host()
        node = self.swarm.joining(name, role=role) if self.nodes else self.swarm.node(name)
        node.remote_api = f"{host.address}:4242" if role == "manager" else "0.0.0.0:4242"
        node.wrapper = host.wrapper
        node.state_dir.parent.chmod(0o711)
        return node

    def prepare_home(self, name: str, router: Router | None = None) -> SwarmNode:
        """Return a worker behind NAT that isn't started yet. By default, it has a new router."""
        self.routers[name] = router or self.lab.add_router()
        return self.prepare_node(name, self.lab.add_home_host(self.routers[name]))

    def add_homes(self, *names: str) -> None:
        """Start workers behind separate routers, and wait until each has a site."""
        for node in [self.prepare_home(name).start(wait=False) for name in names]:
            node.wait_ready()
        wait_until(lambda: all(map(self.get_site, names)), f"{names} have sites", 30)

    def power_off(self, name: str) -> None:
        """Kill a node and its tasks, and remove the namespaces that a reboot would remove."""
        node_id = NodeId(self.nodes[name].status().node_id)
        self.nodes[name].kill()
        in_network(self.hosts[name].namespace, lambda: asyncio.run(remove_node_networking(node_id)))

    def swarmctl(self, *arguments: str) -> str:
        """Run a command on the manager's host, where it can reach the ports that are published on loopback."""
        command = (*self.manager.wrapper, *SWARMCTL, "-s", self.manager.control_socket, *arguments)
        done = subprocess.run(
            command, env=clean_environment(), input="", capture_output=True, text=True, check=False, timeout=scaled(120)
        )
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    def get_site(self, name: str) -> str:
        with self.manager.client() as client:
            return get_site(client.nodes.get(name))

    def find_relay(self) -> str:
        with self.manager.client() as client:
            relay = find_relay(client.nodes.list())
        return relay.description.hostname if relay else ""

    def runs_overlay_process(self, name: str) -> bool:
        return any(each.process == "overlay" and each.pid for each in self.nodes[name].status().processes)

    def serve(self, service: str, node: str, *options: str) -> None:
        """Run ``TASK`` on a node, with a published TCP and UDP port."""
        port = self._ports[service] = 8000 + len(self._ports)
        options += ("-p", f"{port}:80", "-p", f"{port}:53/udp", "--constraint", f"node.hostname=={node}")
        command = ("--driver", "process", "--", sys.executable, "-c", TASK.read_text(), service)
        self.manager.swarmctl("service", "create", "--detach", "--name", service, *options, *command)
        self.wait_for_task(service)

    def serve_on_overlay(self, *nodes: str) -> None:
        """Run a service with each node's name on that node, and attach them all to one new overlay network."""
        self.manager.swarmctl("network", "create", "--driver", "overlay", "shared")
        for node in nodes:
            self.serve(node, node, "--network", "shared")

    def wait_for_task(self, service: str) -> Task:
        with self.manager.client() as client:
            return wait_until(
                lambda: [
                    x for x in client.services.tasks(service) if x.status.state is x.desired_state is TaskState.RUNNING
                ],
                lambda: self.manager.swarmctl("service", "ps", "--no-trunc", service),
            )[0]

    def get_published_route(self, node: str, service: str, *, is_udp: bool = False) -> Route:
        """Return the route to a service's port on a node, from the internet, or from the node itself if it's behind NAT."""
        client = self.hosts[node] if node in self.routers else self.visitor
        return Route(client.namespace, self.hosts[node].address, self._ports[service], service, is_udp)

    def get_overlay_route(self, source: str, target: str) -> Route:
        """Return the route from one service's task to another's."""
        address = self.wait_for_task(target).networks[0].addresses[0].partition("/")[0]
        return Route(namespace_name(self.wait_for_task(source).id), address, 80, target)


def write_certificate(path: Path) -> str:
    """Write a certificate and key for ``DOMAIN``, and return the certificate."""
    path.write_bytes(web_certificate(DOMAIN))
    return "".join(re.findall(r"-+BEGIN CERTIFICATE-+[^-]+-+END CERTIFICATE-+\n", path.read_text()))


@contextmanager
def nat_cluster(directory: Path) -> Iterator[NatCluster]:
    """Start ``vps``. Skips the test if this host can't run the lab."""
    if reason := missing():
        pytest.skip(reason)
    with ExitStack() as cleanup:
        cluster = NatCluster(NatLab(cleanup), cleanup.enter_context(Swarm(directory, timers=SHORT_CRASH_WATCH)))
        cluster.prepare_node("vps", role="manager").start()
        yield cluster
