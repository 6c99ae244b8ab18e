"""Finds the host paths that a native process's command references, so that they stay visible inside its sandbox.

The process driver uses this module. Its only I/O is checking which paths exist.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from swarmbus.kit.model.specs import ContainerSpec

PATHS_MAX: Final = 1000
"""Maximum number of referenced paths to check."""
TEMPORARY: Final = Path("/tmp")  # noqa: S108 - the task has a private /tmp, which contains only the host files that the task references
_NEVER: Final = frozenset(map(Path, ("/proc", "/dev", "/run", "/sys")))
_PATH_PATTERN: Final = re.compile(r"(?:~|\$HOME|\$\{HOME\}|(?<![\w.}]))/[^\s'\"`:;,|&<>()=*?\[\]{}$\0]*")
_STATIC_SERVER: Final = re.compile(r"\bswarmctl static\b")
_INSTALLATION: Final = (Path(sys.executable), Path(sys.prefix), Path(sys.base_prefix), Path(__file__))
"""The paths that ``swarmctl`` needs. They are private if swarmbus is installed in a home directory."""
_USER_DIRECTORY_REFERENCE: Final = re.compile(r"(?:~|\$HOME|\$\{HOME\})/")


def existing_referenced_paths(
    container: ContainerSpec, path: str, excluded_dir: Path | None = None
) -> tuple[Path, ...]:
    """Return the existing paths that a task references, its executable first, excluding paths under ``excluded_dir``."""
    args = (*container.command, *container.args)
    program = shutil.which(args[0], path=path)
    own = _INSTALLATION if args[0] == "swarmctl" or _STATIC_SERVER.search(" ".join(args)) else ()
    paths: dict[Path, None] = {}
    for candidate in (*((Path(program),) if program else ()), *find_referenced_host_paths(container), *own):
        if excluded_dir is not None and excluded_dir in candidate.parents:
            continue
        # If the file doesn't exist, use its parent directory, because the file may be created later.
        existing = candidate if os.path.exists(candidate) else candidate.parent
        if existing != TEMPORARY and os.path.exists(existing):
            paths |= dict.fromkeys((existing, Path(os.path.realpath(existing))))
    return tuple(candidate for candidate in paths if _NEVER.isdisjoint((candidate, *candidate.parents)))


def find_referenced_host_paths(container: ContainerSpec) -> Iterator[Path]:
    """Yield the paths in a task's directory, command, arguments, and environment, whether or not they exist."""
    home_dir = os.environ.get("HOME", "/")
    texts = (container.dir, *container.command, *container.args, *(entry.partition("=")[2] for entry in container.env))
    found = (name for text in texts for name in _PATH_PATTERN.findall(text))
    for _, name in zip(range(PATHS_MAX), found, strict=False):
        yield Path(os.path.normpath(re.sub(r"^(~|\$HOME|\$\{HOME\})", lambda _: home_dir, name)))


def references_user_directory(container: ContainerSpec) -> bool:
    """Return whether a task's command or environment references the home directory of the agent's user.

    A task that doesn't reference it may be given its own home directory.
    """
    return any(_USER_DIRECTORY_REFERENCE.search(text) for text in (*container.command, *container.args, *container.env))


def search_path_directories(path: str) -> Iterator[Path]:
    """Yield the directories of a search path that exist."""
    return (
        candidate for candidate in map(Path, path.split(":")) if candidate.is_absolute() and os.path.isdir(candidate)
    )
