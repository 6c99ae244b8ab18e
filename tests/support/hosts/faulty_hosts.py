"""Faults of the hosts of a ``DatabaseCluster``. Each is a context manager that heals its fault at the end of the block.

A host's processes are its node's, everything that they started, and everything in its tasks' network namespaces.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.taskd.processes import all_pids, read_proc_stat
from swarmbus.kit.bus.identity import look_at_identity
from swarmbus.kit.errors import SwarmError
from tests.support.hosts.small_disk import SmallDisk
from tests.support.nodes.database_cluster import DatabaseCluster
from tests.support.nodes.swarm import SwarmNode, processes_of, send
from tests.support.waiting import wait_until

NAMESPACES_DIR = Path("/run/netns")
RAFT_PORT = 4244
DISK_BYTES = 8 << 30
"""Only the part in use takes memory: about 600 MB for a node with PostgreSQL."""
READY_S = 180.0


class FaultyHosts:
    """Starts the nodes of a cluster, and harms their hosts. Hosts are numbered from 0."""

    def __init__(self, cluster: DatabaseCluster, *, has_small_disks: bool) -> None:
        self.nodes: list[SwarmNode] = []
        self._cluster = cluster
        self._has_small_disks = has_small_disks
        self._disks: list[SmallDisk] = []
        self._mounts = ExitStack()
        self._tables = itertools.count()
        self._earlier_lines: dict[str, list[str]] = {}
        self._namespaces: dict[str, set[str]] = {}

    def add_node(self) -> SwarmNode:
        node = self._cluster.prepare_node()
        # `ip netns exec` gives each run its own mounts, so a restarted node could lose the names of its namespaces.
        _, _, _, host, *as_user = node.wrapper
        node.wrapper = ("nsenter", f"--net={NAMESPACES_DIR / host}", *as_user)
        self.nodes.append(node)
        if self._has_small_disks:
            owner = node.state_dir.stat() if node.state_dir.exists() else None
            self._disks.append(self._mounts.enter_context(SmallDisk(node.state_dir, DISK_BYTES)))
            if owner is not None:
                os.chown(node.state_dir, owner.st_uid, owner.st_gid)
        self.start(len(self.nodes) - 1)
        node.wait_ready(READY_S)
        return node

    def start(self, host: int) -> None:
        """Start a node without waiting, because it isn't ready until the managers have a quorum."""
        node = self.nodes[host]
        self._earlier_lines.setdefault(node.name, []).extend(node.lines)
        node.start(wait=False)

    def get_log(self, node: SwarmNode) -> str:
        """Return the log of all of a node's runs."""
        return "\n".join((*self._earlier_lines.get(node.name, ()), *node.lines, ""))

    def close(self) -> None:
        with self._mounts:
            for host in range(len(self.nodes)):
                self.cut_power(host)

    # -- processes

    def list_processes(self, host: int) -> set[int]:
        node = self.nodes[host]
        spaces = set()
        for path in self._list_namespaces(node):
            with contextlib.suppress(OSError):
                spaces.add(f"net:[{path.stat().st_ino}]")
        found = {*processes_of(node.state_dir), *(pid for pid in all_pids() if _read_namespace(pid) in spaces)}
        return _add_descendants(found)

    def list_postgres(self, host: int) -> set[int]:
        """Return the processes of the host's PostgreSQL servers."""
        return {pid for pid in self.list_processes(host) if _read(pid, "comm") == "postgres\n"}

    def list_patroni(self, host: int) -> set[int]:
        return {pid for pid in self.list_processes(host) if _is_patroni(pid)}

    def cut_power(self, host: int) -> None:
        """Kill everything on a host, and leave it disconnected. Its disk is preserved."""
        node = self.nodes[host]
        # Disconnect the host first. Otherwise, its kernel would close the connections, which a power failure doesn't.
        self._cluster.hosts.disconnect(host)
        pids = _stop_all(lambda: self.list_processes(host))
        for pid in pids:
            send(pid, signal.SIGKILL)
        node.kill()
        wait_until(lambda: not any(map(_is_alive, pids)), f"the processes of {node.name} are gone")
        for path in self._list_namespaces(node):
            subprocess.run(("ip", "netns", "delete", path.name), check=False, capture_output=True)
        shutil.rmtree(TaskFileStore.of(node.state_dir).base_directory, ignore_errors=True)

    @contextmanager
    def powered_off(self, host: int) -> Iterator[None]:
        self.cut_power(host)
        try:
            yield
        finally:
            self._cluster.hosts.reconnect(host)
            self.start(host)

    @contextmanager
    def frozen(self, list_pids: Callable[[], set[int]]) -> Iterator[None]:
        pids = _stop_all(list_pids)
        try:
            yield
        finally:
            for pid in pids:
                send(pid, signal.SIGCONT)

    def kill(self, list_pids: Callable[[], set[int]]) -> None:
        for pid in _stop_all(list_pids):
            send(pid, signal.SIGKILL)

    # -- the network and the disk

    @contextmanager
    def partitioned(self, host: int, *, peer: int | None = None, hooks: str = "input output") -> Iterator[None]:
        """Drop the packets between a host and a peer, or all other hosts. ``hooks`` selects the directions."""
        address = "" if peer is None else self._cluster.hosts.address(peer)
        rules = {
            "input": 'iifname "eth0"' + (address and f" ip saddr {address}"),
            "output": 'oifname "eth0"' + (address and f" ip daddr {address}"),
        }
        with self._dropping(host, {hook: rules[hook] for hook in hooks.split()}):
            yield

    @contextmanager
    def without_quorum(self) -> Iterator[None]:
        """Drop Raft's packets between all managers. Everything else stays connected."""
        with ExitStack() as stack:
            for host in range(len(self.nodes)):
                stack.enter_context(self._dropping(host, {"input": f'iifname "eth0" tcp dport {RAFT_PORT}'}))
            yield

    @contextmanager
    def with_full_disk(self, host: int) -> Iterator[None]:
        """Keep a host's disk full, even if its programs delete files."""
        disk, ended = self._disks[host], threading.Event()

        def refill() -> None:
            while not ended.wait(0.2):
                disk.fill()

        with disk.full():
            thread = threading.Thread(target=refill, name="disk filler")
            thread.start()
            try:
                yield
            finally:
                ended.set()
                thread.join()

    @contextmanager
    def _dropping(self, host: int, rules: dict[str, str]) -> Iterator[None]:
        table = f"inet fault{next(self._tables)}"
        chains = "".join(
            f"chain {hook} {{ type filter hook {hook} priority -300; {rule} drop; }}\n" for hook, rule in rules.items()
        )
        self._cluster.run(("nft", "-f", "-"), host=host, stdin=f"table {table} {{\n{chains}}}\n")
        try:
            yield
        finally:
            self._cluster.run(("nft", f"delete table {table}"), host=host)

    def _list_namespaces(self, node: SwarmNode) -> list[Path]:
        """Return the network namespaces that a node has created for itself and its tasks."""
        names = self._namespaces.setdefault(node.name, set())
        with contextlib.suppress(OSError):  # The node removed a directory during the search.
            names.update(f"swarmbus-task-{each.name}" for each in node.state_dir.glob("worker/*/*"))
        with contextlib.suppress(SwarmError, OSError):  # The node hasn't joined yet.
            names.add(f"swarmbus-{look_at_identity(node.state_dir / 'certificates').node_id}")
        return [each for each in NAMESPACES_DIR.iterdir() if each.name in names]


def _stop_all(list_pids: Callable[[], set[int]]) -> set[int]:
    """Stop processes, including those that they fork in the meantime, and return them."""
    stopped: set[int] = set()
    while new := list_pids() - stopped:
        for pid in new:
            send(pid, signal.SIGSTOP)
        stopped |= new
    return stopped


def _add_descendants(pids: set[int]) -> set[int]:
    parents = {pid: stat.parent for pid in all_pids() if (stat := read_proc_stat(pid))}
    while children := {pid for pid, parent in parents.items() if parent in pids} - pids:
        pids |= children
    return pids


def _is_alive(pid: int) -> bool:
    stat = read_proc_stat(pid)
    return stat is not None and stat.state != "Z"


def _is_patroni(pid: int) -> bool:
    program, *arguments = _read(pid, "cmdline").split("\0")
    return Path(program).name.startswith("python") and any("patroni" in each for each in arguments)


def _read_namespace(pid: int) -> str:
    try:
        return os.readlink(f"/proc/{pid}/ns/net")
    except OSError:
        return ""


def _read(pid: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except OSError:
        return ""
