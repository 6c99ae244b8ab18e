"""A node that can run builds, in its own network namespace and cgroups.

The namespace has no route to other networks. Package managers use a proxy that connects only to their registries.
"""

from __future__ import annotations

import os
import select
import shutil
import socket
import socketserver
import sys
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from subprocess import check_output
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.drivers.process.builds.disks import find_missing_disk_requirement
from swarmbus.agent.taskd.cgroups import NodeCgroups
from swarmbus.agent.taskd.records import TaskSpec
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.operations.packages.downloads import get_channel_url
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.hosts.own_network import enter_network
from tests.support.hosts.small_disk import loop_disk
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.running import run_async
from tests.support.waiting import scaled, wait_until

PROXY_PORT = 3128
_ORIGINAL_NETWORK = os.open("/proc/self/ns/net", os.O_RDONLY)
"""Opened during collection, because each test file runs in a namespace that has only loopback."""


class BuildCluster(NamedTuple):
    hosts: BridgedHosts
    """The node is on host 0, and the proxy on host 1."""
    swarm: Swarm
    node: SwarmNode

    @property
    def address(self) -> str:
        return self.hosts.address(0)

    def get(self, port: int, path: str = "/") -> str:
        """Return the body of a successful response from one of the node's ports."""
        with closing(HTTPConnection(self.address, port, timeout=scaled(10))) as connection:
            with enter_host(self.hosts, 0) as host:
                host.submit(connection.request, "GET", path).result()
            response = connection.getresponse()
            body = response.read().decode()
        assert response.status == 200, body
        return body


def enter_host(hosts: BridgedHosts, number: int) -> ThreadPoolExecutor:
    """Return a thread whose sockets are on a host."""
    return ThreadPoolExecutor(1, initializer=enter_network, initargs=(hosts.namespace(number),))


@contextmanager
def build_cluster(
    directory: Path,
    *options: str,
    memory_bytes: int = 0,
    disk_bytes: int = 0,
    environment: Mapping[str, str] | None = None,
) -> Iterator[BuildCluster]:
    """Start the node with these options, or skip the test."""
    reason = unavailable_reason() or missing() or find_missing_disk_requirement()
    if reason := reason or run_async(sandbox.unavailable_reason()):
        pytest.skip(reason)
    with ExitStack() as stack:
        join_cgroups = stack.enter_context(_create_cgroups(directory, memory_bytes))
        hosts = stack.enter_context(BridgedHosts(2))
        stack.enter_context(_serve_proxy(hosts))
        proxy = {"HTTPS_PROXY": f"http://{hosts.address(1)}:{PROXY_PORT}", "NO_PROXY": hosts.address(1)}
        disk = stack.enter_context(ExitStack())
        swarm = stack.enter_context(Swarm(directory, {**proxy, **(environment or {})}, timers=SHORT_CRASH_WATCH))
        node = swarm.node("n1", *options)
        node.remote_api = f"{hosts.address(0)}:4242"
        # `ip netns exec` would hide the cgroups.
        node.wrapper = (*join_cgroups, "nsenter", f"--net=/run/netns/{hosts.namespace(0)}")
        if disk_bytes:
            disk.callback(shutil.rmtree, node.state_dir.parent)
            disk.enter_context(loop_disk(node.state_dir, disk_bytes)).chmod(0o700)
        node.start()
        stack.callback(_remove_services, node)
        yield BuildCluster(hosts, swarm, node)


def _remove_services(node: SwarmNode) -> None:
    if node.running:
        with node.client() as admin:
            tasks, spaces = admin.tasks.list(), []
            for service in admin.services.list():
                with suppress(FailedPrecondition, NotFound):  # A database is retained, and stops with the node.
                    admin.services.remove(service.id)
                    spaces += [Path(f"/run/netns/swarmbus-task-{x.id}") for x in tasks if x.service_id == service.id]
        wait_until(lambda: not any(map(Path.exists, spaces)), "the tasks' network namespaces are removed", 60)


@contextmanager
def _create_cgroups(directory: Path, memory_bytes: int) -> Iterator[tuple[str, ...]]:
    """Yield a command prefix that joins new cgroups, so that builds yield only to their node, and not to other tests."""
    cgroups = NodeCgroups.of(str(directory))
    try:
        if cgroups.unenforced_limits:
            pytest.skip("needs the cpu, memory, and pids cgroup controllers")
        host = cgroups.get_task_cgroups("host")
        host.make(TaskSpec("", (), memory_bytes=memory_bytes, pids=4096))
        for path in host.paths:
            Path(path, "node").mkdir()
            if (kills_all := Path(path, "memory.oom.group")).exists():
                kills_all.write_text("0")
        yield "sh", "-ec", "".join(f"echo 0 >'{path}/node/cgroup.procs'; " for path in host.paths) + 'exec "$@"', "sh"
    finally:
        cgroups.remove()


@cache
def _list_registry_hosts() -> set[str | None]:
    """Ask each package manager which registry it uses."""
    pip = "from pip._internal.models.index import PyPI; print(PyPI.url, '//' + PyPI.file_storage_domain)"
    commands = ((sys.executable, "-c", pip), ("npm", "config", "get", "registry"))
    urls = [url for each in commands if shutil.which(each[0]) for url in check_output(each, text=True).split()]
    return {urlsplit(url).hostname for url in (*urls, get_channel_url())}


class _RegistryProxy(BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        host = self.path.removesuffix(":443")
        if host not in _list_registry_hosts():
            self.send_error(403)
            return
        enter_network(f"/proc/self/fd/{_ORIGINAL_NETWORK}")
        with suppress(OSError), socket.create_connection((host, 443), scaled(60)) as registry:
            self.send_response_only(200)
            self.end_headers()
            peers = {registry: self.connection, self.connection: registry}
            while (ready := select.select(list(peers), [], [], scaled(180))[0]) and (data := ready[0].recv(1 << 18)):
                peers[ready[0]].sendall(data)


@contextmanager
def _serve_proxy(hosts: BridgedHosts) -> Iterator[None]:
    _list_registry_hosts()  # A test may change the PATH later.
    with enter_host(hosts, 1) as host:
        server = host.submit(socketserver.ThreadingTCPServer, (hosts.address(1), PROXY_PORT), _RegistryProxy).result()
    with server:
        server.daemon_threads = True
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
