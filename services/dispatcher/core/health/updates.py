"""Explains a service's update, and detects one that is paused, was rolled back, or left outdated tasks."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.stack_history import describe_update_owner
from swarmbus.dispatcher.core.health.canary import find_canary_stall, format_canary_commands
from swarmbus.dispatcher.core.health.context import (
    IssueContext,
    build_service_issue,
    report_finding,
)
from swarmbus.dispatcher.core.health.nodes import find_condition_issue
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer, PlacementResult
from swarmbus.dispatcher.core.health.remedies import (
    REDEPLOY_REMEDY,
    format_restart_command,
    format_rollback_command,
    has_deployments,
    suggest_registry_login,
)
from swarmbus.dispatcher.core.health.slots import INSPECTED_TASKS_MAX
from swarmbus.dispatcher.core.health.volume_issues import diagnose_volume_node
from swarmbus.dispatcher.core.local_volumes.problems import VolumeWaitReason
from swarmbus.dispatcher.core.orchestrator.lease_order import describe_update_wait
from swarmbus.dispatcher.core.permissions.protection import may_use_newer_versions
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.ids import SecretId, TaskId
from swarmbus.kit.model.liveness import is_task_active, is_update_in_progress
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.previous_release.status_parsing import is_paused_without_evidence
from swarmbus.kit.model.security.secret_fingerprints import REJECTED_FINGERPRINT_LABEL
from swarmbus.kit.model.states import UPDATES_IN_PROGRESS, TaskState, UpdateState
from swarmbus.kit.model.status.health_summary import WARN, format_update_message
from swarmbus.kit.model.status.issues import as_final
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.remedy import (
    NO_REMEDY,
    Placeholder,
    Remedy,
    get_remedy,
    join_remedies,
    suggest,
    swarmctl,
)
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.storage.local_volumes import has_mounts
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.canary import can_abort_update, is_update_held, is_waiting_for_promotion
from swarmbus.kit.model.workloads.images_in_use import describe_running_images, may_run_several_images

_PAUSED = frozenset({UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED})


def diagnose_update(view: PlannerView, service: Service, name: str, placements: PlacementAnalyzer) -> Iterator[Issue]:
    status = service.update_status
    if status is None or status.state is UpdateState.COMPLETED:
        return
    reason, is_app = get_update_reason(status), is_app_process(service.spec)
    failed = view.tasks.get(TaskId(reason.task_id))
    login = suggest_registry_login(service, failed)
    rotate = _suggest_rotating_again(view, service) if reason.code is ReasonCode.ROTATION_FAILED else NO_REMEDY
    if status.state is UpdateState.ROLLBACK_COMPLETED:
        if reason.has_failed:
            yield as_final(
                Issue(
                    about=name,
                    state=status.state.value,
                    waits_for=format_update_message(status),
                    since=status.completed_at,
                    **suggest(
                        rotate,
                        "fix the cause, and deploy again. To keep the version that runs, deploy that again, or run ",
                        format_restart_command(service) if is_app else swarmctl("service update", service.name),
                        login,
                        suggest(". For the failed task's output, run ", swarmctl("logs", reason.task_id))
                        if failed is not None and failed.status.state is not TaskState.REJECTED and not login.text
                        else NO_REMEDY,
                    ).fields,
                    failed_task=reason.task_id,
                )
            )
        return
    if reason.waiting_for_node:
        awaited = "a suitable node for a new task; the old tasks keep running until then"
        found = Issue(about=name, state=status.state.value, waits_for=awaited, since=status.started_at, is_idle=True)
        yield _describe_node_wait(view, service, found, placements)
        return
    if is_waiting_for_promotion(service) or is_paused_without_evidence(status):
        yield Issue(
            about=name,
            state=status.state.value,
            waits_for=f"user action: {status.message}",
            since=service.meta.updated_at,
            **format_canary_commands(service).fields,
        )
        return
    if status.state in UPDATES_IN_PROGRESS and (missing := describe_update_wait(view, service)):
        yield Issue(
            about=name,
            state=status.state.value,
            waits_for=f"{missing} to run: a service with a lease stops a task only while its other slots are running",
            since=status.started_at,
        )
        return
    paused = status.state in {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}
    resume, rollback = (
        suggest("resume it with ", swarmctl("service resume", service.name)),
        _suggest_rollback(view, service),
    )
    # Resuming a failed update spreads the failure, so that option comes last.
    fix = suggest(REDEPLOY_REMEDY if has_deployments(view, service) else "change the spec")
    after_failure = (*rollback, fix) if is_app else (*rollback, fix, resume)
    remedies = after_failure if reason.has_failed else (resume, suggest("change the spec"), *rollback)
    awaited = "user action" if paused else "the update to complete"
    if paused and reason.has_failed:
        awaited = describe_update_owner(view, service) or awaited
    yield Issue(
        about=name,
        state=status.state.value,
        waits_for=f"{awaited}: {format_update_message(status)}",
        since=max(status.started_at, service.meta.updated_at) if paused else status.started_at,
        **(suggest(rotate, join_remedies(", or ", remedies), login) if paused else NO_REMEDY).fields,
        failed_task=reason.task_id,
    )


def _describe_node_wait(view: PlannerView, service: Service, found: Issue, placements: PlacementAnalyzer) -> Issue:
    """Complete the finding for an update whose next task can't be scheduled."""
    rollback = _suggest_rollback(view, service)
    if held := _find_volume_wait(view, service, placements):
        remedy = join_remedies("; or ", (held.remedy, *rollback))
        return replace(found, waits_for=held.waits_for, **remedy.fields, volume=held.volume)
    placement = placements.analyze_next_task(service) or PlacementResult()
    return replace(
        found,
        **join_remedies(", or ", (*map(get_remedy, placement.rejections[:1]), *rollback)).fields,
        refusals=placement.rejections,
        nearest=placement.nearest,
    )


def _find_volume_wait(view: PlannerView, service: Service, placements: PlacementAnalyzer) -> VolumeWaitReason | None:
    """Return the reason that an outdated task can't be replaced on the node that has its volumes."""
    tasks = filter(is_task_active, view.tasks_of_service(service.id).values()) if has_mounts(service.spec.task) else ()
    outdated = islice((task for task in tasks if task.spec_version != service.spec_version), INSPECTED_TASKS_MAX)
    return next(filter(None, (diagnose_volume_node(view, service, task, placements) for task in outdated)), None)


def _suggest_rotating_again(view: PlannerView, service: Service) -> Remedy:
    """Return the start of the remedy for an undone rotation, or an empty one if no secret's value was rejected."""
    used = filter(None, (view.secrets.get(each.secret_id) for each in service.spec.task.container.secrets))
    names = sorted({each.name for each in used if REJECTED_FINGERPRINT_LABEL in each.spec.annotations.labels})
    commands = join_remedies(" or ", (swarmctl("secret rotate", name, Placeholder("FILE")) for name in names))
    return commands and (
        suggest(
            "if the new value is right, as after a database's password was changed, rotate to it again with ",
            commands,
            ". Otherwise, ",
        )
    )


def _suggest_rollback(view: PlannerView, service: Service) -> tuple[Remedy, ...]:
    """Return the remedy of a rollback, or nothing if the previous spec isn't from before the stalled update."""
    if service.previous_spec is None or not can_abort_update(service):
        return ()
    command = format_rollback_command(view, service)
    return (suggest("roll back with ", command),) if command else ()


def diagnose_mixed_images(view: PlannerView, service: Service, name: str) -> Iterator[Issue]:
    """Yield a finding if tasks run different images while no update is in progress."""
    if is_update_in_progress(service):
        return
    tasks = view.tasks_of_service(service.id).values()
    images = describe_running_images(tasks, view.get_spec_versions(service.id).values())
    if images:
        update = swarmctl("service update --image", service.spec.task.container.image, service.name)
        how = "deploy again" if is_app_process(service.spec) else suggest("redeploy its stack, or run ", update)
        yield Issue(
            about=name,
            state="runs different images",
            waits_for=f"all tasks to run the same image: {images}",
            **suggest("set the image again so that it is resolved once for all tasks: ", how).fields,
        )


def find_update_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    about, update = f"service {service.name}", service.update_status
    for finding in diagnose_update(context.view, service, about, context.placements):
        assert update is not None, "an update finding implies an update status"
        if finding.is_idle or update.state in {*_PAUSED, UpdateState.ROLLBACK_COMPLETED}:
            issue = report_finding("update", service, WARN, finding)
            failed = context.state.tasks.get(TaskId(finding.failed_task)) if update.state in _PAUSED else None
            cause = failed and find_condition_issue(context, (failed.node_id,), service.spec.task)
            message = f"its update waits for {finding.waits_for}" if finding.volume else format_update_message(update)
            yield replace(issue, text=f"{about}: {message}", caused_by=cause.key if cause else "")
    for finding in find_canary_stall(context.view, service, context.canaries, context.now):
        yield report_finding("update", service, WARN, finding, "canary-reports")
    templates = context.state.tasks.get_service_tasks(service.id).values().list_templates()
    may_differ = may_run_several_images(templates, context.state.get_spec_versions(service.id).values())
    if may_differ and (update is None or update.state not in _PAUSED):
        for finding in diagnose_mixed_images(context.view, service, about):
            yield report_finding("update", service, WARN, finding, "images")


def find_superseded_secret_issue(context: IssueContext, service: Service) -> Iterator[Issue]:
    view, name, wanted = context.view, service.name, SECRETS.used_by(service.spec)
    tasks = filter(is_task_active, view.tasks_of_service(service.id).values()) if is_update_held(service) else ()
    templates = filter(None, (view.spec(service.id, version) for version in {task.spec_version for task in tasks}))
    used = (view.secrets.get(SecretId(each)) for each in sorted(wanted.union(*map(SECRETS.used_by, templates))))
    if (old := next((each for each in used if each and each.superseded_by), None)) is None:
        return
    if old.id not in wanted:
        is_canary = service.update_status is not None and service.update_status.state is UpdateState.UPDATING
        promote, resume = (
            suggest("run ", swarmctl("service promote --full", name)),
            suggest("run ", swarmctl("service resume", name)),
        )
        remedy = promote if is_canary else resume
        remedy = suggest(remedy, suggest(", or ", swarmctl("service abort", name)) if can_abort_update(service) else "")
    elif may_use_newer_versions(view, service.spec):
        remedy = suggest("run ", format_restart_command(service))
    else:  # An operator may have written the current version.
        remedy = suggest("as an admin, pass the value to ", swarmctl("secret rotate", old.name))
    text = f"service {name} still uses version {old.number} of secret {old.name}, which was replaced"
    yield build_service_issue("service", service, WARN, text, "secret", since=old.meta.updated_at, remedy=remedy)
