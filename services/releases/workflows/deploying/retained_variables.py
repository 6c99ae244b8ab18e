"""Keeps all of an application's variables and settings when ``stack rm`` leaves any of its data.

Invariants:

- A key that exists only in the services is stored before they are removed.
- Only a ``stack rm`` that finds no data removes the record. If the user can't list the data, it counts as present.
- A process can write its first file as it stops, so the absence of data counts only once its tasks have exited.
- A variable stays unapproved, and a key from a spec that an operator could edit becomes unapproved.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Config, Service
from swarmbus.kit.model.security.generated_secrets import collect_generated_secrets
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import ConfigSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.local_volumes import find_local_volume_mounts
from swarmbus.kit.model.workloads.app_variables import (
    VariableChanges,
    is_app_process,
    parse_record_revision,
)
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only, select_most_trusted
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.operations.variables_record import AppVariables, apply_changes, fetch_variables, update_variables
from swarmbus.releases.workflows.rollout.cleanup import remove_stack_resource

DATA_LABEL: Final = "swarmctl.data"
"""The label of a retained record. It lists the starts of the names of the volumes that the removed services had."""
_EXIT_TIMEOUT_S: Final = 90.0
_EXIT_POLL_S: Final = 0.25
_ELSEWHERE: Final = "/"
"""Stands for data whose removal the cluster can't detect, such as a host directory."""
_DATABASE_URL: Final = re.compile(r"(?:postgres|mysql|mariadb|mongodb|redis)[\w+]*://")


async def prepare_removal(context: Context, app: str, services: Sequence[Service], *, has_retained: bool) -> bool:
    """Return whether the variables may have to outlive the services. If so, store the services' generated secrets too."""
    try:
        stored = await fetch_variables(context.client, app)
    except FailedPrecondition:  # The record is invalid, so the command must be able to remove it.
        return False
    processes = [each for each in services if is_app_process(each.spec)]
    sources = [each.spec for each in await select_most_trusted(context, processes)] if processes else []
    generated = {x: value for x, value in collect_generated_secrets(sources).items() if x not in stored.values}
    if not (generated or _without_attachments(stored).values):
        return False
    may_write = any(get_app_directory(service.spec.task) for service in services)
    if not (has_retained or may_write or await _has_data(context, app, services, stored)):
        return False
    is_admin, admin_only = await context.is_admin(), await fetch_admin_only(context, sources)
    is_trusted = all(admin_only.describe(each, is_current=True) for each in sources)
    is_trusted = is_trusted or (is_admin and not await describe_operator_access(context, app))

    def add(old: AppVariables) -> AppVariables:
        values: dict[str, str | None] = {x: value for x, value in generated.items() if x not in old.values}
        return apply_changes(old, VariableChanges(values=values, unapproved=() if is_trusted else tuple(values)))

    if generated and (is_admin or not is_trusted):  # Only an admin can remove an admin-only service.
        await update_variables(context.client, app, add, is_admin=is_admin)
    return True


def _list_data(services: Sequence[Service], stored: AppVariables) -> Iterator[str]:
    """Yield the entries of ``DATA_LABEL``."""
    for task in (each.spec.task for each in services):
        local = list(find_local_volume_mounts(task))
        for mount in task.container.mounts:
            if mount in local:
                yield mount.source.partition("{{")[0] or _ELSEWHERE
            elif mount.type is not MountType.TMPFS and mount.source and not mount.read_only:
                yield _ELSEWHERE
    yield from (f"{each.name}-" for each in stored.requests)  # The volumes of a database start with its name.
    if any(map(_DATABASE_URL.match, stored.environment.values())):
        yield _ELSEWHERE


async def _find_record(context: Context, app: str) -> tuple[Config | None, list[str]]:
    """Return the newest record, and the entries of its ``DATA_LABEL``."""
    configs = await context.client.configs.list(Filters(labels={STACK_LABEL: app}), bare=True)
    records = (each for each in configs if parse_record_revision(each.spec.annotations) and not each.superseded_by)
    record = max(records, key=lambda each: parse_record_revision(each.spec.annotations), default=None)
    return record, [] if record is None else record.spec.annotations.labels.get(DATA_LABEL, "").split()


async def _has_data(context: Context, app: str, services: Sequence[Service], stored: AppVariables) -> bool:
    _, known = await _find_record(context, app)
    if _ELSEWHERE in known or any(_list_data(services, stored)):
        return True
    with suppress(PermissionDenied):
        volumes = await list_local_volumes(context.client)
        return any(each.name.startswith((f"{app}_", *known)) for each in volumes)
    return True


def _without_attachments(stored: AppVariables) -> AppVariables:
    entries = (*each.entries for each in stored.requests)
    return apply_changes(stored, VariableChanges(values=dict.fromkeys(entries)))


async def finish_removal(context: Context, app: str, services: Sequence[Service], *, has_retained: bool) -> None:
    """Retain the variables of removed services if those have left data, and otherwise remove them."""
    stored = await fetch_variables(context.client, app)
    has_data = partial(_has_data, context, app, services, stored)
    if has_retained or await has_data() or not await _wait_for_exits(context, services) or await has_data():
        await _retain_variables(context, app, services)
    elif record := (await _find_record(context, app))[0]:
        await remove_stack_resource(context, "config", record.name)


async def _wait_for_exits(context: Context, services: Sequence[Service]) -> bool:
    """Return whether the tasks with an application directory have exited. A node reports their data before that."""
    writers = Filters(service_ids=tuple(service.id for service in services if get_app_directory(service.spec.task)))
    deadline = context.clock.monotonic() + _EXIT_TIMEOUT_S
    while writers.service_ids and any(
        not task.status.state.terminal for task in await context.client.tasks.list(writers)
    ):
        if context.clock.monotonic() >= deadline:
            return False
        await asyncio.sleep(_EXIT_POLL_S)
    return True


async def _retain_variables(context: Context, app: str, services: Sequence[Service]) -> None:
    """Record the data of the removed services, and report the variables. Detach the databases, to allow ``db rm``."""
    note, is_admin = context.output.print_to_stderr, await context.is_admin()
    try:
        _, known = await _find_record(context, app)
        stored, _ = await update_variables(context.client, app, _without_attachments, is_admin=is_admin)
        (record, _), data = await _find_record(context, app), sorted({*known, *_list_data(services, stored)})
        if record is None:
            return

        def with_data(spec: ConfigSpec) -> ConfigSpec:
            labels = {**spec.annotations.labels, DATA_LABEL: " ".join(data)}
            return replace_labels(spec, labels)

        await context.client.configs.update(record.id, with_data)
    except SwarmError as error:
        note(f"warning: the variables of {app} remain: {error}")
        return
    command = f"swarmctl config rm {record.name}" if _ELSEWHERE in data else f"swarmctl stack rm {app}"
    note(f"its variables are retained with its data: after that is gone, run `{command}` to delete them")
