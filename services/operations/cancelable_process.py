"""Runs a tool from a worker thread, and stops it when the deployment is interrupted."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from threading import Event
from typing import Any, Final

from swarmbus.kit.errors import FailedPrecondition

_POLL_INTERVAL_S: Final = 0.2


def run_cancelable(
    command: Sequence[str], label: str, canceled: Event, timeout_s: float = inf, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command with ``Popen`` options, and capture its output unless they redirect it.

    Raises FailedPrecondition if the command is canceled or times out.
    """
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
    with subprocess.Popen(command, errors="replace", **options) as process:
        try:
            waited_s = 0.0
            while waited_s < timeout_s:
                if canceled.is_set():
                    raise FailedPrecondition("the deployment was interrupted")
                with suppress(subprocess.TimeoutExpired):
                    stdout, stderr = process.communicate(timeout=_POLL_INTERVAL_S)
                    return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)
                waited_s += _POLL_INTERVAL_S
        finally:
            process.kill()
    raise FailedPrecondition(f"{label} did not finish within {timeout_s / 60:.0f} minutes")
