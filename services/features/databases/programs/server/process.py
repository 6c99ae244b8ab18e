"""Runs a database server as a child process, and stops it cleanly when the task stops."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NoReturn, Self

from swarmbus.features.databases.programs.server.task import START_POLL_INTERVAL_S, build_environment, describe_exit
from swarmbus.features.databases.programs.stop_signals import Stopped, allow_interrupted_waits
from swarmbus.kit.errors import Unavailable

_LINE_BYTES_MAX: Final = 64 << 10
_LOG_DRAIN_TIMEOUT_S: Final = 5.0
_FATAL_LINE: Final = re.compile(rb"(?:FATAL|PANIC):  (.*)|^\d+:M .{24} # (.*)")
"""The lines in which PostgreSQL and Valkey give the reason for an exit."""
_RECOVERY_LINE: Final = re.compile(rb"\d[^\[]*\[\d+\] LOG:  all server processes terminated; reinitializing$")
"""PostgreSQL's main process logs this line when it restarts the others after a crash."""


class ServerProcess:
    """A server that runs until the ``with`` block exits. Its log goes to standard error."""

    def __init__(
        self, command: Sequence[str | Path], descriptors: Iterable[int], on_crash: Callable[[], None] = lambda: None
    ) -> None:
        self._on_crash = on_crash
        self._name = Path(command[0]).name
        self._last_error = ""
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=build_environment(),
            pass_fds=tuple(descriptors),
        )
        allow_interrupted_waits(self._process)
        self._log_ended = threading.Event()
        threading.Thread(target=self._forward_log, name="server log", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # SIGINT is PostgreSQL's fast shutdown, and Valkey flushes its file. The node enforces the grace period.
        self._process.send_signal(signal.SIGINT)
        try:
            self._process.wait()
        except Stopped:
            self._process.wait()
            raise
        self._log_ended.wait(_LOG_DRAIN_TIMEOUT_S)
        if kind is None and self._process.returncode:
            self._raise_exit_error()

    def wait_until(self, is_ready: Callable[[], bool]) -> None:
        """Wait without a deadline, because the time of a recovery has no limit. Raises Unavailable if the server exits."""
        while not is_ready():
            self.keep_running(START_POLL_INTERVAL_S)

    def keep_running(self, duration_s: float) -> None:
        """Return after a time. Raises Unavailable as soon as the server exits."""
        # The log ends with the server's last process. Unlike Popen.wait, this wait doesn't poll.
        self._log_ended.wait(duration_s)
        if self._process.poll() is not None or self._log_ended.is_set():
            self._raise_exit_error()

    def reload(self) -> None:
        self._process.send_signal(signal.SIGHUP)

    def _raise_exit_error(self) -> NoReturn:
        code = self._process.wait()
        self._log_ended.wait(_LOG_DRAIN_TIMEOUT_S)
        reason = f" after the error: {self._last_error}" if self._last_error and code > 0 else ""
        raise Unavailable(f"{self._name} stopped unexpectedly: {describe_exit(code)}{reason}")

    def _forward_log(self) -> None:
        assert self._process.stdout is not None, "the output is a pipe"
        with ExitStack() as stack:
            stack.callback(self._log_ended.set)
            output = stack.enter_context(self._process.stdout)
            while line := output.readline(_LINE_BYTES_MAX):
                if (match := _FATAL_LINE.search(line)) and b"the database system is" not in line:
                    self._last_error = (match[1] or match[2] or b"").decode(errors="replace")[:500]
                if _RECOVERY_LINE.match(line):
                    self._on_crash()
                # Keep reading if the log can't be written, or the server would block.
                with suppress(OSError):
                    sys.stderr.buffer.write(line)
                    sys.stderr.buffer.flush()
