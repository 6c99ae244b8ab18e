"""Changes an application's environment variables, and updates its processes. Used by ``swarmctl env``.

Invariant: the variables are stored before any process is updated, so repeating an interrupted command finishes the
update.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from swarmbus.features.applications.core.declared_paths import parse_paths
from swarmbus.features.applications.detection.python import OVERRIDE_VARIABLE
from swarmbus.features.releases.records import ReleasePlan, ReleaseState, ReleaseStep, find_current_release
from swarmbus.features.releases.workflows.deploying.deployment import Deployment
from swarmbus.features.releases.workflows.deploying.variable_changes import predict_release, release_changes
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.problems import format_variable_name
from swarmbus.kit.model.security.app_sharing import names_loopback_server
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.app_directories import PATH_VARIABLES, PERSISTENT_PATHS
from swarmbus.kit.model.workloads.app_variables import (
    DISABLE_FROZEN_LOCKFILE,
    FIXED_PORT,
    LISTEN_ON_ALL,
    NODE_VERSION,
    PYTHON_PACKAGE_CHANGES,
    PYTHON_PACKAGES_DATE,
    PYTHON_VERSION,
    RELEASE_COMMAND,
    Changes,
    VariableChanges,
    is_app_process,
)
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes, list_stack_services
from swarmbus.operations.variables_record import (
    AppVariables,
    add_variables,
    apply_changes,
    invert_changes,
    update_variables,
)

VARIABLE_BYTES_MAX: Final = (128 << 10) - 1
"""The size limit of ``NAME=value``. Linux can't start a process with a larger variable."""
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_.:-]*")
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


async def change_variables(
    deployment: Deployment, app: str, changes: Changes, *, expected: AppVariables | None = None
) -> bool:
    """Store the changes, and update the processes. Return False if the application has none that run.

    Processes that fail are recorded in ``deployment.failures``. With ``expected``, raises Conflict and stores nothing
    if the application has other variables than those.
    """
    context, note = deployment.context, deployment.context.output.print_to_stderr
    check_variables(changes)
    processes = await list_app_processes(context, app)
    if not processes:
        await _check_name_is_app(context, app)
    is_admin = (await context.client.whoami()).role is UserRole.ADMIN
    admin_only = await fetch_admin_only(context, [each.spec for each in processes])

    stored = VariableChanges(values=dict(changes), unapproved=() if is_admin else tuple(changes))
    is_retry = False

    def change(old: AppVariables) -> AppVariables:
        nonlocal is_retry
        new = apply_changes(old, stored)
        # A retry finds its own changes if another client has already built on them.
        if expected is not None and old != expected and not (is_retry and new == old):
            raise make_outdated_error(app)
        is_retry = True
        for process in processes:
            add_variables(process.spec, new, admin_only)  # Reject the change before it is stored.
        return new

    old, _ = await update_variables(context.client, app, change, is_admin=is_admin)
    _report_changes(context, app, old, changes)
    if not processes:
        note(f"{app} is not deployed yet; its first deployment will use these variables")
        return False
    if _needs_build(changes, processes):
        note(_NEEDS_BUILD)
        await _record_deferred_changes(deployment, app, old, changes)
        return False
    if RELEASE_COMMAND in changes:
        note(f"the change to {RELEASE_COMMAND} takes effect at the next `swarmctl deploy`")
    if PERSISTENT_PATHS in changes:
        note(f"{PERSISTENT_PATHS} takes effect at the next `swarmctl deploy`")
    if changes and changes.keys() <= _DEPLOY_VARIABLES:
        await _record_deferred_changes(deployment, app, old, changes)
        return False

    async def plan_specs(variables: AppVariables) -> list[tuple[Service, ServiceSpec]]:
        return [(x, add_variables(x.spec, variables)) for x in await list_app_processes(context, app)]

    if not (is_released := await release_changes(deployment, app, _format_source(changes), old, changes, plan_specs)):
        await _record_deferred_changes(deployment, app, old, changes)
    return is_released


async def _record_deferred_changes(deployment: Deployment, app: str, old: AppVariables, changes: Changes) -> None:
    """Record a release without steps, so that a rollback undoes these changes instead of code that works."""
    context = deployment.context
    current = find_current_release(await context.client.releases.list(app))
    if current is not None and current.state is ReleaseState.SUCCEEDED:
        previous = invert_changes(old, changes, is_admin=await context.is_admin())
        await deployment.release(
            ReleasePlan(stack=app, source=_format_source(changes), is_app=True, previous_variables=previous)
        )


def _format_source(changes: Changes) -> str:
    names = {
        "set": [name for name, value in changes.items() if value is not None],
        "unset": [name for name, value in changes.items() if value is None],
    }
    return "env " + ", ".join(f"{verb} {' '.join(own)}" for verb, own in names.items() if own)


def make_outdated_error(app: str) -> Conflict:
    return Conflict(f"application {app} or its variables have changed in the meantime, so nothing was saved")


async def predict_steps(
    context: Context, app: str, processes: Sequence[Service], changes: Changes, new: AppVariables
) -> tuple[ReleaseStep, ...]:
    """Return the steps of the release that ``change_variables`` would start. ``new`` has the changed variables."""
    if _needs_build(changes, processes):
        context.output.print_to_stderr(_NEEDS_BUILD)
        return ()
    return () if changes.keys() <= _DEPLOY_VARIABLES else await predict_release(context, app, processes, new)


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
    for name, value in changes.items():
        if not _NAME.fullmatch(name):
            hint = "use letters, digits, and _, and start with a letter or _"
            raise InvalidArgument.at("NAME", "is not a valid variable name", repr(format_variable_name(name)), hint)
        if value is None:
            continue
        if "\0" in value or any("\ud800" <= each <= "\udfff" for each in value):
            raise InvalidArgument.at(name, "must be UTF-8 text without null bytes", hint="encode it with base64")
        if len(f"{name}={value}".encode()) > VARIABLE_BYTES_MAX:
            raise InvalidArgument.at(name, f"must be at most {VARIABLE_BYTES_MAX} bytes", hint="use a secret instead")
        if name in PATH_VARIABLES:
            parse_paths(name, value.split(","))


def find_outdated_processes(processes: Sequence[Service], variables: AppVariables) -> list[Service]:
    """Return the processes whose specs don't have these variables. A one-time job receives them before it runs again."""
    return [
        each
        for each in processes
        if not is_unscheduled_job(each.spec) and add_variables(each.spec, variables) != each.spec
    ]


async def _check_name_is_app(context: Context, app: str) -> None:
    """Reject a name that has no processes because it is the name of a service, or of a stack that only runs images."""
    for service in await context.client.services.list():
        if service.name == app and is_app_process(service.spec):
            raise FailedPrecondition(
                f"{app} is a service, but variables belong to its whole application",
                hint="`swarmctl stack ls` lists the applications",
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


def _report_changes(context: Context, app: str, old: AppVariables, changes: Changes) -> None:
    for name, value in changes.items():
        if value is None and name not in old.values:
            context.output.print_to_stderr(f"warning: {name} was not set with `swarmctl env set {app}`")
        elif value == old.values.get(name):
            context.output.print_to_stderr(f"{name} already has this value")
        else:
            context.output.print_to_stderr(f"{'unsetting' if value is None else 'setting'} {name}")
