"""Plans the mounts that let a task reach chosen host paths inside directories that its user can't enter.

An empty file system covers the private directory, and the paths are mounted in it. A plan is a list of bubblewrap
options. For a task without a sandbox, ``mount_view.py`` applies them.
"""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.agent.drivers.isolation import mount_view
from swarmbus.agent.drivers.isolation.argument_paths import TEMPORARY
from swarmbus.agent.taskd.launch import PYTHON_OPTIONS, SHELL
from swarmbus.agent.taskd.records import User
from swarmbus.kit.runtime.host.ownership import list_path_components

ENTRIES_MAX: Final = 512
"""If an inaccessible directory has more entries than this, only the paths that the command references are exposed."""
PROBE_TIMEOUT_S: Final = 5.0


class TaskAccess(NamedTuple):
    """Determines which of the host's directories a task can enter."""

    user: User | None
    """None for the agent's own user."""
    is_sandboxed: bool = False
    """A sandbox has its own ``/tmp``, so the host's is inaccessible."""

    def can_enter(self, directory: Path) -> bool:
        if self.is_sandboxed and directory == TEMPORARY:
            return False
        if self.user is None or self.user.uid == 0 or not os.path.isdir(directory):
            return True
        found = directory.stat()
        if found.st_uid == self.user.uid:
            return True
        return bool(
            found.st_mode & (stat.S_IXGRP if found.st_gid in {self.user.gid, *self.user.groups} else stat.S_IXOTH)
        )

    def list_private_directories(self, path: Path) -> list[Path]:
        """Return the directories from a path upward that the task can't enter, nearest first."""
        return [each for each in (path, *path.parents) if not self.can_enter(each)]


def expose_paths_args(
    access: TaskAccess, *, named: Iterable[Path], exact: Iterable[Path], hidden: Collection[Path]
) -> Iterator[str]:
    """Yield the options that expose these host paths and nothing else.

    A path in ``named`` includes its project directory. A path in ``exact`` includes only its symbolic links.
    ``hidden`` are the node's state directories, which the caller covers. Only their parents become accessible.
    """
    exposed: dict[Path, None] = {}
    opened = {*access.list_private_directories(state.parent)[-1:] for state in hidden}
    for path in named:
        directory = path if path.is_dir() else path.parent
        private = access.list_private_directories(directory)
        if not private or path == TEMPORARY:
            continue
        opened.add(private[-1])
        if private[0] != directory:
            # The task references a path under a directory that its user can't enter. Expose the whole subdirectory that
            # contains the path, because that subdirectory is probably the project. If it contains the node's state,
            # expose only the referenced directory.
            top = private[0] / directory.relative_to(private[0]).parts[0]
            exposed[directory if any(top in state.parents for state in hidden) else top] = None
        elif directory == TEMPORARY or len(entries := sorted(directory.iterdir())) > ENTRIES_MAX:
            exposed[path] = None
        else:
            exposed |= dict.fromkeys(entries)
    if access.is_sandboxed:
        opened.add(TEMPORARY)
    for directory in sorted(opened - {TEMPORARY}):
        yield from ("--perms", "0755", "--tmpfs", str(directory))
    for path in sorted(exposed):
        if exposed.keys().isdisjoint(path.parents):
            yield from parent_directory_args(path)
            yield from ("--bind-try" if TEMPORARY in path.parents else "--ro-bind-try", str(path), str(path))
    yield from _expose_exact_paths(access, exact, set(exposed), opened, hidden)


def _expose_exact_paths(
    access: TaskAccess, paths: Iterable[Path], mounted: set[Path], opened: set[Path], hidden: Iterable[Path]
) -> Iterator[str]:
    for path in sorted({*list_resolution_steps(each) for each in paths}):
        # A mount above the path has already bypassed the private directories above that mount.
        top = next((each for each in (path, *path.parents) if each in mounted), Path("/"))
        private = [each for each in access.list_private_directories(path.parent) if each.is_relative_to(top)]
        if not private:
            continue
        if private[-1] not in opened:
            opened.add(private[-1])
            yield from ("--perms", "0755", "--tmpfs", str(private[-1]))
        yield from parent_directory_args(path)
        if path.is_symlink() and not any(path in each.parents for each in (*mounted, *hidden)):
            yield from ("--symlink", str(path.readlink()), str(path))
        else:
            yield from ("--ro-bind-try", str(path), str(path))
        mounted.add(path)


def list_resolution_steps(path: Path) -> tuple[Path, ...]:
    """Return the symbolic links that a path resolves through, and its target. No parent of a result is a link."""
    target = Path(os.path.realpath(path))
    return (target,) if target == path else (*filter(Path.is_symlink, list_path_components(path)), target)


def parent_directory_args(path: Path) -> Iterator[str]:
    """Yield the bubblewrap arguments that make a path's parent directories traversable by all users.

    By default, bubblewrap creates parent directories with permissions as restrictive as those of the mounted path.
    """
    for directory in reversed(path.parents[:-1]):
        yield from ("--perms", "0755", "--dir", str(directory))


def build_mount_view_command(options: Iterable[str]) -> tuple[str, ...]:
    return (sys.executable, *PYTHON_OPTIONS, mount_view.__file__, *options, "--")


@cache
def can_create_mount_views() -> bool:
    """Return whether this node can mount file systems, which root in a container usually can't."""
    probe = (*build_mount_view_command(("--tmpfs", "/dev")), SHELL, "-c", ":")
    try:
        return subprocess.run(probe, capture_output=True, timeout=PROBE_TIMEOUT_S, check=False).returncode == 0
    except subprocess.TimeoutExpired:
        return True  # A denial is immediate, so the host is only busy.
