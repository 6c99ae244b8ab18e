"""Describes the files that an application's task writes outside its volumes, and the request to move them to one."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.objects import Service, get_spec_stack
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec, TaskSpec
from swarmbus.kit.model.status.remedy import Remedy, host_script, suggest, swarmctl
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.persistent_paths import (
    PATH_PATTERN,
    find_app_directory,
    format_entry,
    format_set_command,
    is_covered,
    list_persistent_paths,
)
from swarmbus.kit.model.workloads.task_reports import sanitize_status_text

MOVE_LABEL: Final = "swarmbus.moves-files"
"""A container label with a ``FileMove`` as JSON."""
DISABLE_COPY: Final = "DISABLE_DATABASE_COPY"
PATHS_MAX: Final = 32
"""The number of a task's paths that are reported. The node keeps all of them."""
_LISTED_MAX: Final = 6


class WrittenPath(Value, frozen=True, kw_only=True):
    """A file that a task wrote, or a directory with such files and without code."""

    path: str
    """Relative to the upload for a native process, and absolute in a container."""
    is_file: bool = True
    has_database: bool = False
    content_bytes: int = 0
    """The size without the padding of small databases, which would make an empty one as large as one with rows."""
    size_bytes: int = 0
    is_scratch: bool = False
    """Whether it has only logs or temporary files. The node keeps those, but they don't count as content."""


class WrittenFiles(Value, frozen=True, kw_only=True):
    """The paths that one task wrote. Once the task has exited, its node keeps them."""

    id: str
    """The task's ID, or a new one for the files that a move replaced on a volume."""
    stack: str = ""
    service_name: str = ""
    slot: int = 0
    paths: tuple[WrittenPath, ...] = ()
    retained_at: float = 0.0
    """0 while the task runs."""
    expires_at: float = 0.0
    """0 if the node has deleted the files."""
    has_host_access: bool = False
    superseded: tuple[str, ...] = ()
    """The paths of which a move left another version on the volume."""
    problem: str = ""
    """Why the node doesn't have all of the files."""

    @property
    def content_bytes(self) -> int:
        return sum(each.content_bytes for each in self.paths)

    @property
    def database_bytes(self) -> int:
        return sum(each.content_bytes for each in self.paths if each.has_database)

    @property
    def is_restorable(self) -> bool:
        return not self.retained_at or bool(self.expires_at)

    @property
    def missing_paths(self) -> list[WrittenPath]:
        """The paths with content that no move has handled."""
        return [each for each in self.paths if each.content_bytes and each.path not in self.superseded]

    @property
    def missing_databases(self) -> list[WrittenPath]:
        return [each for each in self.missing_paths if each.has_database]


class FileMove(Value, frozen=True, kw_only=True):
    """The files that a node moves to a task's volumes before it starts the task. It does so only once."""

    id: str = ""
    sources: tuple[str, ...] = ()
    """IDs of ``WrittenFiles``, in the order of the move. The node first stops the tasks that still run."""
    preferred: tuple[str, ...] = ()
    """The sources whose files always replace those on the volume. The others don't replace a larger version."""
    paths: dict[str, str] = {}
    """For each path of the sources, its place among the task's persistent paths."""


def read_move(task: TaskSpec) -> FileMove:
    with suppress(KeyError, msgspec.MsgspecError):
        return msgspec.json.decode(task.container.labels[MOVE_LABEL], type=FileMove)
    return FileMove()


def with_move(spec: ServiceSpec, move: FileMove) -> ServiceSpec:
    labels = {**spec.task.container.labels, MOVE_LABEL: msgspec.json.encode(move).decode()}
    return replace_container(spec, labels=labels)


def find_entry(task: TaskSpec, written: WrittenPath) -> str:
    """Return the entry of ``PERSISTENT_PATHS`` that would keep a path, or an empty string if there is none.

    A volume can't replace a single file in a container.
    """
    if not PATH_PATTERN.fullmatch(written.path) or written.path != written.path.strip():
        return ""
    if written.path.startswith("/"):
        return "" if written.is_file else format_entry(written.path, is_file=False)
    relative = posixpath.relpath(f"/{written.path}", f"/{find_app_directory(task)}")
    return "" if relative.startswith("../") else format_entry(relative, is_file=written.is_file)


def is_copy_disabled(task: TaskSpec) -> bool:
    return f"{DISABLE_COPY}=1" in task.container.env


def mark_superseded(files: WrittenFiles, service: Service) -> WrittenFiles:
    """Mark the retained databases that their service now has on a volume, which may be on another node."""
    task, entries = service.spec.task, list_persistent_paths(service.spec)
    if not entries or files.retained_at <= service.meta.created_at or files.id in read_move(task).sources:
        return files
    paths = (x.path for x in files.missing_databases if (entry := find_entry(task, x)) and is_covered(entry, entries))
    return replace(files, superseded=(*files.superseded, *paths))


def get_restored_directory(path: str) -> str:
    """Return the persistent path for a file whose own path can't be on a volume."""
    return "/restored-files" if path.startswith("/") else "restored-files"


def format_paths(paths: Iterable[WrittenPath]) -> str:
    ordered = sorted(paths, key=lambda each: (not each.has_database, each.path))
    names = list(dict.fromkeys(sanitize_status_text(each.path) + ("" if each.is_file else "/") for each in ordered))
    return format_names(names, _LISTED_MAX)


def suggest_volume(spec: ServiceSpec, paths: Iterable[WrittenPath]) -> Remedy:
    """Return the advice that keeps a service's files. It ends with a command."""
    entries, advice = [find_entry(spec.task, each) for each in paths], ""
    if not all(entries):
        entries = [get_restored_directory("" if spec.task.driver == "process" else "/"), *filter(None, entries)]
        advice = f"configure the application to store its files in the directory {entries[0]}, and then "
    stack = get_spec_stack(spec)
    return suggest(f"{advice}run ", host_script(format_set_command(stack, (*list_persistent_paths(spec), *entries))))


def describe_retained(retained: Sequence[WrittenFiles]) -> str:
    paths = format_paths(*each.missing_paths for each in retained)
    end = min((each.expires_at for each in retained if each.expires_at), default=0.0)
    duration = f"until {format_timestamp(end)}" if end else "for a week"
    return f"new tasks of {retained[0].stack} start without the earlier {paths}; the node keeps those files {duration}"


def describe_losses(found: Iterable[WrittenFiles]) -> list[str]:
    by_problem: dict[tuple[str, str], list[WrittenPath]] = {}
    for each in (each for each in found if each.problem and (each.is_restorable or each.content_bytes)):
        by_problem.setdefault((each.service_name, each.problem), []).extend(each.paths)
    return [
        f"the node didn't keep all of {format_paths(paths) or 'the files'} of {name}: {sanitize_status_text(problem)}"
        for (name, problem), paths in by_problem.items()
    ]


def suggest_restore(retained: Sequence[WrittenFiles]) -> Remedy:
    """Return the command. With an ID, even an empty file would replace the one in use."""
    return swarmctl("app files restore", "-a", retained[0].stack)
