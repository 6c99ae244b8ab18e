"""Lists an application's variables for the dashboard, and previews and saves edits to them.

Invariants:

- Edits are saved only if the variables and the predicted effects are still those that the user saw.
- Only the edited variables are written, so an admin approves no other value.
- Edits that would empty a database are rejected before they are stored.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec

from swarmbus.client.client import Client
from swarmbus.features.applications.workflows import environment
from swarmbus.features.applications.workflows.build_inputs import check_build_inputs
from swarmbus.kit.errors import Conflict, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.apps.rendering import render_variables
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_variables import Changes, is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.turns import find_blocking_release


class Variable(Value):
    name: str
    value: str | None
    """None if the user may not read it."""
    needs_approval: bool
    """Whether an admin must set or remove it, before an admin-only process can receive the variables."""


class AttachedVariable(Value):
    name: str
    origin: str
    """The type and name of the attached object."""
    is_pending: bool
    """Whether the next deployment adds it."""


class VariableList(Value):
    version: str
    variables: tuple[Variable, ...]
    attached: tuple[AttachedVariable, ...]
    outdated: tuple[str, ...]
    """The processes that have other variables than the stored ones."""


class Preview(Value):
    restarted: tuple[str, ...]
    rerun: tuple[str, ...]
    """The one-time jobs that run again first."""
    deferred: tuple[str, ...]
    """The edited variables that take effect only at the next deployment."""
    notes: tuple[str, ...]


def compute_version(value: App | Preview) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()


async def list_variables(context: Context, app: str) -> VariableList:
    services = await list_stack_services(context, app)
    processes = _select_processes(app, services)
    stored, can_read = await fetch_app(context.client, app), await context.get_role() is not UserRole.VIEWER
    admin_only = await fetch_admin_only(context, [each.spec for each in processes])
    is_guarded = can_read and any(admin_only.describe(each.spec) for each in processes)
    variables = tuple(
        Variable(
            name=each.name, value=each.value if can_read else None, needs_approval=is_guarded and not each.is_approved
        )
        for each in stored.variables
    )
    outdated = environment.find_outdated_processes(processes if can_read else (), stored.environment)
    return VariableList(
        version=compute_version(stored),
        variables=variables,
        attached=_list_attached(stored, processes),
        outdated=tuple(each.name for each in outdated),
    )


def _select_processes(app: str, services: Sequence[Service]) -> list[Service]:
    if not (processes := sorted((x for x in services if is_app_process(x.spec)), key=lambda each: each.name)):
        raise NotFound(f"application {app!r} is not deployed")
    return processes


def _list_attached(stored: App, processes: Sequence[Service]) -> tuple[AttachedVariable, ...]:
    applied = [*list_attachments(process.spec) for process in processes]
    keys, names = {(x.noun, x.name, x.prefix) for x in applied}, {each.name for each in processes}
    pending = (x for x in stored.attachments if (x.noun, x.name, x.prefix) not in keys and x.service in {"", *names})
    found = {(name, f"{x.noun} {x.name}", False) for x in applied for name in x.variables}
    found |= {(name, f"{x.noun} {x.name}", True) for x in pending for name in (f"{x.prefix}_URL", *x.templates)}
    return tuple(AttachedVariable(name=name, origin=origin, is_pending=waits) for name, origin, waits in sorted(found))


async def preview_edits(client: Client, app: str, version: str, changes: Changes) -> tuple[App, Preview]:
    """Return the stored variables, and the effects of edits. Raises Conflict unless the variables have this version."""
    notes: list[str] = []
    context = Context(client, CallbackReporter(lambda event: notes.append(event.message)))
    if (role := await context.get_role()) is UserRole.VIEWER:
        raise PermissionDenied("viewers cannot change variables")
    if not changes:
        raise InvalidArgument.at("changes", "must not be empty")
    environment.check_variables(changes)
    processes = _select_processes(app, await list_stack_services(context, app))
    if compute_version(old := await fetch_app(client, app)) != version:
        raise environment.make_outdated_error(app)
    new = old.apply(AppChange.of_variables(changes).made_by(is_admin=role is UserRole.ADMIN))
    admin_only = await fetch_admin_only(context, [each.spec for each in processes])
    for process in processes:
        render_variables(process.spec, new, admin_only)
    await check_build_inputs(context, app, changes)
    steps = await environment.predict_steps(context, app, processes, changes, new)
    replaced = (each for each in _list_attached(old, processes) if changes.get(each.name) is not None)
    notes += (f"warning: {each.name} replaces the value from {each.origin}" for each in replaced)
    updated = [each for each in steps if each.verb is PlanAction.UPDATE]
    jobs = {each.name for each in processes if is_unscheduled_job(each.spec)}
    return old, Preview(
        restarted=tuple(each.name for each in updated if each.name not in jobs),
        rerun=tuple(each.name for each in updated if each.name in jobs),
        deferred=tuple(environment.list_deferred_names(changes, processes) if steps else sorted(changes)),
        notes=tuple(notes),
    )


async def save_edits(deployment: Deployment, app: str, version: str, changes: Changes, seen: str) -> None:
    """Store edits, and start their release if they need one. ``seen`` is the version of their preview."""
    old, preview = await preview_edits(deployment.context.client, app, version, changes)
    if compute_version(preview) != seen:
        raise environment.make_outdated_error(app)
    history = await deployment.context.client.releases.list(app)
    if blocking := find_blocking_release(history, is_deployment=False):  # A page can't show that it waits.
        raise Conflict(f"release {blocking.number} of {app} is in progress, so nothing was saved: try again after it")
    await environment.change_variables(deployment, app, changes, expected=old)
