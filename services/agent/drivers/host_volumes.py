"""Detects a volume directory that leads to another place on the host (see ``kit/model/security/host_volumes.py``)."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path


def select_redirected(directories: Iterable[Path]) -> set[Path]:
    """Return the directories that are symbolic links or mount points."""
    candidates = set(directories)
    mount_points = read_mount_points() if candidates else {}
    return {
        each
        for each in candidates
        if os.path.islink(each) or os.path.join(os.path.realpath(each.parent), each.name) in mount_points
    }


def read_mount_points() -> dict[str, str]:
    """Return the file system type of each mount point. A bind mount otherwise looks like an ordinary directory."""
    try:
        lines = Path("/proc/self/mountinfo").read_bytes().splitlines()
    except FileNotFoundError:
        return {}
    return {_unescape(line.split(b" ")[4]): _unescape(line.partition(b" - ")[2].split(b" ")[0]) for line in lines}


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), field))
