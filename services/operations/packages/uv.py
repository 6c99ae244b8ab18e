"""Runs uv, which finds and installs interpreters and packages on the deploying host."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Mapping
from contextvars import ContextVar
from itertools import takewhile
from pathlib import Path
from threading import Event
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.cancelable_process import run_cancelable
from swarmbus.operations.packages.runtime_request import UnsuitableHost

ERROR_CHARACTERS_MAX: Final = 2000
TIMEOUT_S: Final = 3600.0
_ENVIRONMENT: Final = {"UV_PYTHON_INSTALL_BIN": "0", "SOURCE_DATE_EPOCH": "315532800"}
"""Environment variables for uv.

The first keeps downloaded interpreters out of the user's PATH, because they are meant for nodes and may be for another
architecture. The second fixes timestamps, which makes builds reproducible.
"""
PLATFORMS: Final = {
    "aarch64": "aarch64-manylinux_2_28",
    "riscv64": "riscv64-unknown-linux",
    "x86_64": "x86_64-manylinux_2_28",
}
"""The uv platform name for each node architecture.

Nodes need a libc at least as new as that of Debian 10 or Red Hat 8, or Ubuntu 24.04 on riscv64.
"""
GLIBC_MIN: Final = (2, 28)
"""The version that the downloaded packages need."""
DOWNLOADED_UV: Final = ContextVar("DOWNLOADED_UV", default="")
"""The path of the uv that the current build has downloaded, because none is installed."""


class UvFailed(FailedPrecondition):
    """A uv command failed."""

    stderr = ""
    """The complete standard error output of uv."""


def find_uv() -> str:
    """Return the path of uv, from PATH or from swarmctl's directory, or an empty string if uv isn't installed."""
    sibling = Path(sys.executable).with_name("uv")
    return shutil.which("uv") or (str(sibling) if sibling.exists() else "")


def run_uv(
    *args: str, env: Mapping[str, str] | None = None, cwd: Path | None = None, canceled: Event | None = None
) -> str:
    """Run uv and return its output. Raises UvFailed with uv's error message, or FailedPrecondition if uv is missing.

    ``env`` replaces this process's environment. Setting ``canceled`` stops uv.
    """
    program = find_uv() or DOWNLOADED_UV.get()
    if not program:
        raise UnsuitableHost(
            "cannot install Python requirements: uv not found",
            hint="install uv, or reinstall swarmbus with its `deploy` extra",
        )
    environment = {name: value for name, value in (env or os.environ).items() if name != "VIRTUAL_ENV"} | _ENVIRONMENT
    # In offline mode, drop the --refresh flags, because uv rejects the combination.
    if environment.get("UV_OFFLINE", "0").lower() not in {"", "0", "false"}:
        args = tuple(arg for arg in args if not arg.startswith("--refresh"))
    subcommand = " ".join(takewhile(lambda arg: not arg.startswith("-"), args))
    command = (os.path.abspath(program), *args)
    done = run_cancelable(command, f"uv {subcommand}", canceled or Event(), TIMEOUT_S, env=environment, cwd=cwd)
    if done.returncode:
        failed = UvFailed(f"uv {subcommand}: {done.stderr.strip()[-ERROR_CHARACTERS_MAX:]}")
        failed.stderr = done.stderr
        raise failed
    return done.stdout.strip()
