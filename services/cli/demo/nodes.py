"""Manages the demo's nodes: starts them with the regular command, kills them as in a power failure, and cleans up."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.kit.runtime.clock import SystemClock

READY_S = 120.0
"""How long to wait for a node to become ready.

Three nodes that start concurrently can be slow on a small or busy host.
"""
SLOW_START_S = 15.0
STOP_S = 30.0
CLOCK = SystemClock()
COMMAND = (sys.executable, "-P", "-m", "swarmbus.cli.supervisor")


class DemoFailed(Exception):
    """The demo can't continue. The message gives the reason."""


class DemoNode:
    """One demo node: its directory, its loopback address, and its supervisor process."""

    def __init__(self, name: str, directory: Path, address: str, port: int) -> None:
        self.name = name
        self.address = address
        self.remote_api = f"{address}:{port}"
        self.state_dir = directory / name
        self.control_socket = str(self.state_dir / "control.sock")
        self.ready_s = 0.0
        self._log = directory / f"{name}.log"
        self._options: tuple[str, ...] = ()
        self._process: subprocess.Popen[str] | None = None
        self._ready = threading.Event()

    def start(self, *options: str, token: str = "") -> None:
        """Run ``supervisor up``. Later starts reuse the options. A node that has already joined needs no token."""
        self._options = options or self._options
        self._ready.clear()
        started_at = CLOCK.monotonic()
        self._process = subprocess.Popen(
            [
                *COMMAND,
                "up",
                "--state-dir", str(self.state_dir), "--listen-remote-api", self.remote_api, "--hostname", self.name,
                *self._options,
            ],
            env={**env_without_swarmbus_vars(), **({"SWARMBUS_JOIN_TOKEN": token} if token else {})},
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
        )  # fmt: skip  # related arguments share a line
        threading.Thread(target=self._read_log, args=(self._process, started_at), name=self.name, daemon=True).start()

    def wait_ready(self) -> None:
        if not self._ready.wait(SLOW_START_S):
            print(f"  {self.name} is still starting: this host is busy", flush=True)
        if not self._ready.wait(READY_S - SLOW_START_S) or not self.running:
            log_tail = "\n".join(self._log.read_text(errors="replace").splitlines()[-20:]) if self._log.exists() else ""
            reason = f"did not become ready within {READY_S:g} s" if self.running else "exited"
            raise DemoFailed(f"{self.name} {reason}:\n{log_tail}")

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def kill(self) -> None:
        """Kill every process of the node at the same time, including its tasks."""
        assert self._process is not None
        signal_processes([self._process.pid, *find_descendant_pids(self._process.pid)], signal.SIGSTOP, signal.SIGKILL)
        self._process.wait(STOP_S)

    def stop(self) -> None:
        """Stop the node, its tasks, and its data plane.

        Without ``--tasks``, ``supervisor down`` leaves the last two running.
        """
        if self._process is None:
            return
        with self._log.open("a") as log:
            down = [*COMMAND, "down", "--tasks", "--state-dir", str(self.state_dir)]
            subprocess.run(
                down, env=env_without_swarmbus_vars(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=False
            )
        self._process.poll()

    def _read_log(self, process: subprocess.Popen[str], started_at: float) -> None:
        assert process.stderr is not None
        with self._log.open("a") as log, process.stderr:
            for line in process.stderr:
                log.write(line)
                log.flush()
                if "node is ready" in line:
                    self.ready_s = CLOCK.monotonic() - started_at
                    self._ready.set()
        self._ready.set()


def find_free_port_range(addresses: tuple[str, ...]) -> int:
    """Return a port P such that P, P+1 and P+2 are free on every address."""
    for port in range(4242, 9000, 10):
        if all(_is_port_free(address, each) for address in addresses for each in (port, port + 1, port + 2)):
            return port
    raise DemoFailed("no three consecutive loopback ports are free between 4242 and 9000")


def free_single_port(addresses: tuple[str, ...], first: int) -> int:
    """Return the first port, starting at ``first``, that is free on every address."""
    for port in range(first, first + 500):
        if all(_is_port_free(address, port) for address in addresses):
            return port
    raise DemoFailed(f"no free port at or above {first}")


def env_without_swarmbus_vars() -> dict[str, str]:
    """Return our environment without the user's swarmbus settings, which could point the demo at a real cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("SWARMBUS_", "SWARM_"))}


def signal_processes(pids: list[int], *numbers: signal.Signals) -> None:
    """Send each signal in turn to all processes that still exist."""
    for number in numbers:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def _is_port_free(address: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError:
            return False
    return True
