"""Formats the commands that several remedies suggest.

Invariant: a suggested command is complete, and the cluster accepts it in its current state. Only values that the user
must choose are placeholders, such as FILE. ``tests/shell/observability/test_why_remedies.py`` runs the commands.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.stack_history import list_stack_releases
from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.dispatcher.core.health.rollback_commands import find_rollback_command
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.stored_logins import format_login_command
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.states import ROLLBACK_STATES, TaskState
from swarmbus.kit.model.status.exit_causes import suggest_missing_program_fix
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.rejection_remedies import suggest_rejection_fix
from swarmbus.kit.model.status.remedy import NO_REMEDY, Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_migration, is_unscheduled_job
from swarmbus.kit.state.view import StoreView

JOB_REMEDY = (
    "for work that runs to completion, remove the service and use --mode replicated-job, or `mode: replicated-job` in "
    "a stack file"
)
REDEPLOY_REMEDY = "fix the cause and deploy again"
FOREGROUND_REMEDY = f"run the process in the foreground (nginx: `daemon off;`); {JOB_REMEDY}"
_MOUNT_CODES = frozenset({ReasonCode.DIRECTORY_MISSING, ReasonCode.DIRECTORY_LOST, ReasonCode.HOST_VOLUME_DENIED})


def format_logs_command(service: Service) -> Remedy:
    """Name the service instead of a task, which a crash loop removes from the history within seconds."""
    return swarmctl("logs --tail 50", service.name)


def format_restart_command(service: Service) -> Remedy:
    if is_app_process(service.spec) and not is_unscheduled_job(service.spec) and (app := get_stack_name(service)):
        return swarmctl("app restart", app, "--process", service.name.removeprefix(f"{app}_"))
    return swarmctl("service update --force", service.name)


def has_deployments(view: StoreView, service: Service) -> bool:
    return bool(list_stack_releases(view, get_stack_name(service)))


def format_rollback_command(view: StoreView, service: Service) -> Remedy:
    """Return the command that undoes a service's last update, or an empty remedy if no command does."""
    previous, update = service.previous_spec, service.update_status
    if previous is None or is_retained(service.spec.annotations) or get_owner_id(service.spec):
        return NO_REMEDY
    if (command := find_rollback_command(view, service)) is not None:
        return command
    if is_migration(service, view.tasks_of_service(service.id).values()):
        return NO_REMEDY
    # After a restart, the previous spec is the same version. After a rollback, it is the version that was undone.
    is_restart = replace_task(previous, force_update=service.spec.task.force_update) == service.spec
    is_undone = update is not None and update.state in ROLLBACK_STATES
    return NO_REMEDY if is_restart or is_undone else _format_service_rollback(service)


def _format_service_rollback(service: Service) -> Remedy:
    return swarmctl("service rollback", service.name)


def with_rollback_verdict(reply: WhyReply, view: StoreView, service: Service) -> WhyReply:
    command = format_rollback_command(view, service)
    is_own = command == _format_service_rollback(service)
    return replace(reply, can_roll_back=is_own, can_roll_back_stack=bool(command) and not is_own)


def suggest_registry_login(service: Service, task: Task | None) -> Remedy:
    """Return a clause to append to the remedy of a task that couldn't pull its image from an external registry."""
    reason = None if task is None else get_status_reason(task.status)
    if reason is None or reason.code is not ReasonCode.IMAGE_UNAVAILABLE or is_in_builtin_registry(reason.subject):
        return NO_REMEDY
    command = format_login_command(reason.subject, get_stack_name(service))
    return suggest(
        "; if a login is missing or has expired, run ", command, ", or deploy again with --with-registry-auth"
    )


def suggest_memory_fix(service: Service) -> Remedy:
    if not (limit := service.spec.task.resources.limits.memory_bytes):
        return suggest("it has no memory limit, so reduce the memory use of the tasks on its node, or add memory there")
    doubled = f"{max(1, limit >> 19)}M"
    commands = (part.format_memory_command(service, doubled) for part in load_parts(HealthPart))
    command = next(filter(None, commands), swarmctl("service update --limit-memory", doubled, service.name))
    return suggest(f"reduce its memory use, or raise its limit of {limit / (1 << 20):g} MiB with ", command)


def suggest_exit_fix(service: Service, task: Task) -> Remedy:
    """Return the remedy for a task that exited or was rejected. Logs are suggested only if the task has run."""
    reason, name = get_status_reason(task.status), service.name
    code, is_app = reason.code, is_app_process(service.spec)
    if task.status.state is TaskState.COMPLETE:
        return suggest("run the process in the foreground" if is_app else FOREGROUND_REMEDY)
    if code is ReasonCode.IMAGE_UNAVAILABLE:
        update = suggest("run ", swarmctl("service update --image", Placeholder("IMAGE"), name))
        other = "deploy again" if is_app else update
        return suggest("make the image available to the nodes, or ", other, suggest_registry_login(service, task))
    if code is ReasonCode.OUT_OF_MEMORY and service.spec.task.resources.limits.memory_bytes:
        return suggest_memory_fix(service)
    if task.status.state is TaskState.REJECTED or code in _MOUNT_CODES:
        return suggest_rejection_fix(reason, name)
    remedy = suggest("fix the cause of the failure; check ", format_logs_command(service))
    if code is ReasonCode.NEVER_HEALTHY and not is_app:
        return suggest(remedy, ", or allow more time for startup with --health-start-period")
    if fix := suggest_missing_program_fix(task.status, (), is_app=is_app):
        return suggest(remedy, f"; {fix}")
    return remedy
