"""Restores an earlier release of a stack, as a new release.

Invariant: a rollback never reruns a one-time service, restores a secret, or drops an access control without an explicit
option. A rollback of code keeps an application's settings, scale, and variables, except those that were built in.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.rendering import render_routes, render_variables
from swarmbus.kit.model.objects import Config, Secret, Service
from swarmbus.kit.model.port_protections import describe_kept_protections, keep_protections
from swarmbus.kit.model.previous_release.version_labels import without_version_labels
from swarmbus.kit.model.releases import records
from swarmbus.kit.model.releases.remedies import suggest_history, suggest_rollback
from swarmbus.kit.model.releases.steps import resolve_secret_and_config_ids
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.admin_only import AdminOnly
from swarmbus.kit.model.security.registry_logins import find_repository_login, is_same_registry, with_login
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.syntax.image_names import is_immutable_reference
from swarmbus.kit.model.workloads.app_domains import without_domains
from swarmbus.kit.model.workloads.app_variables import get_app_variables, is_app_process, without_app_variables
from swarmbus.kit.model.workloads.chosen_port import find_site, with_chosen_port
from swarmbus.kit.model.workloads.service_size import is_same_size, with_size_of
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only
from swarmbus.operations.apps import fetch_app, with_pending_changes
from swarmbus.operations.confinement import keep_confinement
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_secrets_and_configs, list_stack_services, select_current_versions
from swarmbus.releases.core.port_changes import list_port_conflicts
from swarmbus.releases.core.rollout.rollback import may_have_converted_data
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.preparation import to_release_steps
from swarmbus.releases.workflows.deploying.turns import cancel_preparations
from swarmbus.releases.workflows.planning.admission import admit_plan
from swarmbus.releases.workflows.planning.dropped_settings import check_dropped_settings
from swarmbus.releases.workflows.planning.handovers import fetch_volume_notices
from swarmbus.releases.workflows.planning.order import hand_over_first, takes_over
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, ServiceStep, format_access, plan_services
from swarmbus.releases.workflows.planning.providers import StackState, restore_attachments
from swarmbus.releases.workflows.planning.recovered_settings import keep_recovered_settings
from swarmbus.releases.workflows.rollback.rollback_data import RollbackGuard
from swarmbus.releases.workflows.rollback.rollback_settings import restore_build_inputs, roll_back_settings
from swarmbus.releases.workflows.rollback.rollback_target import RollbackTarget, TargetSearch
from swarmbus.spec.stack.file import StackFile


async def roll_back_stack(
    deployment: Deployment, stack: str, to: str, *, is_app: bool = False, is_dry_run: bool = False
) -> DeploymentPlan:
    """Restore the previous release, or the one with the number or version ``to``, and return the changes.

    A dry run prints the same warnings, and changes nothing.
    """
    context = deployment.context
    context.output.on_interrupt = "interrupted: no service was changed"
    await deployment.check_is_current(stack)
    if to and not is_dry_run:
        with suppress(FailedPrecondition):  # Another user's deployment must not delay this, and fails on its own.
            await cancel_preparations(context, stack)
    elif not is_dry_run and await cancel_preparations(context, stack):
        reason = "the last deployment had not started its release"
        return _skip(deployment, stack, reason, _format_repeat_hint(stack, is_app=is_app))
    services = await list_stack_services(context, stack, with_retained=True)
    existing = [each for each in services if not is_retained(each.spec.annotations)]
    history = await context.client.releases.list(stack)
    if not existing and not (history and history[-1].state is records.ReleaseState.FAILED):
        only_retained = f"stack {stack} has only retained services, which a rollback never changes"
        raise FailedPrecondition(only_retained) if services else NotFound(f"there is no stack {stack!r}")
    search = TargetSearch(context, history, existing, {each.name for each in services if each not in existing})
    if not to and await search.follows_rejection():
        if not is_dry_run:
            await context.client.releases.report_rejection(stack, is_handled=True)
        return _skip(
            deployment,
            stack,
            "your last deployment was rejected or superseded",
            _format_repeat_hint(stack, is_app=is_app),
        )
    if undone := await roll_back_settings(deployment, history, to, is_dry_run=is_dry_run):
        return undone
    found = await (search.find_named(to) if to else search.find_previous())
    if found is None:
        missing = NotFound(f"{stack} has no {f'release or version {to}' if to else 'previous version'}")
        other = "" if is_app else "; `swarmctl service rollback` undoes the last update of one service"
        missing.add_note(f"{suggest_history(stack, is_app=is_app)} lists its releases{other}")
        raise missing
    number, target = found.number, found.plan
    inputs = await restore_build_inputs(context, history, number)
    with with_pending_changes(stack, inputs):
        steps = await _plan_restore(deployment, found, existing)
    active = [each.number for each in history if each.state.is_active]
    if active and not to and all(each.verb is records.PlanAction.LEAVE for each in steps):
        hint = f"to cancel that release, run {suggest_rollback(stack, is_app=is_app, to=number)}"
        return _skip(deployment, stack, f"release {active[-1]} is still in progress", hint)
    for line in _describe_restore(found, steps, is_app=is_app):
        context.output.print_to_stderr(line)
    if inputs:
        names = ", ".join(entry.describe() for entry in inputs.entries)
        context.output.print_to_stderr(f"restoring {names} too, because the build of release {number} depends on that")
    plan = await admit_plan(
        context.client,
        DeploymentPlan(stack=stack, steps=steps),
        StackFile(name=stack, services=()),
        None,
        is_confirmed=deployment.options.drops_settings,
    )
    await _report_side_effects(context, plan, search, is_dry_run=is_dry_run)
    release = records.ReleasePlan(
        stack=stack,
        source=f"rollback to {number}",
        file=target.file,
        restores=number,
        change=inputs,
        check_path=target.check_path,
        is_path_chosen=target.is_path_chosen,
        steps=to_release_steps(plan.steps),
        built=tuple(step.name for step in steps if step.spec is not None and is_app_process(step.spec)),
        is_app=is_app,
        is_rollback=True,
    )
    if is_dry_run:
        await _warn_about_author(context, stack, number)
    else:
        await deployment.release(release)
    return plan


async def _warn_about_author(context: Context, stack: str, number: int) -> None:
    """Only the start of a release checks its author's permissions, so a dry run can't report the result."""
    if author := (await context.client.releases.get(stack, number)).untrusted_author:
        context.output.print_to_stderr(
            f"warning: operator {author} may have written release {number}, so the cluster rejects this rollback if "
            "it makes a change that they may not make"
        )


async def _report_side_effects(
    context: Context, plan: DeploymentPlan, search: TargetSearch, *, is_dry_run: bool
) -> None:
    for line in () if is_dry_run else (*format_access(plan, only_new=True), *(f"warning: {x}" for x in plan.remarks)):
        context.output.print_to_stderr(line)
    for notice in await fetch_volume_notices(context.client, plan.steps):
        context.output.print_to_stderr(notice)
    for canceled in await search.list_canceled({step.name: step.spec for step in plan.steps if step.spec is not None}):
        context.output.print_to_stderr(
            f"warning: {plan.stack}: this rollback cancels release {canceled}, which is in progress"
        )


def _skip(deployment: Deployment, stack: str, reason: str, hint: str) -> DeploymentPlan:
    """Start no release, because even one that changes nothing would supersede a release in progress."""
    deployment.is_skipped, deployment.context.output.on_interrupt = True, ""
    for line in _describe_no_change(stack, reason, hint):
        deployment.context.output.print_to_stderr(line)
    return DeploymentPlan(stack=stack, steps=())


def _describe_no_change(stack: str, reason: str, hint: str) -> tuple[str, str]:
    return f"warning: {stack}: nothing to undo: {reason}, so this rollback changes no service", f"  hint: {hint}"


def _format_repeat_hint(stack: str, *, is_app: bool) -> str:
    return f"to restore an earlier version, run {suggest_rollback(stack, is_app=is_app)} again"


def _describe_restore(found: RollbackTarget, steps: Sequence[ServiceStep], *, is_app: bool) -> Iterator[str]:
    stack, changed = found.plan.stack, [each for each in steps if each.verb is not records.PlanAction.LEAVE]
    if found.failure and not changed:
        yield from _describe_no_change(stack, found.failure, _format_repeat_hint(stack, is_app=is_app))
        return
    yield f"{stack}: rolling back to release {found.number} ({found.plan.source})"
    recorded = found.plan.specs
    pairs = ((recorded[each.name], each.spec) for each in steps if each.spec and each.name in recorded)
    if names := {
        name for old, new in pairs for name, _ in get_app_variables(old).items() ^ get_app_variables(new).items()
    }:
        yield f"warning: these variables differ from release {found.number}, and keep their current values: {', '.join(sorted(names))}"
    if kept := sorted(found.one_time):
        yield f"these services run only once, so they stay as they are: {', '.join(kept)}"
    for name, image in ((each.name, each.spec.task.container.image) for each in changed if each.spec is not None):
        if image and not is_immutable_reference(image):
            yield (
                f"warning: {name}: release {found.number} recorded no digest for {image}, so if that tag has been "
                "rebuilt, the rollback cannot restore the earlier image; to keep each build, use `swarmctl image push`"
            )


async def _plan_restore(
    deployment: Deployment, found: RollbackTarget, existing: Sequence[Service]
) -> tuple[ServiceStep, ...]:
    number, target, latest = found.number, found.plan, found.latest
    context, note = deployment.context, deployment.context.output.print_to_stderr
    current, payloads = {each.name: each.spec for each in existing}, await list_secrets_and_configs(context.client)
    stored, newest = {each.id for each in payloads}, select_current_versions(payloads)
    variables = await fetch_app(context.client, target.stack)
    lasting = {name: spec for name, spec in target.specs.items() if name not in found.one_time}
    recorded = {name: spec for name, spec in lasting.items() if name not in found.untouched}
    recorded = await keep_confinement(context, target.stack, recorded, current)
    admin_only, advice = await fetch_admin_only(context, recorded.values()), _format_redeploy_hint(number, target)
    untrusted = _find_untrusted(admin_only, recorded, current, payloads)
    if untrusted and await context.is_admin() and (reason := await describe_operator_access(context, target.stack)):
        error = FailedPrecondition(f"cannot roll back, because {untrusted} would become admin-only, and {reason}")
        error.add_note(advice)
        raise error
    specs, networks = [], {each.id for each in await context.client.networks.list()}
    data = RollbackGuard(deployment, existing, target.stack, number)
    attached = await restore_attachments(context, [*recorded.values()], StackState(target.stack, current, variables))
    for name, spec in zip(recorded, attached, strict=True):
        if any(each.target not in networks for each in spec.task.networks):
            error = FailedPrecondition(f"cannot roll back, because a network that {name} used was removed")
            error.add_note(advice)
            raise error
        retained = {("config", each.config_name) for each in spec.task.container.configs if each.config_id in stored}
        ids = {key: each.id for key, each in newest.items() if key not in retained}
        for config in (each for each in spec.task.container.configs if each.config_id not in stored):
            note(
                f"warning: {name} gets the current version of config {config.config_name}, because its own was removed"
            )
        restored = resolve_secret_and_config_ids(without_version_labels(spec), ids)
        restored = (
            render_variables(without_app_variables(restored), variables, admin_only)
            if is_app_process(spec)
            else restored
        )
        restored = await data.keep(restored)
        if name in current:
            restored = _keep_current_settings(
                deployment, without_domains(restored), without_domains(current[name]), latest.get(name)
            )
        specs.append(restored)
    replaced = [each for each in existing if each.name not in found.one_time]
    kept = [each for each in replaced if each.name in found.untouched and each.name in lasting]
    unmet = await _find_incomplete(context, found.one_time, existing)
    site = find_site(list(lasting.values()))
    if site is not None and site.annotations.name in recorded:
        specs = render_routes(with_chosen_port(specs, variables.environment), variables, admin_only)
    adapted = await keep_recovered_settings(context, specs, current)
    planned = plan_services(adapted, [each for each in replaced if each not in kept], prune=True)
    steps = (*map(_build_leave_step, kept), *(_make_startable(each, unmet, existing) for each in planned))
    data.check(steps)
    return await _order_restore(deployment, steps, latest)


def _build_leave_step(service: Service) -> ServiceStep:
    verb, spec = records.PlanAction.LEAVE, service.spec
    return ServiceStep(verb=verb, name=service.name, service_id=service.id, old=spec, spec=spec)


async def _find_incomplete(context: Context, names: Collection[str], existing: Sequence[Service]) -> set[str]:
    """Return the one-time services that are missing, or whose newest task hasn't completed."""
    ids = {each.id: each.name for each in existing if each.name in names}
    tasks = await context.client.tasks.list(Filters(service_ids=tuple(ids))) if ids else ()
    newest = {ids[each.service_id]: each.status.state for each in sorted(tasks, key=lambda x: x.meta.created_at)}
    return {name for name in names if newest.get(name) is not TaskState.COMPLETE}


def _make_startable(step: ServiceStep, unmet: Collection[str], existing: Sequence[Service]) -> ServiceStep:
    """Return a step whose new tasks have their registry's login, and wait for no job that the rollback leaves."""
    spec, old = step.spec, step.old
    if spec is None or (old is not None and is_same_work(old, spec)):
        return step
    if old is None or not is_same_registry(old, spec):  # Releases don't retain logins.
        known = (x for each in existing for x in (each.spec, each.previous_spec) if x is not None)
        spec = with_login(spec, find_repository_login(spec.task.container.image, known))
    return replace(step, spec=replace(spec, depends_on=tuple(x for x in spec.depends_on if x.service not in unmet)))


async def _order_restore(
    deployment: Deployment, steps: Sequence[ServiceStep], latest: Mapping[str, ServiceSpec]
) -> tuple[ServiceStep, ...]:
    """Return the steps in order, without the removals that the restored release doesn't need."""
    context, note = deployment.context, deployment.context.output.print_to_stderr
    # A process that the release lacks would keep running newer code.
    unlisted = [
        step for step in steps if step.old and not (step.spec or deployment.options.prune or is_app_process(step.old))
    ]
    for step in tuple(unlisted):
        taker = next((each for each in steps if takes_over(each, step, steps)), None)
        if step.name in latest and taker is not None:
            needed = "port" if list_port_conflicts(step.old, taker.spec) else "data"
            note(
                f"warning: {step.name} is not in that release, and is removed, because that release needs its {needed}"
            )
            unlisted.remove(step)
        else:
            note(f"warning: {step.name} is not in that release, and keeps running; use --prune to remove it")
    ordered = hand_over_first([step for step in steps if step not in unlisted])
    for warning in await check_dropped_settings(context, ordered, is_allowed=deployment.options.drops_settings):
        note(f"warning: {warning}")
    return ordered


def _format_redeploy_hint(number: int, target: records.ReleasePlan) -> str:
    history = suggest_history(target.stack, is_app=target.is_app, number=number)
    if target.built or target.is_app:
        return f"check out the source code of release {number}, and run `swarmctl deploy`; {history} names its version"
    return (
        f"save the stack file that {history} prints, set its images to the listed ones, and run "
        f"`swarmctl stack deploy -c FILE {target.stack}`, which also creates the file's networks"
    )


def _find_untrusted(
    admin_only: AdminOnly,
    recorded: Mapping[str, ServiceSpec],
    current: Mapping[str, ServiceSpec],
    payloads: Sequence[Secret | Config],
) -> str:
    """Name an object that would become admin-only with state that the release didn't give it, if there is one."""
    containers = [spec.task.container for spec in recorded.values()]
    ids = {use.secret_id for each in containers for use in each.secrets} | {
        use.config_id for each in containers for use in each.configs
    }
    changed = (key for key, each in select_current_versions(payloads).items() if each.id not in ids)
    names = [f"{kind} {name}" for kind, name in changed if (kind, name.lower()) in admin_only.newly_trusted]
    return min((*names, *admin_only.find_promoted(recorded.values(), current)), default="")


def _keep_current_settings(
    deployment: Deployment, spec: ServiceSpec, current: ServiceSpec, deployed: ServiceSpec | None
) -> ServiceSpec:
    """Return a restored spec with the size that a user chose, and with the current protections of its ports."""
    name, note = spec.annotations.name, deployment.context.output.print_to_stderr
    if is_app_process(spec) or deployed is None or not is_same_size(deployed, current):
        spec = with_size_of(spec, current)
    if not deployment.options.drops_settings and (kept := describe_kept_protections(spec, current)):
        note(f"{kept}; --drop-settings rolls that back too")
        spec = keep_protections(spec, current)
    if not is_app_process(spec) and may_have_converted_data(spec, current):
        note(f"warning: {name} returns to an earlier image, but its data is not restored")
    return spec
