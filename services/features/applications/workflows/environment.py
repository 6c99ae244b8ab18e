"""Changes an application's environment variables, and updates its processes. Used by ``swarmctl env``.

Invariant: a command that is rejected stores nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from swarmbus.features.applications.core.declared_paths import parse_paths
from swarmbus.features.applications.detection.python import OVERRIDE_VARIABLE
from swarmbus.features.applications.special_variables import (
    DISABLE_FROZEN_LOCKFILE,
    FIXED_PORT,
    LISTEN_ON_ALL,
    NODE_VERSION,
    PYTHON_PACKAGE_CHANGES,
    PYTHON_PACKAGES_DATE,
    PYTHON_VERSION,
    RELEASE_COMMAND,
)
from swarmbus.features.applications.workflows.build_inputs import check_build_inputs
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.apps.rendering import render_variables
from swarmbus.kit.model.apps.validation import check_count, check_entries, check_variable_name
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleaseState, ReleaseStep, find_current_release
from swarmbus.kit.model.security.app_sharing import names_loopback_server
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.storage.app_directories import PATH_VARIABLES, PERSISTENT_PATHS
from swarmbus.kit.model.workloads.app_variables import Changes, is_app_process, with_app_variables
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes, list_stack_services
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.variable_changes import (
    Planned,
    can_release,
    check_planned,
    predict_release,
    release_changes,
)

_BUILD_VARIABLES: Final = frozenset(
    {
        PYTHON_VERSION,
        PYTHON_PACKAGES_DATE,
        PYTHON_PACKAGE_CHANGES,
        DISABLE_FROZEN_LOCKFILE,
        NODE_VERSION,
        FIXED_PORT,
        LISTEN_ON_ALL,
    }
)
_DEPLOY_VARIABLES: Final = frozenset({PERSISTENT_PATHS, RELEASE_COMMAND})
"""Changing only these updates no process. That would rerun the previous command, whose failure would undo the change."""
_NEEDS_BUILD: Final = "the variables take effect at the next `swarmctl deploy`, because they need a new build"


async def change_variables(deployment: Deployment, app: str, changes: Changes, *, expected: App | None = None) -> bool:
    """Store the changes, and update the processes. Return False if the application has none that run.

    Processes that fail are recorded in ``deployment.failures``. With ``expected``, raises Conflict and stores nothing
    if the application has other variables than those.
    """
    check_variables(changes)
    return await deployment.take_turn(app, partial(_change_variables, deployment, app, changes, expected))


async def _change_variables(deployment: Deployment, app: str, changes: Changes, expected: App | None) -> bool:
    context, note = deployment.context, deployment.context.output.print_to_stderr
    context.output.on_interrupt = "interrupted: no service was changed"
    await check_build_inputs(context, app, changes)
    processes = await list_app_processes(context, app)
    if not processes:
        await _check_name_is_app(context, app)
    old = await fetch_app(context.client, app)
    if expected is not None and old != expected:
        raise make_outdated_error(app)
    stored, planned = await plan_changes(context, app, processes, old, changes)
    _report_changes(context, app, old, changes)
    if processes and not _is_deferred(context, changes, processes) and await can_release(context, app, planned):
        await release_changes(deployment, app, _format_source(changes), stored, planned)
        return True
    current = find_current_release(await context.client.releases.list(app))
    if processes and current is not None and current.state is ReleaseState.SUCCEEDED:
        # With a release, a rollback undoes these changes instead of code that works.
        await release_changes(deployment, app, _format_source(changes), stored, ())
    else:
        await store_app_change(context.client, app, stored)
    if not processes:
        note(f"{app} is not deployed yet; its first deployment will use these variables")
    return False


async def stage_changes(context: Context, app: str, changes: Changes) -> None:
    """Store changes without updating a process."""
    check_variables(changes)
    old = await fetch_app(context.client, app)
    stored, _ = await plan_changes(context, app, await list_app_processes(context, app), old, changes)
    await store_app_change(context.client, app, stored)


async def plan_changes(
    context: Context, app: str, processes: Sequence[Service], old: App, changes: Changes
) -> tuple[AppChange, Planned]:
    """Return what to store, and the processes' new specs. Raises the error with which those would be rejected."""
    stored = AppChange.of_variables(changes).made_by(is_admin=await context.is_admin())
    new = old.apply(stored)
    check_count(old, new)
    admin_only = await fetch_admin_only(context, [process.spec for process in processes])
    planned = [(process, render_variables(process.spec, new, admin_only)) for process in processes]
    if processes:
        await check_planned(context, app, planned)
    return stored, planned


def _is_deferred(context: Context, changes: Changes, processes: Sequence[Service]) -> bool:
    """Return whether only a deployment applies the changes, and name those that wait for one."""
    note = context.output.print_to_stderr
    if _needs_build(changes, processes):
        note(_NEEDS_BUILD)
        return True
    if RELEASE_COMMAND in changes:
        note(f"the change to {RELEASE_COMMAND} takes effect at the next `swarmctl deploy`")
    if PERSISTENT_PATHS in changes:
        note(f"{PERSISTENT_PATHS} takes effect at the next `swarmctl deploy`")
    return bool(changes) and changes.keys() <= _DEPLOY_VARIABLES


def _format_source(changes: Changes) -> str:
    names = {
        "set": [name for name, value in changes.items() if value is not None],
        "unset": [name for name, value in changes.items() if value is None],
    }
    return "env " + ", ".join(f"{verb} {' '.join(own)}" for verb, own in names.items() if own)


def make_outdated_error(app: str) -> Conflict:
    return Conflict(f"application {app} or its variables have changed in the meantime, so nothing was saved")


async def predict_steps(
    context: Context, app: str, processes: Sequence[Service], changes: Changes, new: App
) -> tuple[ReleaseStep, ...]:
    """Return the steps of the release that ``change_variables`` would start. ``new`` has the changed variables."""
    if _needs_build(changes, processes):
        context.output.print_to_stderr(_NEEDS_BUILD)
        return ()
    planned = [(process, render_variables(process.spec, new)) for process in processes]
    return () if changes.keys() <= _DEPLOY_VARIABLES else await predict_release(context, app, planned)


def list_deferred_names(changes: Changes, processes: Sequence[Service]) -> list[str]:
    """Return the changed variables that only a deployment reads, so that a restart doesn't apply them."""
    is_native = all(each.spec.task.driver == "process" for each in processes)
    return sorted(changes.keys() & {*_DEPLOY_VARIABLES, OVERRIDE_VARIABLE, *(_BUILD_VARIABLES if is_native else ())})


def _needs_build(changes: Changes, processes: Sequence[Service]) -> bool:
    """Return whether a restart would only repeat the failure that the changes fix, and so undo them."""
    if changes.get(OVERRIDE_VARIABLE):
        return True
    is_isolated = any(is_confined(each.spec.task) for each in processes)
    if is_isolated and any(names_loopback_server(name, value or "") for name, value in changes.items()):
        return True  # Only a deployment can move the application to the host's network.
    is_for_build = bool(changes) and changes.keys() <= _BUILD_VARIABLES
    return is_for_build and all(each.spec.task.driver == "process" for each in processes)


def check_variables(changes: Changes) -> None:
    """Raise InvalidArgument if a process can't receive one of the variables. The error never includes a value."""
    check_entries(AppChange.of_variables(changes))
    for name, value in changes.items():
        check_variable_name(name)
        if value == REDACTED_VALUE:
            hint = "get the values from `swarmctl env ls` as an operator or an admin"
            raise InvalidArgument.at(name, "has the placeholder that a viewer sees instead of its value", hint=hint)
        if name in PATH_VARIABLES and value is not None:
            parse_paths(name, value.split(","))


def find_outdated_processes(processes: Sequence[Service], variables: Mapping[str, str]) -> list[Service]:
    """Return the processes whose specs don't have these variables. A one-time job receives them before it runs again."""
    return [
        each
        for each in processes
        if not is_unscheduled_job(each.spec) and with_app_variables(each.spec, variables) != each.spec
    ]


async def _check_name_is_app(context: Context, app: str) -> None:
    """Reject a name that has no processes because it is the name of a service, or of a stack that only runs images."""
    for service in await context.client.services.list():
        if service.name == app and is_app_process(service.spec):
            raise FailedPrecondition(
                f"{app} is a service, but variables belong to its whole application",
                hint="`swarmctl app ls` lists the applications",
            )
        if service.name == app:
            context.output.print_to_stderr(
                f"warning: service {app} is not an application and is unchanged; use `swarmctl service update --env-add`"
            )
    if services := await list_stack_services(context, app):
        context.output.print_to_stderr(
            f"warning: only services that `swarmctl deploy` builds from source receive the variables, so "
            f"{', '.join(each.name for each in services)} will not"
        )


def _report_changes(context: Context, app: str, old: App, changes: Changes) -> None:
    stored = old.environment
    for name, value in changes.items():
        if value is None and name not in stored:
            context.output.print_to_stderr(f"warning: {name} was not set with `swarmctl env set {app}`")
        elif value == stored.get(name):
            context.output.print_to_stderr(f"{name} already has this value")
        else:
            context.output.print_to_stderr(f"{'unsetting' if value is None else 'setting'} {name}")
