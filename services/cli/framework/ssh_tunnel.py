"""Connects a command to a remote cluster by forwarding a local socket to a manager's control socket over ssh.

Invariants:

- Any manager that responds is used, so a failed manager doesn't block the command.
- The user is shown which cluster is used.
- No process or socket is left behind when the command exits.
"""

from __future__ import annotations

import os
import re
import secrets
import select
import shlex
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from swarmbus.cli.framework.saved_contexts import RemoteCluster
from swarmbus.kit.errors import InvalidArgument, Problem, Unavailable
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.ssh import SSH_COMMAND, ssh_target_args

REMOTE_SOCKET = "/run/swarmbus/control.sock"
"""The control socket of a node that runs as a system service under root."""
NEXT_MANAGER_DELAY_S = 1.0
"""If a manager hasn't responded within this time, the next one is tried in parallel."""
CONNECT_TIMEOUT_S = 15.0
_POLL_INTERVAL_S = 0.05
_OPEN, _AS_ROOT = b"o", b"r"
"""The byte that the remote command prints to indicate how to reach the control socket.

With ``_OPEN``, the ssh user opens it directly. With ``_AS_ROOT``, connections go through a relay that runs as root.
"""
_ADDRESS = re.compile(r"ssh://(?:(?P<user>[^@/\s-][^@/\s]*)@)?(?P<hosts>[^@/\s-][^@/\s]*)(?P<path>/\S*)?")


class ManagerSshAddresses(NamedTuple):
    """The ssh addresses of a cluster's managers."""

    targets: tuple[str, ...]
    """The ssh destination of each manager."""
    path: str


def parse_ssh_address(address: str) -> ManagerSshAddresses:
    """Parse ``ssh://[USER@]HOST[,HOST…][/PATH/OF/control.sock]``. Raises InvalidArgument."""
    match = _ADDRESS.fullmatch(address)
    hosts = match["hosts"].split(",") if match else []
    if match is None or not all(hosts) or any(host.startswith("-") for host in hosts):
        hint = "use the form ssh://root@m1,m2,m3"
        raise InvalidArgument.of(
            (
                Problem(
                    path="address", reason="must be an ssh address of one or more managers", value=address, hint=hint
                ),
            )
        )
    user = f"{match['user']}@" if match["user"] else ""
    return ManagerSshAddresses(tuple(user + host for host in hosts), match["path"] or REMOTE_SOCKET)


@contextmanager
def open_tunnel(swarm: RemoteCluster, report: Callable[[str], None]) -> Iterator[str]:
    """Yield a local socket for the cluster, and report which manager is used. Raises SwarmError if none responds."""
    managers = parse_ssh_address(swarm.address)
    with TemporaryDirectory(prefix="swarmctl-") as directory:
        tunnels: list[_Tunnel] = []
        try:
            line = _find_responding_tunnel(managers, Path(directory), tunnels)
            report(f"{swarm.name}, through {line.target}")
            yield line.socket
        finally:
            for each in tunnels:
                each.close()


class _Tunnel:
    """One ssh process that forwards a local socket to a manager's socket."""

    def __init__(self, target: str, path: str, directory: Path) -> None:
        """``directory`` is used only for this tunnel's sockets."""
        self.target, self.socket, self._last_error = target, "", ""
        self._node_missing = False
        directory.mkdir()
        own = f"/tmp/swarmctl-{secrets.token_hex(16)}.sock"  # noqa: S108 - root creates it on the remote host, for one user
        remote_paths = {_OPEN: path, _AS_ROOT: own}
        self._sockets = {mode: str(directory / mode.decode()) for mode in remote_paths}
        self._process = subprocess.Popen(
            [
                *(*SSH_COMMAND, "-oExitOnForwardFailure=yes"),
                *(
                    argument
                    for mode, remote_path in remote_paths.items()
                    for argument in ("-L", f"{self._sockets[mode]}:{remote_path}")
                ),
                *(*ssh_target_args(target), f"sh -c {shlex.quote(_build_remote_command(path, own))}"),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )

    @property
    def has_failed(self) -> bool:
        return self._node_missing or self._process.poll() is not None

    def is_responding(self) -> bool:
        """Return whether a node responds at the remote end. A manager's host may be up while its node is down."""
        output = self._process.stdout
        assert output is not None, "stdout is a pipe"
        if not self.socket and select.select([output], [], [], 0)[0]:
            self.socket = self._sockets.get(os.read(output.fileno(), 1), "")
        if not self.socket:
            return False
        with socket.socket(socket.AF_UNIX) as probe, suppress(OSError):
            probe.settimeout(NEXT_MANAGER_DELAY_S)
            probe.connect(self.socket)
            self._node_missing = probe.recv(1) == b""
            return not self._node_missing
        return False

    def wait(self) -> None:
        """Wait one polling interval, or until ssh exits."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_POLL_INTERVAL_S)

    def close(self) -> str:
        """Stop ssh and return its last error message. Idempotent."""
        if self._process.stderr is not None and not self._process.stderr.closed:
            self._process.terminate()
            stderr_lines = self._process.communicate()[1].decode(errors="replace").split("\n")
            self._last_error = next(
                (line.strip() for line in reversed(stderr_lines) if line.strip()), "no node is responding"
            )
        return f"{self.target}: {self._last_error}"


def _build_remote_command(path: str, own: str) -> str:
    """Return the shell command to run on the manager's host. It prints one byte that selects the socket to use.

    The command exits when its standard input closes, so the tunnel stops regardless of how this process exits.
    """
    relay = Path(__file__).with_name("sudo_relay.py").read_text(encoding="utf-8")
    as_root = f"exec sudo -n python3 -c {shlex.quote(relay)} {shlex.quote(path)} {own}"
    return (
        f'if [ "$(id -u)" = 0 ] || [ -w {shlex.quote(path)} ] || ! sudo -n true 2>/dev/null;'
        f" then printf {_OPEN.decode()}; exec cat; else {as_root}; fi"
    )


def _find_responding_tunnel(managers: ManagerSshAddresses, directory: Path, tunnels: list[_Tunnel]) -> _Tunnel:
    """Return the first tunnel whose node responds. Raises Unavailable with each tunnel's error."""
    clock = SystemClock()
    started = clock.monotonic()
    while clock.monotonic() - started < CONNECT_TIMEOUT_S:
        waited = clock.monotonic() - started >= NEXT_MANAGER_DELAY_S * len(tunnels)
        if len(tunnels) < len(managers.targets) and (waited or all(line.has_failed for line in tunnels)):
            number = len(tunnels)
            tunnels.append(_Tunnel(managers.targets[number], managers.path, directory / str(number)))
        for line in tunnels:
            if not line.has_failed and line.is_responding():
                return line
        if len(tunnels) == len(managers.targets) and all(line.has_failed for line in tunnels):
            break
        tunnels[-1].wait()
    raise Unavailable("cannot reach any manager: " + "; ".join(line.close() for line in tunnels))
