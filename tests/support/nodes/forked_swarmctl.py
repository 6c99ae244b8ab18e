"""Runs swarmctl as a fork of a server that has imported its code. Imports take most of a short command's CPU time.

Each command still has its own process, streams, and exit code. Its command line is that of the server.
"""

from __future__ import annotations

import atexit
import gc
import io
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, NoReturn

from swarmbus.cli import swarmctl
from swarmbus.cli.formatting.output import run_with_safe_streams
from tests.support.paths import ROOT

SWARMCTL = (sys.executable, "-P", "-m", swarmctl.__name__)
_MESSAGE_BYTES_MAX = 1 << 20


class _Server:
    def __init__(self, environment: Mapping[str, str], context: object) -> None:
        self.context = context
        self.connection, other = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other:
            command = (sys.executable, "-P", "-m", __name__, str(other.fileno()))
            self.process = subprocess.Popen(
                command, env=environment, cwd=ROOT, stdout=subprocess.DEVNULL, pass_fds=[other.fileno()]
            )

    def read_number(self) -> int:
        return int(self.connection.recv(_MESSAGE_BYTES_MAX))


_servers: list[_Server] = []


@atexit.register
def stop_server() -> None:
    while _servers:
        server = _servers.pop()
        server.connection.close()
        server.process.kill()
        server.process.wait()


def run_forked(
    arguments: Sequence[str], environment: Mapping[str, str], timeout_s: float, directory: Path = ROOT
) -> subprocess.CompletedProcess[str]:
    """Run one command like ``subprocess.run``. Only one thread may call this."""
    # A fork inherits all of this from the server, so a change requires a new server.
    environment = {name: value for name, value in environment.items() if name != "PYTEST_CURRENT_TEST"}
    context = environment, os.geteuid(), [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt")]
    if not _servers or _servers[0].context != context or _servers[0].process.poll() is not None:
        stop_server()
        _servers.append(_Server(environment, context))
    server, command, pid = _servers[0], (*SWARMCTL, *arguments), 0
    request = json.dumps(list(map(os.fspath, (directory, *arguments)))).encode()
    readers, writers = zip(os.pipe(), os.pipe(), strict=True)
    try:
        try:
            socket.send_fds(server.connection, [request], writers)
        finally:
            for descriptor in writers:
                os.close(descriptor)
        pid = server.read_number()
        outputs = _read_all(readers, timeout_s, command)
        return subprocess.CompletedProcess(command, server.read_number(), *outputs)
    except BaseException:
        if pid:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        stop_server()
        raise
    finally:
        for descriptor in readers:
            os.close(descriptor)


def _read_all(pipes: Sequence[int], timeout_s: float, command: Sequence[str]) -> list[str]:
    received, poller, remaining = dict.fromkeys(pipes, b""), select.poll(), len(pipes)
    for pipe in pipes:
        poller.register(pipe, select.POLLIN)
    deadline = time.monotonic() + timeout_s
    while remaining:
        if (left_s := deadline - time.monotonic()) <= 0:
            raise subprocess.TimeoutExpired(command, timeout_s, *received.values())
        for pipe, _ in poller.poll(left_s * 1000):
            chunk = os.read(pipe, _MESSAGE_BYTES_MAX)
            received[pipe] += chunk
            if not chunk:
                poller.unregister(pipe)
                remaining -= 1
    return [io.TextIOWrapper(io.BytesIO(each), encoding="utf-8").read() for each in received.values()]


def _serve(connection: socket.socket) -> None:
    """Run each requested command, and reply with its PID and then its exit code."""
    gc.set_threshold(2 * swarmctl.GC_THRESHOLD)
    while True:
        request, streams, _, _ = socket.recv_fds(connection, _MESSAGE_BYTES_MAX, 2)
        if not request:
            return
        gc.freeze()
        with tempfile.TemporaryFile("w+") as imported:
            if not (pid := os.fork()):
                connection.close()
                directory, *arguments = json.loads(request)
                _run_command(directory, arguments, streams, imported)
            for descriptor in streams:
                os.close(descriptor)
            connection.send(b"%d" % pid)
            connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
            imported.seek(0)
            for name in imported.read().split():
                import_module(name)


def _run_command(directory: str, arguments: list[str], streams: Sequence[int], imported: IO[str]) -> NoReturn:
    """Run swarmctl, and list the modules that later commands should find loaded."""
    for number, descriptor in enumerate(streams, 1):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.argv, sys.orig_argv = [swarmctl.__file__, *arguments], [*SWARMCTL, *arguments]
    code = 1
    try:
        os.chdir(directory)
        code = run_with_safe_streams(swarmctl.main)
        imported.writelines(f"{name}\n" for name in list(sys.modules) if name.startswith("swarmbus."))
        imported.flush()
    except BaseException:  # noqa: BLE001 - print the error and exit with code 1, as Python would
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(code)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
