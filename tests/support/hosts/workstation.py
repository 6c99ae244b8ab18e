"""The computer from which a user manages ``rented_servers``."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from tests.support.hosts.rented_servers import workstation_variables
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

CONTEXT = "10.0.0.5"
SETTLE_S = 180.0


class Workstation:
    """The user's computer."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.release = ROOT
        self.variables = workstation_variables(directory / "network") | {"SWARM_SOCKET": CONTEXT}

    def swarmctl(self, arguments: str, data: str = "", cwd: str = "", *, fails: bool = False) -> str:
        """Run a command, and return its output and its errors."""
        done = self._run(arguments, data, cwd)
        assert bool(done.returncode) == fails, f"swarmctl {arguments}\n{done.stdout}"
        return done.stdout

    def wait_until_healthy(self, nodes: int) -> None:
        """Wait until the nodes are ready, and `why` finds no problem."""

        def describe() -> str:
            return self._run("node ls").stdout + self._run("why").stdout

        wait_until(lambda: (text := describe()).count(" Ready ") == nodes and "no issues" in text, describe, SETTLE_S)

    def _run(self, arguments: str, data: str = "", cwd: str = "") -> subprocess.CompletedProcess[str]:
        started = time.monotonic()
        done = subprocess.run(
            (*SWARMCTL, *arguments.split()),
            input=data,
            cwd=self.directory / cwd,
            env=clean_environment() | self.variables | {"PYTHONPATH": str(self.release)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        sys.stdout.write(f"$ swarmctl {arguments}  # {time.monotonic() - started:.0f} s\n{done.stdout}")
        return done
