"""Reads and writes an application's variables record. See ``kit/model/workloads/app_variables.py``.

Invariant: an admin-only process receives only variables that an admin set. A variable such as ``LD_PRELOAD`` can run
code, so an operator could otherwise control the process by setting one before an admin deploys the application.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import AlreadyExists, Conflict, FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.attachment_keys import is_variable_key
from swarmbus.kit.model.attachments import AttachmentRequest, parse_requests
from swarmbus.kit.model.objects import Config, get_spec_stack
from swarmbus.kit.model.security.admin_only import HOST_ACCESS_ONLY, AdminOnly
from swarmbus.kit.model.security.app_sharing import format_share_command, is_unconfined
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, ConfigSpec, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_domains import with_domains
from swarmbus.kit.model.workloads.app_variables import (
    ADMIN_RECORD_LABEL,
    UNCHANGED_RECORD_LABEL,
    VARIABLES_LABEL,
    RecordEntries,
    VariableChanges,
    format_record_name,
    parse_record_revision,
    with_app_variables,
)
from swarmbus.kit.model.workloads.chosen_port import find_site
from swarmbus.kit.model.workloads.setting_entries import AppSettings, describe_routing_entry, parse_settings
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, expiry_label_value

if TYPE_CHECKING:  # The leader imports this module, and parses no stack files.
    from swarmbus.spec.stack.file import StackFile

WRITE_ATTEMPTS_MAX: Final = 10
_PENDING: Final = ContextVar[tuple[str, VariableChanges | None]]("pending_changes", default=("", None))


class AppVariables(RecordEntries, frozen=True, kw_only=True):
    """The entries of a variables record, by their type."""

    @property
    def environment(self) -> dict[str, str]:
        return {name: value for name, value in self.values.items() if is_variable_key(name)}

    @property
    def requests(self) -> tuple[AttachmentRequest, ...]:
        return parse_requests(self.values)

    @property
    def settings(self) -> AppSettings:
        return parse_settings(self.values)


def add_variables(spec: ServiceSpec, variables: AppVariables, admin_only: AdminOnly = HOST_ACCESS_ONLY) -> ServiceSpec:
    """Return a process's spec with the variables. Raises PermissionDenied if it must not receive one of them."""
    unapproved = variables.unapproved & variables.environment.keys()
    if unapproved and (privilege := admin_only.describe(spec)):
        app, names = get_spec_stack(spec), ", ".join(sorted(unapproved))
        error = PermissionDenied(
            f"service {spec.annotations.name} {privilege}, so it can receive only variables that an "
            f"admin set, unlike {names}"
        )
        error.add_note(
            f"as an admin, review `swarmctl env ls {app}`, and then set or unset these variables in one command"
        )
        if is_unconfined(spec):
            error.add_note(f"to let operators change the application, an admin runs {format_share_command(app)}")
        raise error
    return with_app_variables(spec, variables.environment)


def add_settings(specs: Sequence[ServiceSpec], variables: AppVariables, admin_only: AdminOnly) -> list[ServiceSpec]:
    """Return a stack's specs with the domains and the maintenance mode of its site.

    Raises PermissionDenied if that changes an admin-only site, and no admin has set one of them.
    """
    if (site := find_site(specs)) is None:
        return list(specs)
    settings = variables.settings
    routed = with_domains(site, settings.domains, maintenance=settings.maintenance)
    unapproved = sorted(filter(None, map(describe_routing_entry, variables.unapproved)))
    if unapproved and routed != site and (privilege := admin_only.describe(site)):
        app = get_spec_stack(site)
        raise PermissionDenied(
            f"service {site.annotations.name} {privilege}, so only an admin can set its {', '.join(unapproved)}",
            hint=f"as an admin, review `swarmctl app info {app}`, and then repeat or revert that change",
        )
    return [routed if each is site else each for each in specs]


def with_used_variables(file: StackFile, variables: AppVariables, names: Iterable[str]) -> StackFile:
    """Return the stack with a record of the stored variables that have shaped it, for ``check_used_variables``."""
    used = {name: variables.values[name] for name in names if name in variables.values}
    return replace(file, used_variables={**used, **file.used_variables})


def check_used_variables(used: Mapping[str, str], variables: AppVariables) -> None:
    """Raise Conflict if a variable has changed since a stack file was generated from it.

    An operator could otherwise set a command, and remove it again before ``add_variables`` checks who set it.
    """
    if changed := sorted(name for name, value in used.items() if variables.values.get(name) != value):
        raise Conflict(f"{', '.join(changed)} was changed during the deployment: deploy again")


def apply_changes(old: AppVariables, changes: VariableChanges) -> AppVariables:
    values = {name: value for name, value in {**old.values, **changes.values}.items() if value is not None}
    names = (name for name in values if name in (changes.unapproved if name in changes.values else old.unapproved))
    return AppVariables(values=values, unapproved=frozenset(names), unchanged=old.unchanged.difference(changes.values))


def invert_changes(old: AppVariables, names: Collection[str], *, is_admin: bool) -> VariableChanges:
    """Return the changes that restore these entries. Only an admin can restore an entry as approved."""
    unapproved = tuple(name for name in names if name in old.unapproved or not is_admin)
    return VariableChanges(values={name: old.values.get(name) for name in names}, unapproved=unapproved)


async def store_changes(client: Client, app: str, changes: VariableChanges) -> None:
    is_admin = (await client.whoami()).role is UserRole.ADMIN
    await update_variables(client, app, lambda old: apply_changes(old, changes), is_admin=is_admin)


async def fetch_variables(client: Client, app: str) -> AppVariables:
    """Return an application's variables. For a viewer, each value is a placeholder."""
    stored = _parse_newest_record(await _list_records(client, app))
    return stored if (changes := get_pending_changes(app)) is None else apply_changes(stored, changes)


@contextmanager
def with_pending_changes(app: str, changes: VariableChanges | None) -> Iterator[None]:
    """Make this task read an application's variables with changes that its deployment stores only if it succeeds."""
    with _PENDING.set((app, changes)):
        yield


def get_pending_changes(app: str) -> VariableChanges | None:
    owner, changes = _PENDING.get()
    return changes if owner == app else None


async def update_variables(
    client: Client, app: str, change: Callable[[AppVariables], AppVariables], *, is_admin: bool
) -> tuple[AppVariables, AppVariables]:
    """Store a change, and return the variables before and after it. ``change`` is called again after a conflict."""
    for _ in range(WRITE_ATTEMPTS_MAX):
        records = await _list_records(client, app)
        old = _parse_newest_record(records)
        new = change(old)
        if new == old:
            return old, new
        revision = 1 + (parse_record_revision(records[-1].spec.annotations) if records else 0)
        unchanged = frozenset(name for name, _ in new.values.items() & old.values.items()) - old.by_operators
        stored = replace(new, unchanged=unchanged & new.unapproved if is_admin else unchanged)
        try:
            created = await _create_record(client, app, revision, stored, is_admin=is_admin)
        except AlreadyExists, Conflict:
            continue
        # Remove all but the newest record of the variables. That can include the record just created, if other clients
        # have written newer ones in the meantime.
        records = await _list_records(client, app)
        for outdated in records[:-1]:
            with suppress(NotFound):
                await client.configs.remove(outdated.id)
        if records and records[-1].id == created.id:
            return old, new
    raise Conflict(f"the variables of {app} were modified concurrently: try again")


async def _create_record(client: Client, app: str, revision: int, variables: AppVariables, *, is_admin: bool) -> Config:
    if not is_admin and variables.unchanged:
        with suppress(PermissionDenied):  # The leader rejects the label if another client has changed an entry.
            return await client.configs.create(_build_record(app, revision, variables, UNCHANGED_RECORD_LABEL))
    return await client.configs.create(_build_record(app, revision, variables, ADMIN_RECORD_LABEL if is_admin else ""))


async def _list_records(client: Client, app: str) -> list[Config]:
    """Return an application's records, oldest first. There are several only during a change or after an interruption."""
    configs = await client.configs.list(Filters(labels={STACK_LABEL: app, VARIABLES_LABEL: ""}))
    records = (each for each in configs if each.superseded_by is None and parse_record_revision(each.spec.annotations))
    return sorted(records, key=lambda each: parse_record_revision(each.spec.annotations))


def _parse_newest_record(records: Sequence[Config]) -> AppVariables:
    if not records:
        return AppVariables()
    record = records[-1]
    labels = record.spec.annotations.labels
    if not record.spec.data:  # The gateway removes the data for viewers.
        return AppVariables(values=dict.fromkeys(labels[VARIABLES_LABEL].split(), REDACTED_VALUE))
    try:
        variables = msgspec.json.decode(record.spec.data, type=AppVariables)
    except msgspec.DecodeError as reason:
        raise FailedPrecondition(
            f"config {record.name} does not contain valid variables: {reason}",
            hint=f"remove it with `swarmctl config rm {record.name}`, and then set the variables again",
        ) from None
    return variables.limit_trust(record.spec.annotations, record.number)


def _build_record(app: str, revision: int, variables: AppVariables, trust_label: str) -> ConfigSpec:
    labels = {
        STACK_LABEL: app,
        VARIABLES_LABEL: " ".join(sorted(variables.values)),
        # This label has an effect only if the application is deployed with a TTL, which may happen later.
        EXPIRY_LABEL: expiry_label_value(app),
        **({trust_label: "true"} if trust_label else {}),
    }
    annotations = Annotations(name=format_record_name(app, revision), labels=labels)
    return ConfigSpec(annotations=annotations, data=msgspec.json.encode(variables, order="sorted"))
