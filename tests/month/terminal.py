"""Runs the user's commands, and keeps their transcript."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.waiting import scaled

TIMEOUT_S = 420


class Result(NamedTuple):
    code: int
    output: str
    text: str
    """The output and the errors."""


class Terminal:
    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self.directory, self.environment = directory, dict(environment)
        self.count = 0
        self._running: set[subprocess.Popen[str]] = set()

    def run(self, command: str, *, is_quiet: bool = False) -> Result:
        started_at, self.count = time.time(), self.count + 1
        with subprocess.Popen(
            ("bash", "-c", command),
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        ) as process:
            self._running.update([process] * (not is_quiet))  # A user interrupts only their own commands.
            try:
                output, errors = process.communicate(timeout=scaled(TIMEOUT_S))
            except BaseException as error:
                os.killpg(process.pid, signal.SIGKILL)
                error.add_note(f"while running `{command}`")
                raise
            finally:
                self._running.discard(process)
        if not is_quiet:
            note(f"$ {command}  # code {process.returncode} after {time.time() - started_at:.0f} s\n{errors}{output}")
        return Result(process.returncode, output, errors + output)

    def read(self, arguments: str) -> Any:
        """Return the JSON output of a swarmctl command, or None if it has none."""
        with suppress(ValueError):
            return json.loads(self.run(f"swarmctl {arguments} --json", is_quiet=True).output)
        return None

    def interrupt(self, name: str) -> None:
        for process in self._running.copy():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.Signals[f"SIG{name}"])


def note(text: str) -> None:
    sys.stdout.write(f"{time.strftime('%H:%M:%S')} {text.rstrip()}\n")
    sys.stdout.flush()
