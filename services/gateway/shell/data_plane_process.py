"""Finds, starts, and monitors a data plane worker, a process that proxies traffic on published ports.

Used by ``worker_link``.

Invariants:

- A worker runs in its own process session and inherits only its control socket, so it survives anything that terminates
  the gateway.
- If this process started a worker, it reaps the worker when it exits.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

from swarmbus.gateway.plane.resources.optional_packages import PACKAGE_PATH_VARIABLE
from swarmbus.kit import portable
from swarmbus.kit.model.text import describe_program_failure
from swarmbus.kit.portable import get_peer_credentials
from swarmbus.kit.runtime.host.processes import watch_exit
from swarmbus.kit.runtime.host.system_commands import run_program

_SOURCE = str(Path(__file__).parents[3])
_PYTHON = (sys.executable, "-P", "-S", "-s")
_REPORT_BYTES_MAX = 4000


def connect_to_worker(path: Path) -> socket.socket | None:
    """Connect to a worker's control socket. Return None if no worker listens on this path."""
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.connect(str(path))
    except FileNotFoundError, ConnectionRefusedError:
        sock.close()
        return None
    return sock


def start_worker(path: Path, number: int, *, orphan_s: float) -> int:
    """Start a worker that listens on this path, and return its PID.

    The new socket replaces that of any previous worker, which has exited or is finishing its last connections.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as control_socket:
        temporary = path.with_name(f"{path.name}.new")
        temporary.unlink(missing_ok=True)
        control_socket.bind(str(temporary))
        temporary.chmod(0o600)
        control_socket.listen(4)
        temporary.replace(path)
        with crash_log_path(path).open("wb") as report:
            process = subprocess.Popen(
                [
                    *_PYTHON, "-m", "swarmbus.gateway.plane",
                    str(control_socket.fileno()), str(path), str(number), str(orphan_s),
                ],
                cwd=path.parent,
                env=_build_environment(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=report,
                pass_fds=(control_socket.fileno(),),
                start_new_session=True,
            )  # fmt: skip
    watch_exit(process.pid, lambda: _reap(process))
    return process.pid


async def check_worker_imports(timeout_s: float) -> None:
    """Raise RuntimeError if this release's worker would crash at its start. The supervisor then restarts the gateway."""
    command = (*_PYTHON, "-c", "import swarmbus.gateway.plane.__main__")
    done = await run_program(command, timeout_s, env=_build_environment())
    if done.returncode:
        cause = describe_program_failure(done.stderr, done.returncode)
        raise RuntimeError(f"this version's data plane worker cannot start: {cause}")


def _build_environment() -> dict[str, str]:
    return {
        "PYTHONPATH": _SOURCE,
        "PATH": os.environ.get("PATH", ""),
        PACKAGE_PATH_VARIABLE: os.pathsep.join(filter(os.path.isabs, sys.path)),
    }


def peer_pid(sock: socket.socket) -> int:
    """Return the PID of the process that last called listen() before this socket connected.

    That process is the worker or, if the worker is still starting, its parent.
    """
    return get_peer_credentials(sock)[0]


def kill_worker(path: Path, pid: int) -> None:
    """Send SIGKILL to a worker, if the process with this PID is still the worker for this socket path.

    This is needed because a hung worker can't handle a request to exit.
    """
    try:
        process = portable.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        if os.fsencode(path) in command:
            portable.pidfd_send_signal(process, signal.SIGKILL)
    except FileNotFoundError, ProcessLookupError:
        return
    finally:
        os.close(process)


def crash_log_path(path: Path) -> Path:
    """Return the path of a worker's crash log."""
    return path.with_suffix(".log")


def last_log_lines(path: Path) -> str:
    report = crash_log_path(path)
    return report.read_bytes()[-_REPORT_BYTES_MAX:].decode(errors="replace").strip() if report.exists() else ""


def _reap(process: subprocess.Popen[bytes]) -> None:
    process.wait()
