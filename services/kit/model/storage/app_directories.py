"""Application directories: the working directory that an application's processes share, like a Git work tree.

A container label names the directory. Once a task has written data to it, its node reports it as a local volume with
that name, which is then pinned, backed up, and moved like any other. See docs/internals/design/0048.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from typing import Final

from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import TaskSpec, get_argv
from swarmbus.kit.model.text import format_names, parse_assignments
from swarmbus.kit.model.value import Value

DIRECTORY_LABEL: Final = "swarmbus.app-directory"
NAME_SUFFIX: Final = "persistent-files"
PERSISTENT_PATHS: Final = "PERSISTENT_PATHS"
"""The variable with the paths that are data in any case. An absolute one gets its own volume."""
DISPOSABLE_PATHS: Final = "DISPOSABLE_PATHS"
"""The variable with the paths that aren't data, in addition to the built-in ones."""
REPLACEABLE_PATHS: Final = "REPLACEABLE_PATHS"
"""The variable with the files whose shipped version wins a conflict. The application's goes to ``KEPT_DIRECTORY``."""
PATH_VARIABLES: Final = (PERSISTENT_PATHS, DISPOSABLE_PATHS, REPLACEABLE_PATHS)
KEPT_DIRECTORY: Final = ".swarmbus-kept"
"""Holds the files that a task wrote outside the directory, if the directory has other versions of them."""
CHECK_COMMAND: Final = ("swarmbus-check-app-directory",)
"""A command for an exec session that the agent handles itself. It takes a ``ReleaseCheck``, and prints its result."""
PATHS_MAX: Final = 32
PATH_PATTERN: Final = re.compile(r"[\w.@+/ \[\]()=*?-]{1,200}")
"""Excludes the characters of templates, lists, and terminal controls."""


class AppRole(StrEnum):
    """How a task takes part in the changes of its directory's version."""

    SERVICE = "service"
    JOB = "job"
    TRANSIENT = "transient"
    """A scheduled job or a one-off task."""


class AppDirectoryReport(Value):
    """A node's report of a directory with data."""

    name: str
    misplaced_tasks: tuple[TaskId, ...] = ()
    """The tasks that the leader must replace, because they have another copy or hold up another version."""
    unsaved_paths: tuple[str, ...] = ()
    """Some of the files that containers have written outside the directory and their volumes."""
    kept_path: str = ""
    """The node's path of ``KEPT_DIRECTORY``, if that exists."""


class RetainedFiles(Value):
    """The files of a finished task that wait on its node for the service's next task."""

    service_name: str
    path: str


class ReleaseCheck(Value):
    """The parts of a task's next spec that decide what happens to its files."""

    image: str
    env: tuple[str, ...]
    mount_targets: tuple[str, ...]


class ReleaseCheckResult(Value):
    conflicts: tuple[str, ...] = ()
    """The paths that both the application and the release have changed."""
    kept: tuple[str, ...] = ()
    """The conflicts that ``PERSISTENT_PATHS`` decides in the application's favor."""
    displaced: tuple[str, ...] = ()
    """The conflicts that ``REPLACEABLE_PATHS`` decides in the release's favor."""
    unsaved: tuple[str, ...] = ()
    """The files that only the container has."""


def is_directory_name(name: str) -> bool:
    return name.endswith(NAME_SUFFIX) and re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}", name) is not None


def get_app_directory(task: TaskSpec) -> str:
    return task.container.labels.get(DIRECTORY_LABEL, "")


def list_declared_paths(env: Iterable[str], variable: str) -> list[str]:
    entries = map(str.strip, parse_assignments(env).get(variable, "").split(","))
    return [each for each in entries if PATH_PATTERN.fullmatch(each.removeprefix("file:"))][:PATHS_MAX]


def get_entry_path(entry: str) -> str:
    """Return the path in an entry of a variable. ``file:`` marks a file without an extension."""
    return entry.removeprefix("file:").removeprefix("./").rstrip("/")


def is_file_entry(entry: str) -> bool:
    return entry.startswith("file:") or bool(posixpath.splitext(entry)[1])


def is_covered(path: str, directories: Iterable[str]) -> bool:
    """Return whether a path is one of these, or is inside one."""
    return any(f"{get_entry_path(path)}/".startswith(f"{get_entry_path(each)}/") for each in directories)


def check_directory_label(problems: Problems, task: TaskSpec) -> None:
    if (name := get_app_directory(task)) and not is_directory_name(name):
        path = f"task.container.labels[{DIRECTORY_LABEL}]"
        problems.add(path, f"must be a volume name that ends with {NAME_SUFFIX}", name, "use shorter names")


def declares_data(task: TaskSpec) -> bool:
    """Return whether a directory is a pinned volume even before its first write."""
    return any(not each.startswith("/") for each in list_declared_paths(task.container.env, PERSISTENT_PATHS))


def find_member_directory(task: TaskSpec) -> str:
    """Return the directory of a workspace's member, to which its Procfile lines first change, or an empty string."""
    script = get_argv(task.container)[-1:]
    found = re.match(r"cd (?:([\w@+=./-]+)|'([^'\n]+)')\n", "".join(script))
    return found[1] or found[2] if found else ""


def format_paths(paths: Iterable[str]) -> str:
    return format_names([ascii(each)[1:-1] if not each.isprintable() else each for each in paths], 6)


def format_declaration(app: str, variable: str, env: Iterable[str], paths: Iterable[str]) -> str:
    """Return the step that adds paths to a variable. ``app`` is empty for a stack that isn't an application."""
    patterns = (re.sub(r"(?!(?<=^file):)[^\w.@+/ \[\]()=*-]", "?", each) for each in paths)
    value = ",".join(dict.fromkeys((*list_declared_paths(env, variable), *patterns)))
    assignment = shlex.quote(f"{variable}={value}")
    return f"run `swarmctl env set {app} {assignment}`" if app else f"add {assignment} to the service's environment"


def describe_conflicts(app: str, env: Sequence[str], paths: Sequence[str]) -> Iterator[str]:
    """Yield the error for files that both sides have changed, and then one hint for each choice."""
    files = [each if is_file_entry(each) else f"file:{each}" for each in paths]
    yield f"both the application and this release changed {format_paths(paths)}"
    yield f"to keep the application's version, {format_declaration(app, PERSISTENT_PATHS, env, files)}, and deploy again"
    yield f"to replace it with the release's and save a copy, {format_declaration(app, REPLACEABLE_PATHS, env, paths)}, and deploy again"


def describe_unsaved(app: str, env: Sequence[str], paths: Sequence[str]) -> Iterator[str]:
    """Like ``describe_conflicts``, for the files that only a container has."""
    parents = {posixpath.dirname(each) for each in paths} - {"/"}
    directories = sorted(f"{each}/" if is_file_entry(each) else each for each in parents)
    yield f"a container wrote {format_paths(paths)} outside its working directory and volumes, where a new image lacks it"
    if directories and app:
        yield f"to keep it, {format_declaration(app, PERSISTENT_PATHS, env, directories)}, and deploy"
    else:
        yield "to keep it, make the application write to its working directory or a volume, and copy the file there"
    yield f"if it isn't data, {format_declaration(app, DISPOSABLE_PATHS, env, paths)}"
