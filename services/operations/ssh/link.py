"""One ssh process that makes a node's control socket available as a local socket.

The link runs ``relay.py`` on the host. If the host has no Python, it runs ssh again and uses ssh's socket forwarding.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from swarmbus.kit.errors import Unavailable
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.ssh import command, forwarding, relay, sharing
from swarmbus.operations.ssh.addresses import NodeLogin

EXIT_TIMEOUT_S = 2.0
OUTPUT_BYTES_MAX = 64 << 10
"""How much of the end of a login's output is kept for error messages."""
_IGNORE_INTERRUPTS = ("sh", "-c", 'trap "" INT; exec "$@"', "sh")
_Carrier = relay.Multiplexer | forwarding.Forwarder


class SshLink:
    """A link to one node. ``close`` can be called from any thread, and makes ``wait_until_ready`` fail."""

    def __init__(
        self, login: NodeLogin, path: Path, on_failure: Callable[[], None], *, may_prompt: bool, keepalive_s: int
    ) -> None:
        """``path`` is the local socket. ``on_failure`` is called if a link that was ready stops working."""
        self.login, self.path = login, path
        self.failure = ""
        """The reason that the link has stopped working, if it has."""
        self._on_failure, self._may_prompt, self._keepalive_s = on_failure, may_prompt, keepalive_s
        self._lock, self._is_closed = threading.Lock(), False
        self._resources = ExitStack()
        # Use a file for the errors, because a persistent ControlMaster can keep a pipe open long after ssh has exited.
        self._stderr = self._resources.enter_context(TemporaryFile())  # noqa: SIM115 - the exit stack closes it
        self._listener = self._resources.enter_context(socket.socket(socket.AF_UNIX))
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_connected(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def wait_until_ready(self) -> None:
        """Log in, and start to serve the local socket. Raises Unavailable or OSError."""
        remote, forwarded, script = self.login.socket, None, command.bundle_modules_as_script((relay,))
        try:
            process = self._start_ssh(partial(command.build_script_command, self.login.target, script))
            stdin, stdout = _get_pipes(process)
            with suppress(BrokenPipeError):  # If ssh has already exited, its error is reported below.
                request = command.build_script_input(script, remote) + os.fsencode(remote) + b"\n"
                os.write(stdin.fileno(), request)
            try:
                self._skip_login_output(process)
            except Unavailable:
                if process.returncode != command.NO_PYTHON:
                    raise
                forwarded = self.path.with_suffix(".ssh")
                process = self._start_ssh(
                    partial(command.build_forwarding_command, self.login.target, forwarded, remote)
                )
                self._skip_login_output(process)
            self._listener.bind(str(self.path))
            self._listener.listen()
        except BaseException:
            self._resources.close()
            raise
        carrier: _Carrier = (
            relay.Multiplexer(stdout, stdin)
            if forwarded is None
            else forwarding.Forwarder(forwarded, self._record_failure)
        )
        for work in (self._accept_connections, partial(self._run_until_disconnected, process)):
            threading.Thread(target=work, args=(carrier,), name=f"ssh {self.login.target}", daemon=True).start()

    def close(self) -> None:
        """Stop ssh. The thread that waits for it then releases the other resources. Idempotent."""
        with self._lock:
            self._is_closed = True
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _start_ssh(self, build_command: Callable[..., list[str]]) -> subprocess.Popen[bytes]:
        target, may_prompt, keepalive_s = self.login.target, self._may_prompt, self._keepalive_s
        if errors := command.log_in(target, may_prompt=may_prompt, keepalive_s=keepalive_s, is_detached=not may_prompt):
            raise Unavailable(command.describe_start_failure(command.SSH_FAILED, b"", errors.encode()))
        argv = build_command(may_prompt=may_prompt, keepalive_s=keepalive_s)
        with self._lock:
            if self._is_closed:
                raise Unavailable("the command has finished")
            # Keep Ctrl+C from stopping ssh, because the command may still need the connection to clean up. If ssh may
            # prompt, it must stay in the terminal's session, so make it ignore SIGINT instead of detaching it.
            process = self._process = subprocess.Popen(
                [*_IGNORE_INTERRUPTS, *argv] if may_prompt else argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._stderr,
                start_new_session=not may_prompt,
            )
        for pipe in _get_pipes(process):
            self._resources.callback(pipe.close)
        return process

    def _skip_login_output(self, process: subprocess.Popen[bytes]) -> None:
        clock, output, descriptor = SystemClock(), b"", _get_pipes(process)[1].fileno()
        deadline = clock.monotonic() + command.get_connect_timeout_s(self.login.target) + command.LOGIN_TIMEOUT_S
        while command.MARKER not in output:
            left_s = None if self._may_prompt else deadline - clock.monotonic()
            if (left_s is not None and left_s <= 0) or not select.select([descriptor], [], [], left_s)[0]:
                raise Unavailable(sharing.TIMED_OUT)
            if not (data := os.read(descriptor, OUTPUT_BYTES_MAX)):
                with suppress(subprocess.TimeoutExpired):
                    process.wait(EXIT_TIMEOUT_S)
                self._stderr.seek(max(0, os.fstat(self._stderr.fileno()).st_size - OUTPUT_BYTES_MAX))
                raise Unavailable(command.describe_start_failure(process.returncode, output, self._stderr.read()))
            output = output[-OUTPUT_BYTES_MAX:] + data

    def _accept_connections(self, carrier: _Carrier) -> None:
        with suppress(OSError):
            while True:
                carrier.open_channel(self._listener.accept()[0])

    def _run_until_disconnected(self, process: subprocess.Popen[bytes], carrier: _Carrier) -> None:
        with suppress(OSError), self._resources:
            if isinstance(carrier, relay.Multiplexer):
                carrier.run(on_rejection=self._record_failure)
            else:
                process.wait()
            self._listener.shutdown(socket.SHUT_RDWR)  # This interrupts ``accept``.
        self.close()
        self._record_failure("the ssh connection was lost")

    def _record_failure(self, reason: str) -> None:
        self.failure = self.failure or reason
        self._on_failure()


def _get_pipes(process: subprocess.Popen[bytes]) -> tuple[IO[bytes], IO[bytes]]:
    assert process.stdin is not None, "stdin is a pipe"
    assert process.stdout is not None, "stdout is a pipe"
    return process.stdin, process.stdout
