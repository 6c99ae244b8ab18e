"""Keeps the variables that an application's remaining data needs, when ``stack rm`` removes the application.

Invariants:

- A key that exists only in the services is stored before they are removed.
- No variable is removed while a service of the application remains.
- A variable stays unapproved, and a key from a spec that an operator could edit becomes unapproved.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, SwarmError, Unimplemented
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.generated_secrets import collect_generated_secrets
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.workloads.app_variables import PERSISTENT_PATHS, VariableChanges, is_app_process
from swarmbus.kit.model.workloads.persistent_paths import get_entry_path
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only, select_most_trusted
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.operations.variables_record import AppVariables, apply_changes, fetch_variables, update_variables

_GENERATED_KEY: Final = re.compile(r"[0-9a-f]{64}|[\w-]{43}=")
_KEY_NAME: Final = re.compile(r"SECRET_KEY|ENCRYPTION|FERNET|PEPPER|SALT")
_DATABASE_URL: Final = re.compile(r"(?:postgres|mysql|mariadb|mongodb|redis)[\w+]*://")


def select_data_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the names of the keys, of ``PERSISTENT_PATHS``, and of the variables that refer to those paths."""
    paths = list(filter(None, (get_entry_path(x.strip()) for x in environment.get(PERSISTENT_PATHS, "").split(","))))
    return sorted(
        name
        for name, value in environment.items()
        if _GENERATED_KEY.fullmatch(value) or _KEY_NAME.search(name) or any(each in value for each in paths)
    )


async def prepare_removal(context: Context, app: str, services: Sequence[Service], *, has_retained: bool) -> bool:
    """Return whether some variables must outlive the services. If so, store the services' generated secrets too."""
    try:
        stored = await fetch_variables(context.client, app)
    except FailedPrecondition:  # The record is invalid, so the command must be able to remove it.
        return False
    processes = [each for each in services if is_app_process(each.spec)]
    sources = [each.spec for each in await select_most_trusted(context, processes)] if processes else []
    generated = {x: value for x, value in collect_generated_secrets(sources).items() if x not in stored.values}
    if not (generated or select_data_variables(stored.environment)):
        return False
    if not (has_retained or await _has_data(context, app, services, stored)):
        return False
    is_admin, admin_only = await context.get_role() is UserRole.ADMIN, await fetch_admin_only(context, sources)
    is_trusted = all(admin_only.describe(each, is_current=True) for each in sources)
    is_trusted = is_trusted or (is_admin and not await describe_operator_access(context, app))

    def add(old: AppVariables) -> AppVariables:
        values: dict[str, str | None] = {x: value for x, value in generated.items() if x not in old.values}
        return apply_changes(old, VariableChanges(values=values, unapproved=() if is_trusted else tuple(values)))

    if generated and (is_admin or not is_trusted):  # Only an admin can remove an admin-only service.
        await update_variables(context.client, app, add, is_admin=is_admin)
    return True


async def _has_data(context: Context, app: str, services: Sequence[Service], stored: AppVariables) -> bool:
    mounts = (mount for each in services for mount in each.spec.task.container.mounts)
    if any(each.type is not MountType.TMPFS and not each.read_only for each in mounts):
        return True
    if stored.requests or any(map(_DATABASE_URL.match, stored.environment.values())):
        return True
    with suppress(PermissionDenied, Unimplemented):
        return any(get_volume_key(x.held).name.startswith(f"{app}_") for x in await list_local_volumes(context.client))
    return True


async def remove_other_variables(context: Context, app: str) -> None:
    """Remove the variables and attachments that the data doesn't need, and report the remaining ones."""

    def remove(old: AppVariables) -> AppVariables:
        others = old.values.keys() - select_data_variables(old.environment)
        return apply_changes(old, VariableChanges(values=dict.fromkeys(others)))

    note, is_admin = context.output.print_to_stderr, await context.get_role() is UserRole.ADMIN
    try:
        _, retained = await update_variables(context.client, app, remove, is_admin=is_admin)
    except SwarmError as error:
        note(f"warning: the variables of {app} remain: {error}")
        return
    if names := " ".join(sorted(retained.values)):
        note(f"the variables that its data needs are retained: to delete them, run `swarmctl env unset {app} {names}`")
