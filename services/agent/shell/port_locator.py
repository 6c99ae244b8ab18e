"""Finds the address of a task's TCP port, for health checks and port forwarding.

The user chooses the port number, so this module must never return a port that belongs to a host process or to another
task. A task on the host's network can listen on a port that its driver didn't assign to it. Such a port is accepted
only if one of the task's processes owns the listening socket.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from swarmbus.agent.core.driver_results import Observed
from swarmbus.agent.core.probes import InvalidHealthCheck, find_port
from swarmbus.agent.drivers.api import Failed
from swarmbus.agent.taskd.processes import all_pids, find_descendant_pids, read_proc_stat
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.host.port_owners import list_listening_sockets
from swarmbus.kit.runtime.host.processes import list_open_files

VERIFIED_MAX = 4096
"""Maximum number of cached port ownership checks. When the cache reaches this size, it is cleared."""


class PortLocator:
    def __init__(self, node_addr: str) -> None:
        self._node_addr = node_addr or LOOPBACK
        self._verified: set[tuple[int, int]] = set()
        """The (PID, port) pairs whose ownership has been verified.

        They are cached because verification scans all processes, which is too slow to do for every health check.
        """

    async def connect[T](self, port: str, observed: Observed, dial: Callable[[str, int], Awaitable[T]]) -> T:
        """Connect to a port, given by name or number. Raises InvalidHealthCheck if it isn't the task's.

        Like a gateway, this also reaches a native process that listens only on loopback.
        """
        host, number, is_assigned = find_port(port, observed, self._node_addr)
        # Check that the task itself listens on the port, unless the driver reports no PID (which is optional). Skipping
        # the check is safe, because only admins can use drivers that put tasks on the host's network.
        if not is_assigned and observed.pid and not await self._owns_port(observed.pid, number):
            raise InvalidHealthCheck(f"the task isn't listening on port {number}")
        try:
            return await dial(host, number)
        except OSError, Failed:
            if host != self._node_addr or not observed.pid or not await self._owns_port(observed.pid, number):
                raise
        return await dial(LOOPBACK, number)

    async def _owns_port(self, pid: int, number: int) -> bool:
        if (pid, number) not in self._verified:
            if not await asyncio.to_thread(_may_be_listening_on_port, pid, number):
                return False
            if len(self._verified) >= VERIFIED_MAX:
                self._verified.clear()
            self._verified.add((pid, number))
        return True


def list_listening_ports(pid: int) -> list[int]:
    """Return the TCP ports that a process or its descendants listen on, in the network namespace of that process."""
    opened = {*list_open_files(Path("/proc", str(each))) for each in (pid, *find_descendant_pids(pid))}
    return sorted({number for number, socket in list_listening_sockets("tcp", pid) if socket in opened})


def _may_be_listening_on_port(pid: int, port: int) -> bool:
    """Return whether a task has a listening socket on a port, or has a process whose sockets we can't inspect."""
    sockets = {socket for number, socket in list_listening_sockets("tcp") if number == port}
    if not sockets:
        return False
    processes = (Path("/proc", str(each)) for each in _find_task_pids(pid))
    return any(
        _is_process_inaccessible(process) or not sockets.isdisjoint(list_open_files(process)) for process in processes
    )


def _find_task_pids(pid: int) -> set[int]:
    """Return the processes of the task with this main process, including daemons that it started and exec sessions."""
    main = read_proc_stat(pid)
    if main is None:
        return set()
    group = _read_process_cgroups(pid)
    if group != _read_process_cgroups(main.parent):
        return {*find_descendant_pids(pid), *(each for each in all_pids() if _read_process_cgroups(each) == group)}
    # Without a cgroup for the task, its processes can't be identified exactly. Include all descendants of taskd, which
    # adopts daemons, and of the agent, which starts exec sessions.
    return {*find_descendant_pids(main.parent), *find_descendant_pids(os.getpid())}


def _read_process_cgroups(pid: int) -> bytes:
    with suppress(OSError):
        return Path("/proc", str(pid), "cgroup").read_bytes()
    return b""


def _is_process_inaccessible(process: Path) -> bool:
    try:
        # Read /proc/PID/exe to test whether this process may inspect the other one. That link requires the same
        # permission as the links in /proc/PID/fd.
        os.readlink(process / "exe")
    except OSError as error:
        return isinstance(error, PermissionError)
    return False
