"""Lets tasks without a sandbox reach their files in the state directory, which is closed to every other user.

Invariant: the state directory and ``worker/`` grant nothing to other users, so no mode below them can expose a file.
A sandbox mounts a task's files. Any other task passes the two directories as a member of a group that no login has.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from swarmbus.kit.runtime.dynamic_users import get_tasks_group_id


def grant_tasks_access(path: Path, state_dir: Path) -> None:
    """Let the tasks' group traverse, but not list, the parents of a path in ``worker/``."""
    for name in path.relative_to(state_dir).parents:
        directory = state_dir / name
        os.chown(directory, -1, get_tasks_group_id())
        directory.chmod(stat.S_IMODE(directory.stat().st_mode) | stat.S_IXGRP)
