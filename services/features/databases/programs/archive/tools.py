"""Runs the programs of a PostgreSQL runtime.

Invariant: no program outlives this process, even after SIGKILL. An orphaned ``pg_receivewal`` would hold the
replication slot, and an orphaned backup would write to an archive whose lock is released.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, Final, Self

from swarmbus.features.databases.programs.archive.write_limits import start_with_write_limit
from swarmbus.features.databases.programs.stop_signals import allow_interrupted_waits
from swarmbus.kit.errors import Cancelled, Unavailable

_STOP_TIMEOUT_S: Final = 5.0
_ERROR_TAIL_BYTES: Final = 8192
_ERROR_MAX_CHARACTERS: Final = 300
_ERROR: Final = re.compile(r"\b(?:error|ERROR|FATAL|PANIC): +(.+)")
_SCRATCH_BYTES: Final = 64 << 20
_MEMORY_DIRECTORY: Final = "/dev/shm"  # noqa: S108 - only for tempfile, which chooses private names


def choose_scratch_directory() -> str:
    """Return the directory for temporary files, which is in memory if the disk is full."""
    is_full = shutil.disk_usage(gettempdir()).free < _SCRATCH_BYTES
    return _MEMORY_DIRECTORY if is_full and os.access(_MEMORY_DIRECTORY, os.W_OK) else gettempdir()


class Child:
    """A program in its own process group. A shell in that group signals the group when its pipe from us closes."""

    def __init__(
        self,
        command: Sequence[str | Path],
        environment: Mapping[str, str],
        *,
        directory: Path | None,
        stop_signal: str,
        is_interactive: bool,
        output: IO[bytes] | None,
        writable: Path | None,
    ) -> None:
        self._stop_lock = threading.Lock()
        self._log = TemporaryFile("a+b", dir=choose_scratch_directory())  # noqa: SIM115 - closed by __exit__
        self._guard = subprocess.Popen(
            ("/bin/sh", "-c", f"read _; kill -s {stop_signal} 0"), stdin=subprocess.PIPE, process_group=0
        )

        def start() -> subprocess.Popen[bytes]:
            return subprocess.Popen(
                command,
                env=environment,
                cwd=directory,
                stdin=subprocess.PIPE if is_interactive else subprocess.DEVNULL,
                stdout=output or (subprocess.PIPE if is_interactive else self._log),
                stderr=self._log,
                process_group=self._guard.pid,
                bufsize=0,
            )

        try:
            self.process = start() if writable is None else start_with_write_limit(writable, start)
        except BaseException:
            self._guard.communicate()
            self._log.close()
            raise
        allow_interrupted_waits(self.process)

    def wait(self, timeout_s: float | None) -> bool:
        """Return whether the program exited in time."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout_s)
        return self.process.returncode is not None

    def describe_failure(self) -> str:
        """Return the program's last errors as one line."""
        size = os.fstat(self._log.fileno()).st_size
        tail = os.pread(self._log.fileno(), _ERROR_TAIL_BYTES, max(0, size - _ERROR_TAIL_BYTES))
        lines = [" ".join(line.split()) for line in tail.decode(errors="replace").splitlines() if line.strip()]
        errors = list(dict.fromkeys(match[1] for match in map(_ERROR.search, lines) if match))
        return "; ".join(errors[-3:] or lines[-1:])[:_ERROR_MAX_CHARACTERS] or f"exit code {self.process.returncode}"

    def stop(self) -> None:
        """Stop the program and its children. Any thread can call this."""
        with self._stop_lock:
            assert self._guard.stdin is not None, "the guard reads a pipe"
            self._guard.stdin.close()
            self._guard.wait()
            if not self.wait(_STOP_TIMEOUT_S):
                self.process.kill()
                self.process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.stop()
        for file in (self.process.stdin, self.process.stdout, self._log):
            if file is not None:
                file.close()


class Tools:
    """The programs of one runtime."""

    def __init__(self, runtime: Path, variables: Mapping[str, str] | None = None) -> None:
        self._bin = runtime.absolute() / "bin"
        # The programs' output is parsed, so it must not depend on the task's locale, time zone, or PG* variables.
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("PG", "ZSTD"))},
            "PATH": f"{self._bin}:/usr/bin:/bin",
            "LC_ALL": "C",
            "TZ": "UTC",
            **(variables or {}),
        }
        self._lock = threading.Lock()
        self._children: list[Child] = []
        self._is_stopped = False

    def start(
        self,
        program: str,
        *arguments: str | Path,
        directory: Path | None = None,
        variables: Mapping[str, str] | None = None,
        stop_signal: str = "KILL",
        is_interactive: bool = False,
        output: IO[bytes] | None = None,
        writable: Path | None = None,
    ) -> Child:
        """Start a program, which the caller must close. Raises OSError, or Cancelled after ``stop_all``.

        With ``writable``, the program can write only below that directory, if the kernel has Landlock.
        """
        with self._lock:
            if self._is_stopped:
                raise Cancelled("the archiver is stopping")
            child = Child(
                (self._bin / program, *arguments),
                {**self._environment, **(variables or {})},
                directory=directory,
                stop_signal=stop_signal,
                is_interactive=is_interactive,
                output=output,
                writable=writable,
            )
            self._children = [*(each for each in self._children if each.process.returncode is None), child]
            return child

    def run(
        self,
        program: str,
        *arguments: str | Path,
        timeout_s: float,
        directory: Path | None = None,
        variables: Mapping[str, str] | None = None,
        is_success: Callable[[int], bool] = lambda code: code == 0,
    ) -> str:
        """Run a program and return its output. Raises Unavailable with the program's errors."""
        with (
            TemporaryFile(dir=choose_scratch_directory()) as output,
            self.start(program, *arguments, directory=directory, variables=variables, output=output) as child,
        ):
            if not child.wait(timeout_s):
                raise Unavailable(f"{program} did not finish within {timeout_s:g} seconds")
            output.seek(0)
            text = output.read().decode(errors="replace")
            if not is_success(child.process.returncode):
                raise Unavailable(
                    f"{child.describe_failure()} {' '.join(text.split())[:_ERROR_MAX_CHARACTERS]}".strip()
                )
            return text

    def stop_all(self) -> None:
        with self._lock:
            self._is_stopped = True
        for child in self._children:
            child.stop()
