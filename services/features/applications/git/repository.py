"""Runs Git without the user's configuration, so that no hook, filter, or prompt runs."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from swarmbus.kit.errors import FailedPrecondition

_ENVIRONMENT: Final = {
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_NO_REPLACE_OBJECTS": "1",
    "GIT_TERMINAL_PROMPT": "0",
}
_SETTINGS: Final = ("-c", f"core.hooksPath={os.devnull}", "-c", "core.fsmonitor=")


class GitError(FailedPrecondition):
    """Git failed, timed out, or isn't installed."""


def run_git(directory: Path, *args: str, env: Mapping[str, str] | None = None, timeout_s: float = 600.0) -> str:
    """Return a command's output, without its last newline. Git gets only ``PATH`` and ``env``. Raises GitError."""
    argv = ("git", "-C", str(directory), *_SETTINGS, *args)
    variables = {"PATH": os.environ.get("PATH", os.defpath), **_ENVIRONMENT, **(env or {})}
    try:
        done = subprocess.run(argv, env=variables, input=b"", capture_output=True, timeout=timeout_s, check=False)
    except FileNotFoundError:
        raise GitError("git is not installed") from None
    except subprocess.TimeoutExpired:
        raise GitError(f"git did not finish within {timeout_s:.0f} seconds") from None
    if done.returncode:
        raise GitError(f"git failed: {done.stderr[-1000:].decode(errors='replace').strip()}")
    return os.fsdecode(done.stdout).removesuffix("\n")
