"""Runs Git without the user's configuration, so that no hook, filter, or prompt runs."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.host.process_groups import kill_process_group

_ENVIRONMENT: Final = {
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_NO_REPLACE_OBJECTS": "1",
    "GIT_TERMINAL_PROMPT": "0",
}
_SETTINGS: Final = ("-c", f"core.hooksPath={os.devnull}", "-c", "core.fsmonitor=", "-c", "safe.directory=*")


class GitError(FailedPrecondition):
    """Git failed, timed out, or isn't installed."""


def run_git(directory: Path, *args: str, env: Mapping[str, str] | None = None, timeout_s: float = 600.0) -> str:
    """Return a command's output, without its last newline. Git gets only ``PATH`` and ``env``. Raises GitError."""
    argv = ("git", "-C", str(directory), *_SETTINGS, *args)
    variables = {"PATH": os.environ.get("PATH", os.defpath), **_ENVIRONMENT, **(env or {})}
    try:
        git = Popen(argv, env=variables, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, start_new_session=True)
    except FileNotFoundError:
        raise GitError("git is not installed") from None
    with git:
        try:
            output, errors = git.communicate(timeout=timeout_s)
        except TimeoutExpired:
            kill_process_group(git.pid)
            raise GitError(f"git did not finish within {timeout_s:.0f} seconds") from None
    if git.returncode:
        raise GitError(f"git failed: {errors[-1000:].decode(errors='replace').strip()}")
    return os.fsdecode(output).removesuffix("\n")
