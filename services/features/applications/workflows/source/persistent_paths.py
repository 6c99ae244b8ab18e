"""Gives each absolute directory in ``PERSISTENT_PATHS`` a volume."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmbus.features.applications.core.build_hints import format_retry_command
from swarmbus.features.applications.core.declared_paths import parse_paths
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.storage.app_directories import (
    PERSISTENT_PATHS,
    format_declaration,
    get_entry_path,
    is_covered,
    is_file_entry,
)
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.persistent_paths import build_mount, list_volume_paths
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import Context
from swarmbus.spec.stack.file import StackFile, with_used_variables


async def apply_persistent_paths(
    context: Context, file: StackFile, existing: Sequence[Service], *, may_drop: bool
) -> StackFile:
    """Return the stack with the volumes of its persistent paths.

    Raises FailedPrecondition if a deployed volume would no longer be used, unless ``may_drop`` is set.
    """
    names = {each.annotations.name for each in file.services}
    deployed = sorted({*list_volume_paths(each.spec) for each in existing if each.name in names})
    variables = await fetch_app(context.client, file.name)
    file = with_used_variables(file, variables.environment, [PERSISTENT_PATHS])
    value = variables.environment.get(PERSISTENT_PATHS, "")
    stored = [f"{each}/" for each in deployed] if value == REDACTED_VALUE else value.split(",")
    entries = parse_paths(PERSISTENT_PATHS, (*stored, *file.persistent_paths))
    services = (_with_paths(file, each, entries) if is_app_process(each) else each for each in file.services)
    # ``check_dropped_settings`` covers every deployment, but a setup would already have changed the application.
    if not may_drop and (dropped := [each for each in deployed if each not in _list_directories(entries)]):
        error = FailedPrecondition(
            f"{file.name} would no longer see its data in {', '.join(dropped)}, which {PERSISTENT_PATHS} lacks"
        )
        step = format_declaration(file.name, PERSISTENT_PATHS, (), (*entries, *dropped))
        error.add_note(f"to keep using that data, {step}, and then `{format_retry_command()}`")
        if PERSISTENT_PATHS in variables.unapproved:
            error.add_note("an admin didn't set the current paths, and approves them with that command: review them")
        error.add_note("to leave it unused on its volume, run `swarmctl deploy --drop-settings`")
        raise error
    return replace(file, services=tuple(services), persistent_paths=entries)


def _list_directories(entries: Iterable[str]) -> list[str]:
    """Return the paths that get a volume."""
    paths = {get_entry_path(x) for x in entries if x.startswith("/") and not is_file_entry(x) and not {*"*?"} & {*x}}
    return sorted(each for each in paths if not is_covered(each, paths - {each}))


def _with_paths(file: StackFile, spec: ServiceSpec, entries: Sequence[str]) -> ServiceSpec:
    container, is_native = spec.task.container, spec.task.driver == "process"
    own, directories = [each.target for each in container.mounts], _list_directories(entries)
    lost = (x for x in entries if get_entry_path(x).startswith("/") and not is_covered(x, (*own, *directories)))
    if is_native and (entry := next(lost, None)):
        hint = "name its directory, or use a path relative to the application; end a directory's name with /"
        raise InvalidArgument.at(PERSISTENT_PATHS, "can't have the absolute path of a file", entry, hint)
    directories = [each for each in directories if not is_covered(each, own)]
    # A task could replace a mount point inside its volume with a link, which the node would follow.
    if outer := [each for each in directories if any(is_covered(target, [each]) for target in own)]:
        reason = f"contains a mount point of {spec.annotations.name}"
        raise InvalidArgument.at(PERSISTENT_PATHS, reason, outer[0], "remove one of them")
    relative = [each for each in file.persistent_paths if not each.startswith("/")]
    env = [f"{PERSISTENT_PATHS}={','.join(relative)}"] if relative else []
    if directories and is_native:
        # A node without a sandbox rejects a task that names its mount points, instead of running it without the mounts.
        env.append(f"SWARMBUS_PERSISTENT_DIRS={':'.join(directories)}")
    mounts = (build_mount(file.name, each) for each in directories)
    spec = replace_container(spec, env=(*container.env, *env), mounts=(*container.mounts, *mounts))
    return replace(spec, update=replace(spec.update, order=UpdateOrder.STOP_FIRST)) if directories else spec
