"""Runs ``swarmctl db`` against real nodes, for the tests of restores, promotions, and upgrades."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

COMMAND_S = 180.0


class Databases:
    """The databases that one control socket or context can reach."""

    def __init__(self, socket: str, wrapper: tuple[str, ...] = (), *, source: Path = ROOT) -> None:
        """``source`` is the directory that contains the code of swarmctl."""
        self._source = source
        self._command = (*wrapper, *SWARMCTL, "-s", socket, "db")

    @property
    def _environment(self) -> dict[str, str]:
        return {**clean_environment(), "PYTHONPATH": str(self._source)}

    def run(self, *arguments: str, fails: bool = False, data: bytes = b"") -> str:
        """Run a subcommand, and return both of its output streams."""
        done = self._run(*arguments, data=data)
        output = (done.stdout + done.stderr).decode(errors="replace")
        assert bool(done.returncode) == fails, f"db {' '.join(arguments)} exited with code {done.returncode}: {output}"
        assert "Traceback" not in output, output
        return output

    def read(self, *arguments: str) -> bytes:
        """Run a subcommand, and return its standard output."""
        done = self._run(*arguments)
        assert done.returncode == 0, done.stderr.decode(errors="replace")
        return done.stdout

    def query(self, name: str, *statements: str) -> str:
        flags = (flag for each in statements for flag in ("-c", each))
        return self.read("connect", name, "-Atq", "-v", "ON_ERROR_STOP=1", *flags).decode().strip()

    def read_time(self, name: str) -> str:
        """Return the server's time as a value for ``--at``."""
        return self.query(name, "select extract(epoch from clock_timestamp())")

    def list(self) -> dict[str, Any]:
        return {each["name"]: each for each in json.loads(self.read("ls", "--json"))}

    def wait_for_current_backup(self, name: str) -> None:
        """Wait until a future second is restorable. Older periods may have the data that a promotion replaced."""
        at = float(self.read_time(name)) + 2
        wait_until(
            lambda: any(each["end"] > at for each in self.list()[name].get("restorable", ())),
            f"the current data of {name} has a backup",
            120,
        )

    def remove(self, *names: str) -> None:
        for name in names:
            self.run("rm", name, "--confirm", name)

    def stop_all(self) -> None:
        for name, status in self.list().items():
            if status["state"] != "stopped":
                self.run("stop", name)

    @contextmanager
    def killed_afterward(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        """Start a subcommand, and kill it at the end of the block."""
        command = (*self._command, *arguments)
        with subprocess.Popen(
            command, env=self._environment, cwd=ROOT, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def kill_at(self, message: str, *arguments: str) -> None:
        """Run a subcommand until it prints a message."""
        with self.killed_afterward(*arguments) as process:
            assert process.stderr is not None
            lines = []
            for line in process.stderr:
                lines.append(line)
                if message in line:
                    return
            raise AssertionError(f"db {' '.join(arguments)} never printed {message!r}: {''.join(lines)}")

    def _run(self, *arguments: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        command, timeout_s = (*self._command, *arguments), scaled(COMMAND_S)
        return subprocess.run(
            command, env=self._environment, cwd=ROOT, input=data, capture_output=True, timeout=timeout_s, check=False
        )
