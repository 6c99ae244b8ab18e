"""Keeps all of an application's variables and settings when ``stack rm`` leaves any of its data.

Invariants:

- A key that exists only in the services is stored before they are removed.
- Attachments stay too. Without them, the next deployment could start with an empty database, and report success.
- Only a ``stack rm`` that finds no data removes the record. If the user can't list the data, it counts as present.
- A process can write its first file as it stops, so the absence of data counts only once its tasks have exited.
- A variable stays unapproved, and a key from a spec that an operator could edit becomes unapproved.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from swarmbus.kit.errors import PermissionDenied, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.generated_secrets import collect_generated_secrets
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.local_volumes import find_local_volume_mounts
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only, select_most_trusted
from swarmbus.operations.apps import fetch_app, update_app
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes

_EXIT_TIMEOUT_S: Final = 90.0
_EXIT_POLL_S: Final = 0.25
_ELSEWHERE: Final = "/"
"""Stands for data whose removal the cluster can't detect, such as a host directory."""
_DATABASE_URL: Final = re.compile(r"(?:postgres|mysql|mariadb|mongodb|redis)[\w+]*://")


async def prepare_removal(
    context: Context, app: str, stored: App, services: Sequence[Service], *, has_retained: bool
) -> bool:
    """Return whether the variables may have to outlive the services. If so, store the services' generated secrets too."""
    processes = [each for each in services if is_app_process(each.spec)]
    sources = [each.spec for each in await select_most_trusted(context, processes)] if processes else []
    already_set = stored.environment
    generated = {x: value for x, value in collect_generated_secrets(sources).items() if x not in already_set}
    if not (generated or stored.entries):
        return False
    may_write = any(get_app_directory(service.spec.task) for service in services)
    if not (has_retained or may_write or await has_data(context, app, services, stored)):
        return False
    is_admin, admin_only = await context.is_admin(), await fetch_admin_only(context, sources)
    is_trusted = all(admin_only.describe(each, is_current=True) for each in sources)
    is_trusted = is_trusted or (is_admin and not await describe_operator_access(context, app))

    def add(old: App) -> AppChange:
        missing = {name: value for name, value in generated.items() if name not in old.environment}
        return AppChange.of_variables(missing).made_by(is_admin=is_trusted)

    if generated and (is_admin or not is_trusted):  # Only an admin can remove an admin-only service.
        await update_app(context.client, app, add)
    return True


def _list_data(services: Sequence[Service], stored: App) -> Iterator[str]:
    """Yield the entries of ``App.retained_data``."""
    for task in (each.spec.task for each in services):
        local = list(find_local_volume_mounts(task))
        for mount in task.container.mounts:
            if mount in local:
                yield mount.source.partition("{{")[0] or _ELSEWHERE
            elif mount.type is not MountType.TMPFS and mount.source and not mount.read_only:
                yield _ELSEWHERE
    if services:  # Later, only its volumes show that a database still exists. They start with its name.
        yield from (f"{each.name}-" for each in stored.attachments)
    if any(map(_DATABASE_URL.match, stored.environment.values())):
        yield _ELSEWHERE


async def has_data(context: Context, app: str, services: Sequence[Service], stored: App) -> bool:
    known = stored.retained_data
    if (_ELSEWHERE in known and stored.variables) or any(_list_data(services, stored)):
        return True
    with suppress(PermissionDenied):
        volumes = await list_local_volumes(context.client)
        return any(each.name.startswith((f"{app}_", *known)) for each in volumes)
    return True


async def finish_removal(
    context: Context, app: str, services: Sequence[Service], *, has_retained: bool, may_have_data: bool
) -> None:
    """Retain the variables of removed services if those have left data, and otherwise remove them.

    ``may_have_data`` is the result of ``prepare_removal``. The record is read again, because a release can change it.
    """
    stored = await fetch_app(context.client, app)
    check_data = partial(has_data, context, app, services, stored)
    if may_have_data and (
        has_retained or await check_data() or not await wait_for_exits(context, services) or await check_data()
    ):
        await _retain_variables(context, app, services)
    elif stored.entries:
        context.output.print_to_stderr(f"removing the variables and settings of {app}")
        await update_app(context.client, app, lambda old: AppChange(remove=tuple(old.entries.values())))


async def wait_for_exits(context: Context, services: Sequence[Service]) -> bool:
    """Return whether the tasks with an application directory have exited. A node reports their data before that."""
    writers = Filters(service_ids=tuple(service.id for service in services if get_app_directory(service.spec.task)))
    async for _ in Poll(context.clock, _EXIT_TIMEOUT_S, _EXIT_POLL_S):
        if not writers.service_ids or all(
            task.status.state.terminal for task in await context.client.tasks.list(writers)
        ):
            return True
    return False


async def _retain_variables(context: Context, app: str, services: Sequence[Service]) -> None:
    """Record the data of the removed services, and report the variables."""
    note = context.output.print_to_stderr

    def retain(old: App) -> AppChange:
        data = sorted({*old.retained_data, *_list_data(services, old)})
        return AppChange(retained_data=tuple(data))

    try:
        stored = await update_app(context.client, app, retain)
    except SwarmError as error:
        note(f"warning: the variables of {app} remain: {error}")
        return
    command = f"swarmctl stack rm {app}"
    if _ELSEWHERE in stored.retained_data and stored.variables:
        command = f"swarmctl env unset {app} {' '.join(stored.environment)}"
    if stored.entries:
        note(f"its variables are retained with its data: after that is gone, run `{command}` to delete them")
