"""Defines how a service keeps the paths of the application variable ``PERSISTENT_PATHS`` on volumes.

An absolute path is the mount point of its own volume. The relative paths of a native process share one volume. A script
in front of the task's command replaces each of them with a symbolic link into that volume. SQLite resolves such a link,
even a dangling one, and keeps its journal next to the target.

Invariants:

- The script runs as the task's user, in the task's sandbox. No privileged process creates or follows the links.
- An uploaded file is copied to the volume only if the volume lacks that path. A copy appears complete or not at all.
- The script is part of the spec, so it works on nodes of every release.
"""

from __future__ import annotations

import posixpath
import re
import shlex
import zlib
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import Mount, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL
from swarmbus.kit.model.workloads.app_variables import PERSISTENT_PATHS

FILE_PREFIX: Final = "file:"
"""Marks a file whose name has no extension. A link to a file must dangle until the application creates that file."""
LINKED_VOLUME: Final = "persistent-files"
LINKED_VOLUME_VARIABLE: Final = "SWARMBUS_VOLUME_PERSISTENT_FILES"
PATH_PATTERN: Final = re.compile(r"[\w.@+/ \[\]()=-]{1,200}")
"""Excludes the characters of templates, lists, and terminal controls."""
_SCRIPT_NAME: Final = "swarmbus-persistent-paths"
_SCRIPT: Final = (
    f'(set -e; v=${{{LINKED_VOLUME_VARIABLE}:?}}; cd "${{SWARMBUS_APP_DIR:?}}"; cd "./$1"; shift; '
    'for e; do [ "$e" != -- ] || break; p=${e#?:}; t=$v/$p; mkdir -p "$(dirname "$t")" "$(dirname "./$p")"; '
    'if [ ! -e "$t" ] && [ -e "./$p" ]; then s=$(mktemp -d "$v/.seed.XXXXXX"); cp -RH "./$p" "$s/c"; '
    'if [ -d "$s/c" ]; then mv -T "$s/c" "$t"; else ln "$s/c" "$t"; fi || [ -e "$t" ]; rm -rf "$s"; fi; '
    'case $e in d:*) [ -e "$t" ] || mkdir -p "$t";; esac; rm -rf "./$p"; ln -s "$t" "./$p"; done); '
    '[ $? = 0 ] || exit; while [ "$1" != -- ]; do shift; done; shift; exec "$@"'
)
"""Its arguments are the application's directory in the upload, ``f:FILE`` and ``d:DIRECTORY`` entries, ``--``, and a
command. ``set -e`` would have no effect if the subshell were part of an ``||`` list."""
_HEAD: Final = ("sh", "-c", _SCRIPT, _SCRIPT_NAME)


class Links(NamedTuple):
    """The relative paths that a native process keeps on its volume."""

    directory: str = "."
    """The application's directory in the upload. It differs for a member of a workspace."""
    entries: tuple[str, ...] = ()
    """Entries of ``PERSISTENT_PATHS``."""


def get_entry_path(entry: str) -> str:
    return entry.removeprefix(FILE_PREFIX).rstrip("/")


def is_file_entry(entry: str) -> bool:
    return entry.startswith(FILE_PREFIX) or bool(posixpath.splitext(entry)[1])


def format_entry(path: str, *, is_file: bool) -> str:
    """Return the shortest entry for a file or a directory."""
    if is_file_entry(path) == is_file:
        return path
    return FILE_PREFIX + path if is_file else f"{path}/"


def is_covered(entry: str, entries: Iterable[str]) -> bool:
    """Return whether a path is one of these entries, or is inside one."""
    return any(f"{get_entry_path(entry)}/".startswith(f"{get_entry_path(each)}/") for each in entries)


def split_links(command: Sequence[str]) -> tuple[Links, tuple[str, ...]]:
    """Return the links that a command creates, and the command without them."""
    if tuple(command[3:4]) != (_SCRIPT_NAME,) or "--" not in command[5:]:
        return Links(), tuple(command)
    end = command.index("--", 5)
    entries = (format_entry(each[2:], is_file=each.startswith("f:")) for each in command[5:end])
    return Links(command[4], tuple(entries)), tuple(command[end + 1 :])


def prefix_links(links: Links, command: Sequence[str]) -> tuple[str, ...]:
    """Return a command that first creates these links, instead of any earlier ones."""
    command = split_links(command)[1]
    entries = [f"{'f' if is_file_entry(each) else 'd'}:{get_entry_path(each)}" for each in links.entries]
    return (*_HEAD, links.directory, *entries, "--", *command) if entries else command


def get_links(task: TaskSpec) -> Links:
    return split_links(task.container.command)[0]


def with_links(spec: ServiceSpec, links: Links) -> ServiceSpec:
    container = replace(spec.task.container, command=prefix_links(links, spec.task.container.command))
    return replace_task(spec, container=container)


def find_app_directory(task: TaskSpec) -> str:
    """Return the application's directory in the upload. The Procfile lines of a workspace member first change to it."""
    script = (*task.container.command, *task.container.args)[-1:]
    found = re.match(r"cd (?:([\w@+=./-]+)|'([^'\n]+)')\n", "".join(script))
    return found[1] or found[2] if found else "."


def build_mount(stack: str, directory: str = "") -> Mount:
    """Return the mount for an absolute directory, or by default for the relative paths."""
    name = LINKED_VOLUME
    if directory:
        words = "-".join(re.findall("[A-Za-z0-9]+", directory))[-24:].strip("-")
        name = f"persistent-{words}-{zlib.crc32(directory.encode()):08x}"
    target = directory or f"/{LINKED_VOLUME}"
    return Mount(type=MountType.VOLUME, source=f"{stack}_{name}", target=target, labels={PIN_LABEL: "yes"})


def list_persistent_paths(spec: ServiceSpec) -> tuple[str, ...]:
    """Return the entries that a service keeps."""
    stack, mounts = get_spec_stack(spec), spec.task.container.mounts
    absolute = (each.target for each in mounts if each.source == build_mount(stack, each.target).source)
    return (*get_links(spec.task).entries, *(format_entry(each, is_file=False) for each in absolute))


def list_dropped_paths(old: Iterable[str], new: Sequence[str]) -> list[str]:
    """Return the entries whose data the new entries don't keep in use."""
    # An absolute directory has its own volume, so its parent doesn't have its data.
    relative = [each for each in new if not each.startswith("/")]
    return [each for each in old if each not in new and not is_covered(each, relative)]


def format_set_command(stack: str, entries: Iterable[str], deploy_command: str = "swarmctl deploy") -> str:
    assignment = f"{PERSISTENT_PATHS}={','.join(dict.fromkeys(entries))}"
    return f"swarmctl env set {stack} {shlex.quote(assignment)} && {deploy_command}"
