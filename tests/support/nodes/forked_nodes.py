"""Starts nodes as forks of a server that has imported their code. Imports take most of the CPU time of a node's start.

A file opts in with ``pytest.mark.usefixtures("forked_nodes")``, which pays off from its second start. A forked node has
the same processes as any other, but they have all modules loaded, share one hash seed, and show neither their options
nor their environment in ``/proc``. So a test of memory use, imports, or upgrades must not opt in. A node with a
wrapper, timers, or other code always gets a new interpreter.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from typing import NoReturn

from tests.support.paths import ROOT

_SUPERVISOR, _FORK_SERVER = "swarmbus.cli.supervisor", "swarmbus.supervisor.fork_server"
_MAIN_MODULES = (
    _SUPERVISOR,
    *(f"swarmbus.{each}.__main__" for each in ("raft", "ca", "dispatcher", "gateway", "agent")),
)
_MESSAGE_BYTES_MAX = 1 << 17
_servers: dict[tuple[object, ...], socket.socket] = {}
"""The running server, by the user and namespaces that its forks inherit."""


class ForkedSupervisor:
    """The part of ``subprocess.Popen`` that ``SwarmNode`` uses."""

    def __init__(self, server: socket.socket, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self.args = command
        self._code: int | None = None
        self._replies, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        reader, writer = os.pipe()
        self.stderr = open(reader, errors="replace")  # noqa: SIM115 - the node closes it
        with theirs, open(writer, "wb"):
            request = json.dumps([list(map(os.fspath, command)), environment]).encode()
            socket.send_fds(server, [request], [theirs.fileno(), writer])
        self.pid = int(self._replies.recv(_MESSAGE_BYTES_MAX))

    def poll(self, timeout_s: float = 0.0) -> int | None:
        if self._code is None:
            poller = select.poll()
            poller.register(self._replies, select.POLLIN)
            if poller.poll(timeout_s * 1000):  # Peek, because several threads may poll.
                self._code = int(self._replies.recv(_MESSAGE_BYTES_MAX, socket.MSG_PEEK))
        return self._code

    def wait(self, timeout_s: float) -> int:
        if (code := self.poll(timeout_s)) is None:
            raise subprocess.TimeoutExpired(self.args, timeout_s)
        return code

    def send_signal(self, number: signal.Signals) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def __del__(self) -> None:
        self._replies.close()


def fork_supervisor(command: Sequence[str], environment: Mapping[str, str]) -> ForkedSupervisor | None:
    """Run a command that starts with ``python -P -m``. Return None if no server can run it."""
    server = _servers.get(_get_context())
    is_plain = command[0] == sys.executable and environment["PYTHONPATH"] == str(ROOT)
    return ForkedSupervisor(server, command, environment) if server and is_plain else None


@contextmanager
def run_server() -> Iterator[None]:
    connection, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONUTF8": "1"}
    with theirs:
        server = subprocess.Popen((sys.executable, "-P", "-m", __name__), env=environment, cwd=ROOT, stdin=theirs)
    with server, connection:
        _servers[_get_context()] = connection
        try:
            yield
        finally:
            _servers.clear()


def _get_context() -> tuple[object, ...]:
    return os.geteuid(), *(os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt"))


def _serve(connection: socket.socket) -> None:
    gc.disable()
    _set_title(__spec__.name)  # This locates the arguments, which fails after the environment is replaced.
    for name in (*_MAIN_MODULES, "swarmbus.supervisor.settings_reader", "swarmbus.supervisor.shell.run"):
        import_module(name)
    import_module(_FORK_SERVER).load()
    for name in (*_MAIN_MODULES, _FORK_SERVER):
        del sys.modules[name]
    gc.freeze()
    gc.enable()
    while True:
        request, descriptors, _, _ = socket.recv_fds(connection, _MESSAGE_BYTES_MAX, 2)
        if not request:
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:  # This adds the nodes' CPU time to the cost of the test file.
                    pass
            os._exit(0)
        if not os.fork():
            _run_supervisor(*json.loads(request), *descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _run_supervisor(command: list[str], environment: dict[str, str], replies: int, log: int) -> NoReturn:
    """Fork a supervisor, and reply with its PID and then its exit code."""
    if pid := os.fork():
        os.close(log)
        with suppress(OSError):
            os.write(replies, b"%d" % pid)
            os.write(replies, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.dup2(log, 2)
    for descriptor in (null, log, replies):
        os.close(descriptor)
    _set_title(f"{_SUPERVISOR} up --state-dir={command[command.index('--state-dir') + 1]}")
    vars(import_module("swarmbus.supervisor.shell.unit_record")).update(SUPERVISOR_PID=os.getpid())
    spawn = os.posix_spawn

    def fork_first_server(
        _: str,
        arguments: Sequence[str],
        env: Mapping[str, str],
        *,
        file_actions: Sequence[tuple[int, ...]],
        setpgroup: int,
    ) -> int:
        """Replace only this start of the node's fork server, because the supervisor has no threads yet."""
        assert arguments[3] == _FORK_SERVER
        os.posix_spawn = spawn
        if child := os.fork():
            return child
        os.setpgid(0, setpgroup)
        for _action, source, target in file_actions:
            os.dup2(source, target)
        _run_module(arguments, env)

    vars(os).update(posix_spawn=fork_first_server)
    _run_module(command, environment)


def _run_module(command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    os.environ.clear()
    os.environ.update(environment)
    sys.argv, sys.orig_argv = list(command[3:]), list(command)
    code = 1
    try:
        runpy.run_module(command[3], run_name="__main__", alter_sys=True)
        code = 0
    except BaseException:  # noqa: BLE001 - print the error and exit with code 1, as Python would
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(code)


def _set_title(arguments: str) -> None:
    import_module("swarmbus.kit.lifecycle.process_title").set_process_title(arguments)


if __name__ == "__main__":
    _serve(socket.socket(fileno=0))
