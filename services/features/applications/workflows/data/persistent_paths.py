"""Puts the paths of ``PERSISTENT_PATHS`` on volumes. See ``kit/model/workloads/persistent_paths.py``."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.core.build_hints import format_retry_command
from swarmbus.features.releases.interface.planning import follow_fingerprint
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.workloads import persistent_paths as model
from swarmbus.kit.model.workloads.app_variables import PERSISTENT_PATHS, VariableChanges, is_app_process
from swarmbus.kit.model.workloads.persistent_paths import get_entry_path, is_covered
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import (
    AppVariables,
    apply_changes,
    fetch_variables,
    update_variables,
    with_used_variables,
)
from swarmbus.spec.stack.file import StackFile

ENTRIES_MAX: Final = 32
_RESERVED: Final = (
    "/bin", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/proc", "/run", "/sbin", "/sys", "/var/run",
    "/tmp", "/usr/bin", "/usr/lib", "/usr/local/bin", "/usr/local/lib", "/usr/sbin", f"/{model.LINKED_VOLUME}",  # noqa: S108 - the path is rejected
)  # fmt: skip  # several items per line


def add_persistent_paths(file: StackFile, paths: Sequence[str]) -> StackFile:
    """Return the stack with more paths to keep, which are absolute or relative to the application's directory."""
    return replace(file, persistent_paths=tuple(dict.fromkeys((*file.persistent_paths, *paths))))


def parse_persistent_paths(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the normalized entries, without those inside another one. Raises InvalidArgument."""
    entries = {get_entry_path(each): each for each in map(_parse_entry, filter(None, map(str.strip, texts)))}
    if len(entries) > ENTRIES_MAX:
        raise InvalidArgument.at(PERSISTENT_PATHS, f"must have at most {ENTRIES_MAX} paths", hint="name a directory")
    return tuple(entries[path] for path in sorted(entries) if not is_covered(path, entries.keys() - {path}))


def _parse_entry(text: str) -> str:
    def reject(reason: str, hint: str) -> InvalidArgument:
        return InvalidArgument.at(PERSISTENT_PATHS, reason, ascii(text[:200])[1:-1], hint)

    written = text.removeprefix(model.FILE_PREFIX)
    if not model.PATH_PATTERN.fullmatch(written) or ".." in written.split("/") or written.startswith("//"):
        raise reject("has an invalid path", "separate paths with commas, and use no `..`, as in db.sqlite3,uploads")
    path, is_file = posixpath.normpath(written), model.is_file_entry(text)
    if path == "." or is_covered(path, _RESERVED) or any(is_covered(each, [path]) for each in _RESERVED):
        raise reject("would hide the application's code or a system directory", "name a path that has only data")
    if is_file and path.startswith("/"):
        hint = "name its directory, or use a path relative to the application; end a directory's name with /"
        raise reject("can't have the absolute path of a file", hint)
    return model.format_entry(path, is_file=is_file)


async def apply_persistent_paths(
    context: Context, file: StackFile, existing: Sequence[Service], *, may_drop: bool
) -> StackFile:
    """Return the stack with the volumes of its persistent paths.

    Raises FailedPrecondition if a deployed path would no longer be kept, unless ``may_drop`` is set.
    """
    names = {each.annotations.name for each in file.services}
    specs = (each.spec for each in existing if each.name in names)
    deployed = list(dict.fromkeys(*model.list_persistent_paths(spec) for spec in specs))
    variables = await fetch_variables(context.client, file.name)
    file, value = with_used_variables(file, variables, [PERSISTENT_PATHS]), variables.values.get(PERSISTENT_PATHS, "")
    stored = deployed if value == REDACTED_VALUE else value.split(",")
    entries = parse_persistent_paths((*stored, *file.persistent_paths))
    # ``check_dropped_settings`` covers every deployment, but a setup would already have changed the application.
    if not may_drop and (dropped := model.list_dropped_paths(deployed, entries)):
        change = f"{file.name} would no longer see its data in {', '.join(dropped)}, which {PERSISTENT_PATHS} lacks"
        error = FailedPrecondition(change)
        command = model.format_set_command(file.name, (*entries, *dropped), format_retry_command())
        error.add_note(f"to keep using that data, run `{command}`")
        if PERSISTENT_PATHS in variables.unapproved:
            error.add_note("an admin didn't set the current paths, and approves them with that command: review them")
        error.add_note("to leave it unused on its volume, run `swarmctl deploy --drop-settings`")
        raise error
    if not entries:
        return file
    services = (
        with_persistent_paths(file.name, each, entries) if is_app_process(each) else each for each in file.services
    )
    return replace(file, services=tuple(services), persistent_paths=entries)


async def store_persistent_paths(context: Context, app: str, entries: Sequence[str]) -> bool:
    """Add entries to the variable, without approving an operator's value. Return whether any was new."""
    is_admin = await context.is_admin()

    def change(old: AppVariables) -> AppVariables:
        stored = parse_persistent_paths(old.values.get(PERSISTENT_PATHS, "").split(","))
        if not (added := [each for each in entries if not is_covered(each, stored)]):
            return old
        unapproved = (PERSISTENT_PATHS,) * (not is_admin or PERSISTENT_PATHS in old.unapproved)
        value = ",".join(parse_persistent_paths((*stored, *added)))
        return apply_changes(old, VariableChanges(values={PERSISTENT_PATHS: value}, unapproved=unapproved))

    if not entries:
        return False
    before, after = await update_variables(context.client, app, change, is_admin=is_admin)
    if is_new := before.values != after.values:
        context.output.print_to_stderr(f"setting {PERSISTENT_PATHS}={after.values[PERSISTENT_PATHS]}")
    return is_new


def extend_persistent_paths(stack: str, spec: ServiceSpec, entries: Sequence[str]) -> ServiceSpec:
    """Return a deployed spec with more entries, as the next deployment would create it."""
    own, container = model.list_persistent_paths(spec), spec.task.container
    if all(is_covered(each, own) for each in entries):
        return spec
    sources = {model.build_mount(stack, get_entry_path(x) if x.startswith("/") else "").source for x in own}
    mounts = tuple(each for each in container.mounts if each.source not in sources)
    env = tuple(each for each in container.env if not each.startswith("SWARMBUS_PERSISTENT_DIRS="))
    bare = replace_task(spec, container=replace(container, mounts=mounts, env=env))
    return follow_fingerprint(spec, with_persistent_paths(stack, bare, parse_persistent_paths((*own, *entries))))


def with_persistent_paths(stack: str, spec: ServiceSpec, entries: Sequence[str]) -> ServiceSpec:
    name, container = spec.annotations.name, spec.task.container
    relative = tuple(each for each in entries if not each.startswith("/"))
    if relative and (spec.task.driver != "process" or container.read_only):
        reason = f"can have only absolute directories, because {name} is a container or is read-only"
        hint = "name the directory that has the data in the container, such as /app/data"
        raise InvalidArgument.at(PERSISTENT_PATHS, reason, relative[0], hint)
    own = [each.target for each in container.mounts]
    directories = [get_entry_path(each) for each in entries if each.startswith("/") and not is_covered(each, own)]
    # A task could replace a mount point inside its volume with a link, which the node would follow.
    if outer := [each for each in directories if any(is_covered(target, [each]) for target in own)]:
        raise InvalidArgument.at(PERSISTENT_PATHS, f"contains a mount point of {name}", outer[0], "remove one of them")
    added = [model.build_mount(stack, each) for each in (*([""] if relative else []), *directories)]
    if not added:
        return spec
    container = replace(container, mounts=(*container.mounts, *added))
    if directories and spec.task.driver == "process":
        # A node without a sandbox rejects a task that names its mount points, instead of running it without the mounts.
        container = replace(container, env=(*container.env, f"SWARMBUS_PERSISTENT_DIRS={':'.join(directories)}"))
    update = replace(spec.update, order=UpdateOrder.STOP_FIRST)
    spec = replace(spec, task=replace(spec.task, container=container), update=update)
    return model.with_links(spec, model.Links(model.find_app_directory(spec.task), relative))
