"""Runs Git in a user's source directory, with the user's configuration.

A directory can come with its own ``.git/config``, which can name programs. These settings keep a query from running a
file system monitor, a hook, or the transport of a partial clone. Only ``git status`` can still run a filter, so a dry
run must not call it.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Final

_SETTINGS: Final = ("--no-optional-locks", "-c", "core.fsmonitor=", "-c", f"core.hooksPath={os.devnull}")
_ENVIRONMENT: Final = {"GIT_NO_LAZY_FETCH": "1", "GIT_ALLOW_PROTOCOL": "none"}


def query_git(directory: Path, *args: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run a command that only reads a repository. Raises FileNotFoundError if Git isn't installed."""
    argv = ("git", "-C", str(directory), *_SETTINGS, *args)
    return subprocess.run(argv, input=stdin, env=os.environ | _ENVIRONMENT, capture_output=True, check=False)
