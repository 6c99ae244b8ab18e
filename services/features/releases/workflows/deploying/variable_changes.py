"""Changes an application's environment variables, and updates its processes. Used by ``swarmctl env``.

Invariants:

- The variables are stored before any process is updated, so repeating an interrupted command finishes the update.
- If a change breaks a process that was working, its release restores the previous values everywhere.
- A command succeeds only if its changes are still stored, and its retries never supersede a newer deployment.
- A one-time job never reruns with a version that the other processes don't run.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.detection.python import OVERRIDE_VARIABLE
from swarmbus.features.applications.workflows.data.persistent_paths import parse_persistent_paths
from swarmbus.features.applications.workflows.data.saved_databases import save_databases
from swarmbus.features.applications.workflows.data.unsaved_databases import (
    list_running_tasks,
    search_services,
    warn_after_deployment,
)
from swarmbus.features.releases import records
from swarmbus.features.releases.core.attachments import describe_entry
from swarmbus.features.releases.workflows.deploying.deployment import Deployment
from swarmbus.features.releases.workflows.rollout.steps import list_stack_services
from swarmbus.features.releases.workflows.stack import variables_record
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound, SwarmError, Unimplemented
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.problems import format_variable_name
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Dependency, ServiceSpec
from swarmbus.kit.model.states import DependencyCondition
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.workloads.app_variables import (
    DISABLE_FROZEN_LOCKFILE,
    FIXED_PORT,
    LISTEN_ON_ALL,
    NODE_VERSION,
    PERSISTENT_PATHS,
    PYTHON_PACKAGE_CHANGES,
    PYTHON_PACKAGES_DATE,
    PYTHON_VERSION,
    RELEASE_COMMAND,
    is_app_process,
)
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.persistent_paths import get_entry_path, is_covered, list_persistent_paths
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import Context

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

Changes = Mapping[str, str | None]
"""The new value of each variable, or None to remove the variable."""
SpecPlanner = Callable[[variables_record.AppVariables], Awaitable[Sequence[tuple[Service, ServiceSpec]]]]
"""Returns the services that a release covers, each with the spec that it has with these variables."""


async def list_app_processes(context: Context, app: str) -> list[Service]:
    """Return the services that run an application's code. The result is empty before the first deployment."""
    return [each for each in await list_stack_services(context, app) if is_app_process(each.spec)]


async def change_variables(
    deployment: Deployment, app: str, changes: Changes, *, expected: variables_record.AppVariables | None = None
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

    stored = records.VariableChanges(values=dict(changes), unapproved=() if is_admin else tuple(changes))
    is_retry = False

    def change(old: variables_record.AppVariables) -> variables_record.AppVariables:
        nonlocal is_retry
        new = variables_record.apply_changes(old, stored)
        # A retry finds its own changes if another client has already built on them.
        if expected is not None and old != expected and not (is_retry and new == old):
            raise make_outdated_error(app)
        is_retry = True
        for process in processes:
            variables_record.add_variables(process.spec, new, admin_only)  # Reject the change before it is stored.
        return new

    old, _ = await variables_record.update_variables(context.client, app, change, is_admin=is_admin)
    _report_changes(context, app, old, changes)
    if not processes:
        note(f"{app} is not deployed yet; its first deployment will use these variables")
        return False
    if _needs_build(changes, processes):
        note(_NEEDS_BUILD)
        return False
    if RELEASE_COMMAND in changes:
        note(f"the change to {RELEASE_COMMAND} takes effect at the next `swarmctl deploy`")
    if PERSISTENT_PATHS in changes:
        note(f"{PERSISTENT_PATHS} takes effect at the next `swarmctl deploy`")
    if changes and changes.keys() <= _DEPLOY_VARIABLES:
        return False

    async def plan_specs(variables: variables_record.AppVariables) -> list[tuple[Service, ServiceSpec]]:
        return [(x, variables_record.add_variables(x.spec, variables)) for x in await list_app_processes(context, app)]

    return await release_changes(deployment, app, _format_source(changes), old, changes, plan_specs)


def _format_source(changes: Changes) -> str:
    names = {
        "set": [name for name, value in changes.items() if value is not None],
        "unset": [name for name, value in changes.items() if value is None],
    }
    return "env " + ", ".join(f"{verb} {' '.join(own)}" for verb, own in names.items() if own)


def make_outdated_error(app: str) -> Conflict:
    return Conflict(f"application {app} or its variables have changed in the meantime, so nothing was saved")


async def predict_steps(
    context: Context, app: str, processes: Sequence[Service], changes: Changes, new: variables_record.AppVariables
) -> tuple[records.ReleaseStep, ...]:
    """Return the steps of the release that ``change_variables`` would start. ``new`` has the changed variables."""
    if _needs_build(changes, processes):
        context.output.print_to_stderr(_NEEDS_BUILD)
        return ()

    async def has_only_jobs() -> bool:
        return all(is_unscheduled_job(each.spec) for each in processes)

    if changes.keys() <= _DEPLOY_VARIABLES or not await _can_release(context, app, new, has_only_jobs):
        return ()
    return _plan_steps(context, [(each, variables_record.add_variables(each.spec, new)) for each in processes])


def list_deferred_names(changes: Changes, processes: Sequence[Service]) -> list[str]:
    """Return the changed variables that only a deployment reads, so that a restart doesn't apply them."""
    is_native = all(each.spec.task.driver == "process" for each in processes)
    return sorted(changes.keys() & {*_DEPLOY_VARIABLES, OVERRIDE_VARIABLE, *(_BUILD_VARIABLES if is_native else ())})


async def _can_release(
    context: Context, app: str, variables: variables_record.AppVariables, has_only_jobs: Callable[[], Awaitable[bool]]
) -> bool:
    """Return whether a release can apply the variables before the next deployment. Otherwise, print the reason."""
    note = context.output.print_to_stderr
    if missing := await _list_uncreated(context, app):
        # A release of the remaining services would report success for an application that doesn't run.
        if await has_only_jobs():
            note(
                f"{app} is not running, because its deployment failed; run `swarmctl deploy` again to use these variables"
            )
            return False
        note(f"warning: the last deployment failed before it created {', '.join(missing)}; run `swarmctl deploy` again")
    if pending := await _list_pending_paths(context, variables, await list_app_processes(context, app)):
        note(
            "the change takes effect at the next `swarmctl deploy`, because a restart now would delete the data in "
            f"{', '.join(pending)}"
        )
    return not pending


async def _list_pending_paths(
    context: Context, variables: variables_record.AppVariables, processes: Sequence[Service]
) -> list[str]:
    """Return the persistent paths of the variables that running tasks don't have on a volume yet."""
    try:
        entries = parse_persistent_paths(variables.values.get(PERSISTENT_PATHS, "").split(","))
    except InvalidArgument:  # An earlier release stored the value, and no deployment can apply it.
        return []
    pending: set[str] = set()
    for process in processes:
        kept = (*list_persistent_paths(process.spec), *(each.target for each in process.spec.task.container.mounts))
        lacking = [each for each in entries if not is_covered(each, kept)]
        if lacking and await list_running_tasks(context, process):
            pending.update(map(get_entry_path, lacking))
    return sorted(pending)


def _needs_build(changes: Changes, processes: Sequence[Service]) -> bool:
    """Return whether a restart would only repeat the failure that the changes fix, and so undo them."""
    if changes.get(OVERRIDE_VARIABLE):
        return True
    is_for_build = bool(changes) and changes.keys() <= _BUILD_VARIABLES
    return is_for_build and all(each.spec.task.driver == "process" for each in processes)


async def release_changes(
    deployment: Deployment,
    app: str,
    source: str,
    old: variables_record.AppVariables,
    changes: Changes,
    plan_specs: SpecPlanner,
) -> bool:
    """Apply stored changes to a deployed application, as a release. Return False if they wait for a deployment.

    ``old`` has the variables before the changes, and ``source`` names the command in the release history.
    """
    context, note = deployment.context, deployment.context.output.print_to_stderr
    is_admin = await context.get_role() is UserRole.ADMIN

    async def has_only_jobs() -> bool:
        return all(is_unscheduled_job(each.spec) for each, _ in await plan_specs(old))

    if not await _can_release(context, app, await variables_record.fetch_variables(context.client, app), has_only_jobs):
        return False
    processes = await list_app_processes(context, app)
    unsaved = [each for each in await search_services(context, processes) if each.task is not None]
    if unsaved:
        planned = await plan_specs(await variables_record.fetch_variables(context.client, app))
        changed = {service.name for service, spec in planned if spec != service.spec}
        try:
            replaced = [each for each in unsaved if each.service.name in changed]
            await save_databases(context, app, replaced, can_store=deployment.options.stores_copies)
        except SwarmError as error:
            error.add_note("the change is stored, and takes effect with the next release")
            raise
    unapproved = tuple(name for name in changes if name in old.unapproved or not is_admin)
    previous = records.VariableChanges(values={name: old.values.get(name) for name in changes}, unapproved=unapproved)
    release = records.ReleasePlan(stack=app, source=source, is_app=True, previous_variables=previous)
    await _update_processes(deployment, release, changes, plan_specs)
    # Without its database's address, an application may fall back to SQLite.
    if not unsaved and deployment.options.wait:
        await warn_after_deployment(context, app)
    if deployment.failures and deployment.number:
        current = records.find_current_release(await context.client.releases.list(app))
        if current is not None and current.state is records.ReleaseState.SUPERSEDED:
            note(f"warning: {app} keeps the code of release {current.number}, which was not verified")
            note(f"  hint: if that code causes the failure, run `swarmctl stack rollback {app}`")
    return True


async def _list_uncreated(context: Context, app: str) -> list[str]:
    """Return the services that the application's last deployment lacks, because it failed before their steps."""
    current = records.find_current_release(await _list_releases(context, app, after=0))
    if current is None or current.state is not records.ReleaseState.FAILED:
        return []
    return sorted(current.images.keys() - {each.name for each in await list_stack_services(context, app)})


async def _update_processes(
    deployment: Deployment, release: records.ReleasePlan, changes: Changes, plan_specs: SpecPlanner
) -> None:
    context, app, note = deployment.context, release.stack, deployment.context.output.print_to_stderr
    context.output.on_interrupt = "interrupted: the variables are stored. Run the command again to update the processes"
    last = max((each.number for each in await _list_releases(context, app, after=0)), default=0)
    for attempts_left in reversed(range(variables_record.WRITE_ATTEMPTS_MAX)):
        variables, number = await variables_record.fetch_variables(context.client, app), deployment.number
        planned = await plan_specs(variables)
        steps, built = _plan_steps(context, planned), {each.name for each, spec in planned if is_app_process(spec)}
        try:
            await deployment.release(
                replace(release, steps=steps, built=tuple(x.name for x in steps if x.name in built))
            )
        except SwarmError as error:
            if isinstance(error, Conflict) and not deployment.failures:
                _check_stored(app, await variables_record.fetch_variables(context.client, app), changes)
                # A release that has started is repeated only if other changes to the variables have superseded it.
                may_repeat = deployment.number == number or await _has_only_variable_changes(deployment, app)
                if attempts_left and may_repeat and not await _is_deploying(context, app, after=last):
                    continue
            if deployment.status.state is not records.ReleaseState.ROLLED_BACK and not deployment.status.undone:
                error.add_note("the variables are stored; run the command again to update the remaining processes")
            raise
        if deployment.status.state is records.ReleaseState.FAILED:
            note(f"not all processes run with the stored variables; `swarmctl env ls {app}` lists those")
        if deployment.failures:
            return
        current = await variables_record.fetch_variables(context.client, app)
        if current == variables or await _is_deploying(context, app, after=last):
            _check_stored(app, current, changes)
            return
    raise Conflict(f"the variables of {app} were modified concurrently")


async def _list_releases(context: Context, app: str, *, after: int) -> list[records.Release]:
    with suppress(Unimplemented, NotFound):
        return [each for each in await context.client.releases.list(app) if each.number > after]
    return []


async def _has_only_variable_changes(deployment: Deployment, app: str) -> bool:
    """Return whether other releases follow a deployment's release, and all of them change only variables."""
    newer = await _list_releases(deployment.context, app, after=deployment.number)
    return bool(newer) and all(each.is_partial for each in newer)


async def _is_deploying(context: Context, app: str, *, after: int) -> bool:
    """Return whether a newer deployment is in progress, which another release would supersede."""
    return any(each.state.is_active and not each.is_partial for each in await _list_releases(context, app, after=after))


def _check_stored(app: str, variables: variables_record.AppVariables, changes: Changes) -> None:
    """Raise Conflict unless the stored variables include the changes."""
    if lost := [describe_entry(name) for name, value in changes.items() if variables.values.get(name) != value]:
        error = Conflict(f"another command or a rollback has replaced the change to {', '.join(lost)}")
        error.add_note(f"run `swarmctl stack history {app}` to see the other releases")
        raise error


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
        if name == PERSISTENT_PATHS:
            parse_persistent_paths(value.split(","))


def find_outdated_processes(processes: Sequence[Service], variables: variables_record.AppVariables) -> list[Service]:
    """Return the processes whose specs don't have these variables."""
    return [each for each in processes if variables_record.add_variables(each.spec, variables) != each.spec]


async def _check_name_is_app(context: Context, app: str) -> None:
    """Reject a name that has no processes because it is the name of a service, or of a stack that only runs images."""
    for service in await context.client.services.list():
        if service.name == app and is_app_process(service.spec):
            error = FailedPrecondition(f"{app} is a service, but variables belong to its whole application")
            error.add_note("`swarmctl stack ls` lists the applications")
            raise error
        if service.name == app:
            context.output.print_to_stderr(
                f"warning: service {app} is not an application and is unchanged; use `swarmctl service update --env-add`"
            )
    if services := await list_stack_services(context, app):
        context.output.print_to_stderr(
            f"warning: only services that `swarmctl deploy` builds from source receive the variables, so "
            f"{', '.join(each.name for each in services)} will not"
        )


def _report_changes(context: Context, app: str, old: variables_record.AppVariables, changes: Changes) -> None:
    for name, value in changes.items():
        if value is None and name not in old.values:
            context.output.print_to_stderr(f"warning: {name} was not set with `swarmctl env set {app}`")
        elif value == old.values.get(name):
            context.output.print_to_stderr(f"{name} already has this value")
        else:
            context.output.print_to_stderr(f"{'unsetting' if value is None else 'setting'} {name}")


def _plan_steps(context: Context, planned: Sequence[tuple[Service, ServiceSpec]]) -> tuple[records.ReleaseStep, ...]:
    """Give each process its new spec: first the one-time jobs, which must succeed, and then the others."""
    processes, specs = [each for each, _ in planned], {each.name: spec for each, spec in planned}
    others = [each for each in processes if not is_unscheduled_job(each.spec)]
    running, jobs = set(map(_get_version, others)), []
    for job in (each for each, spec in planned if spec != each.spec and is_unscheduled_job(spec)):
        if not running or not is_app_process(job.spec) or _get_version(job) in running:
            jobs.append(job)
        else:
            context.output.print_to_stderr(
                f"{job.name} has another version than the running processes, so it is left for the next deployment"
            )
    after = tuple(Dependency(service=job.name, condition=DependencyCondition.COMPLETED) for job in jobs)
    steps = []
    for service in (*jobs, *others):
        spec = specs[service.name]
        verb = records.PlanAction.LEAVE if spec == service.spec else records.PlanAction.UPDATE
        step = records.ReleaseStep(verb=verb, name=service.name, spec=spec, service_id=service.id, old=service.spec)
        steps.append(step if service in jobs else replace(step, needs=after))
    return tuple(steps)


def _get_version(service: Service) -> str:
    return split_image(service.spec.task.container.image)[2]
