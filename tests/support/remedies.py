"""Extracts the commands that ``swarmctl why`` suggests, so that tests can run them as printed."""

from __future__ import annotations

import re
import shlex


def list_suggested_commands(output: str) -> list[list[str]]:
    """Return the arguments of each distinct swarmctl command in the output, in order."""
    return [shlex.split(each) for each in dict.fromkeys(re.findall(r"`swarmctl ([^`]+)`", output))]
