"""Decides which files of an application's directory are data, and how a checkout changes to another version.

A *checkout* has a subdirectory for each root: ``app`` for the working directory, and one for each ``VOLUME`` of an
image. Paths are relative to the checkout. Users see a *name* instead, which is relative in ``app``, and else absolute.
"""

from __future__ import annotations

import glob
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from typing import Final, NamedTuple

from msgspec import Struct

from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.model.storage.app_directories import get_entry_path
from swarmbus.kit.model.syntax.wildcards import matches_wildcards

APP_ROOT: Final = "app"
DIRECTORY: Final = "/"
"""The content of a directory. That of a missing path is empty."""
DIRECTORY_WITH_DATA: Final = "/data"
CACHES: Final = (
    "**/__pycache__/", "**/node_modules/", "**/.cache/", "**/.npm/", "**/.next/", "**/.nuxt/", ".gunicorn/", "cache/",
    "tmp/cache/", "celerybeat-schedule*", ".*_history",
)  # fmt: skip
LOGS: Final = ("*.log", "*.log.*", "log/*.log*", "logs/*.log*", "nohup.out")
PID_FILES: Final = ("*.pid", "tmp/*.pid", "tmp/pids/*")
DISPOSABLE: Final = (*CACHES, *LOGS, *PID_FILES, "*.tmp", "tmp/*.tmp", "/tmp/")  # noqa: S108 - a pattern for containers
"""The manual has the same list. It lacks all of ``tmp/``, because frameworks keep databases and uploads there."""
_EXACT: Final = 1 << 16
_BUILT_IN: Final = re.compile(
    "|".join(
        glob.translate(x, recursive=True, include_hidden=True)
        for each in DISPOSABLE
        for x in (each, f"{each.rstrip('/')}/**")
    )
)


class Entry(NamedTuple):
    content: str
    """``SIZE:DIGEST`` for a file, ``@TARGET`` for a link, or ``DIRECTORY``."""
    mode: int
    uid: int
    gid: int


class Index(Struct, frozen=True):
    """The shipped files of a checkout."""

    version: str = ""
    files: dict[str, Entry] = {}
    previous_version: str = ""
    previous: dict[str, list[str]] = {}
    """The earlier contents of the paths that the last change affected. They never count as the application's."""
    inode: int = 0
    """The checkout's inode, once the change is complete. An interrupted change or a backup can mix two versions."""


class PathRules:
    """Matches paths against the built-in and the declared patterns. Of two declared ones, the deeper match decides."""

    def __init__(
        self,
        disposable: Iterable[str] = (),
        persistent: Iterable[str] = (),
        replaceable: Iterable[str] = (),
        *,
        roots: Mapping[str, str] = frozendict(),
        member: str = "",
        mount_points: Iterable[str] = (),
    ) -> None:
        """``roots`` has a container's path of each root. A pattern also applies below a workspace's ``member``."""
        self._roots = roots
        self._member = member
        self._mount_points = frozenset(map(self.to_name, mount_points))
        self._disposable = [self.to_name(get_entry_path(each)) for each in disposable]
        self._persistent = [self.to_name(get_entry_path(each)) for each in persistent]
        self._replaceable = [self.to_name(get_entry_path(each)) for each in replaceable]

    def to_name(self, path: str) -> str:
        """Return the name of a container's absolute path."""
        return path.removeprefix(f"{self._roots[APP_ROOT]}/") if APP_ROOT in self._roots else path

    def get_name(self, path: str) -> str:
        root, _, rest = path.partition("/")
        return rest if root == APP_ROOT else posixpath.join(self._roots.get(root, root), rest)

    def is_disposable(self, name: str, *, is_directory: bool = False, is_empty: bool = False) -> bool:
        """Return whether a file, or all of a directory, isn't data. Docker creates an empty file for a mount point."""
        name = f"{name.rstrip('/')}/" if is_directory else name
        names = self._list_names(name)
        if is_directory and any(_may_match_inside(pattern, each) for pattern in self._persistent for each in names):
            return False
        if depth := _match(self._persistent, names):
            return _match(self._disposable, names) > depth
        is_mount_point = is_empty and name in self._mount_points
        return is_mount_point or bool(_match(self._disposable, names)) or any(map(_BUILT_IN.match, names))

    def _list_names(self, name: str) -> tuple[str, ...]:
        short = name.removeprefix(f"{self._member}/") if self._member else name
        return (name, short) if short and short != name else (name,)

    def is_data(self, path: str) -> bool:
        """Like ``is_disposable``, for a task's own path, which ends with a slash for a directory."""
        return not self.is_disposable(self.to_name(path), is_directory=path.endswith("/"))

    def is_kept(self, name: str) -> bool:
        """Return whether the application's version of a file wins. The name of its directory doesn't decide that."""
        return _match(self._persistent, self._list_names(name)) == _EXACT

    def is_replaceable(self, name: str) -> bool:
        return bool(_match(self._replaceable, self._list_names(name)))


def list_mount_points(container: ContainerSpec) -> list[str]:
    targets = (*(each.target for each in container.secrets), *(each.target for each in container.configs))
    files = (each.name for each in targets if each is not None)
    return [*(each.target for each in container.mounts), *(posixpath.join("/", each) for each in files)]


def _match(patterns: Iterable[str], names: Iterable[str]) -> int:
    """Return 0 unless a pattern matches a name or a directory above it. A deeper match has a greater result."""
    best = 0
    for pattern, name in product(patterns, names):
        wanted, parts = pattern.removeprefix("**/").split("/"), name.rstrip("/").split("/")
        last = len(parts) - len(wanted)
        for start in range((last if pattern.startswith("**/") else min(last, 0)) + 1):
            if all(map(matches_wildcards, wanted, parts[start:], strict=False)):
                best = max(best, _EXACT - (last - start))
    return best


def _may_match_inside(pattern: str, directory: str) -> bool:
    wanted, parts = pattern.split("/"), directory.rstrip("/").split("/")
    return wanted[0] == "**" or (len(wanted) > len(parts) and all(map(matches_wildcards, wanted, parts, strict=False)))


class CheckoutPlan(NamedTuple):
    removals: list[str]
    """Children come first. A directory is removed only if it is empty."""
    writes: list[str]
    """Parents come first."""
    replaced: list[str]
    """The disposable directories that are replaced as a whole, so that they keep nothing from the previous build."""
    conflicts: list[str]
    kept: list[str]
    displaced: list[str]
    """The paths among ``writes`` whose current content must be saved first."""


def iter_parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, from the top."""
    return (path[:end] for end, letter in enumerate(path) if letter == "/")


def list_known_contents(index: Index, path: str) -> list[str]:
    return [*([index.files[path].content] if path in index.files else ()), *index.previous.get(path, ())]


def list_affected_paths(old: Index, new: Index, *, is_settled: bool) -> list[str]:
    """Return the only paths that a change of version needs to read, so that its time doesn't depend on the data."""
    paths = {path for path, _ in old.files.items() ^ new.files.items()}
    if not is_settled:
        paths.update(old.previous)
    return sorted(paths.union(*map(iter_parents, paths)))


def plan_checkout(old: Index, new: Index, found: Mapping[str, str], rules: PathRules) -> CheckoutPlan:
    """Plan the change to another version. ``found`` has the current content of each affected path.

    As in Git, a file that the application has deleted is no conflict. A changed one that is no longer shipped stays.
    """
    plan, skipped = CheckoutPlan([], [], [], [], [], []), set[str]()
    for path, content in sorted(found.items()):
        if not skipped.isdisjoint(iter_parents(path)):
            continue
        name, entry = rules.get_name(path), new.files.get(path)
        is_directory = (content or (entry.content if entry else "")).startswith(DIRECTORY)
        is_disposable = "/" in path and rules.is_disposable(name, is_directory=is_directory)
        is_unchanged = not content or content in list_known_contents(old, path)
        if is_directory and is_disposable:
            plan.replaced.append(path)
            skipped.add(path)
        elif entry is None:
            if is_unchanged or is_disposable:
                plan.removals.insert(0, path)
        elif is_unchanged or is_disposable or content in {entry.content, DIRECTORY}:
            plan.writes.append(path)
        elif rules.is_replaceable(name) and not rules.is_kept(name):
            plan.displaced.append(path)
            plan.writes.append(path)
        else:
            (plan.kept if rules.is_kept(name) else plan.conflicts).append(name)
            skipped.add(path)
    return plan
