"""Finds the host paths that an admin names in the spec of a native process.

A named path widens the task's sandbox, or makes it run as root. So text that only resembles a path doesn't count:

- No part of a URL is a path. ``mysql://root:pw@db/app`` doesn't name ``/root``.
- A task with an image names no path. Its settings come from a repository, and were often written for a container.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from swarmbus.kit.model.specs import ContainerSpec, get_argv

PATHS_MAX: Final = 1000
"""Maximum number of referenced paths to check."""
TEMPORARY: Final = Path("/tmp")  # noqa: S108 - the task has a private /tmp, which contains only the host files that the task references
_NEVER: Final = frozenset(map(Path, ("/proc", "/dev", "/run", "/sys")))
_HOME: Final = r"(?:~|\$HOME|\$\{HOME\})"
_REST: Final = r"/[^\s'\"`:;,|&<>()=*?\[\]{}$\0]*"
_POSSIBLE_PATH: Final = re.compile(rf"(?:{_HOME}|(?<![\w.}}])){_REST}")
_NAMED_PATH: Final = re.compile(rf"(?:(?<![^\s'\"`=:;,|&<>(@\[])|(?<=:-))(?<![\w}})]['\"]){_HOME}?{_REST}")
"""Matches a path at the start of a word, a value, or a list item."""
_SEARCH_PATH_NAME: Final = re.compile(r"(?:[A-Z]*|LD_LIBRARY_|NODE_|GEM_)PATH")
_URL: Final = re.compile(
    r"(?<![^\s'\"`=;,|&<>(\[])(?://|[\w+.-]+:[^\s@/]{0,256}@|(?!unix:)(?:[\w+.@-]+:)+~?/)\S*|(?:://|\]:/)\S*"
)
"""Matches up to the next space, because passwords and queries contain any character. Includes ``host:/path``."""


def find_named_paths(container: ContainerSpec, excluded_dir: Path | None = None) -> tuple[Path, ...]:
    """Return the existing paths that a task's spec names, excluding paths under ``excluded_dir``."""
    paths: dict[Path, None] = {}
    for candidate in _to_paths(_find_names(container)):
        if excluded_dir is not None and excluded_dir in candidate.parents:
            continue
        # If the file doesn't exist, use its parent directory, because the file may be created later.
        existing = candidate if os.path.exists(candidate) else candidate.parent
        if existing != TEMPORARY and os.path.exists(existing) and not _is_kernel_path(existing):
            paths[existing] = None
    return tuple(paths)


def add_link_targets(paths: Iterable[Path]) -> tuple[Path, ...]:
    both = dict.fromkeys(each for path in paths for each in (path, Path(os.path.realpath(path))))
    return tuple(each for each in both if not _is_kernel_path(each))


def may_use_path(container: ContainerSpec, directory: Path) -> bool:
    """Return whether any text in a spec, even a URL, could refer to a directory. This never grants access."""
    names = (*_POSSIBLE_PATH.findall(text) for text in _list_texts(container))
    return any(path.is_relative_to(directory) for path in _to_paths(names))


def references_user_directory(container: ContainerSpec) -> bool:
    """Return whether a task names a path relative to the home directory of the agent's user.

    A task that doesn't may be given its own home directory.
    """
    return any(not name.startswith("/") for name in _find_names(container))


def search_path_directories(path: str) -> Iterator[Path]:
    """Yield the directories of a search path that exist."""
    return (
        candidate for candidate in map(Path, path.split(":")) if candidate.is_absolute() and os.path.isdir(candidate)
    )


def _is_kernel_path(path: Path) -> bool:
    return not _NEVER.isdisjoint((path, *path.parents))


def _list_texts(container: ContainerSpec) -> tuple[str, ...]:
    variables = (entry.partition("=")[::2] for entry in container.env)
    # The first item of a list such as PYTHONPATH=lib:/srv/lib isn't a host's name.
    values = (f":{value}" if _SEARCH_PATH_NAME.fullmatch(name) else value for name, value in variables)
    return (container.dir, *container.command, *container.args, *values)


def _find_names(container: ContainerSpec) -> Iterator[str]:
    if container.image:
        return
    # The program and the working directory are whole paths, even if they contain spaces.
    yield from filter(os.path.isabs, (container.dir, *get_argv(container)[:1]))
    for text in _list_texts(container):
        yield from _NAMED_PATH.findall(_URL.sub(" ", text))


def _to_paths(names: Iterable[str]) -> Iterator[Path]:
    home_dir = os.environ.get("HOME", "/")
    for name in islice(names, PATHS_MAX):
        prefix, _, rest = name.partition("/")
        yield Path(os.path.normpath(os.path.join(home_dir, rest.lstrip("/")) if prefix else name))
