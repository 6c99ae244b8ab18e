"""Detects options that only newer versions of the host's programs have."""

from __future__ import annotations

import subprocess
from functools import cache
from typing import Final

HELP_TIMEOUT_S: Final = 5.0


@cache
def supports_option(program: str, option: str) -> bool:
    """Return whether a program's help lists an option. Version numbers don't show this, because vendors backport.

    If the help can't be read, the option counts as supported, so that the real command reports the error.
    """
    try:
        done = subprocess.run((program, "--help"), capture_output=True, timeout=HELP_TIMEOUT_S, check=True)
    except OSError, subprocess.SubprocessError:
        return True
    return option.encode() in done.stdout.split()
