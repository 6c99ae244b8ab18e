"""Formats the commands that several remedies suggest.

Invariant: a suggested command is complete, and the cluster accepts it in its current state. Only values that the user
must choose are placeholders, such as FILE. ``tests/shell/test_why_remedies.py`` runs the commands.
"""

from __future__ import annotations

from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.exit_causes import suggest_missing_program_fix
from swarmbus.kit.model.status.legacy_text import get_status_reason
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.workloads.app_variables import is_app_process

FOREGROUND_REMEDY = (
    "run the process in the foreground (nginx: `daemon off;`); for work that runs to completion, use --mode "
    "replicated-job"
)


def format_logs_command(service: Service) -> str:
    """Name the service instead of a task, which a crash loop removes from the history within seconds."""
    return f"`swarmctl logs --tail 50 {service.name}`"


def format_restart_command(service: Service) -> str:
    return f"`swarmctl service update --force {service.name}`"


def suggest_exit_fix(service: Service, task: Task) -> str:
    """Return the remedy for a task that exited or was rejected. Logs are suggested only if the task has run."""
    code, name = get_status_reason(task.status).code, service.name
    if task.status.state is TaskState.COMPLETE:
        return FOREGROUND_REMEDY
    if code is ReasonCode.IMAGE_UNAVAILABLE:
        return f"make the image available to the nodes, or run `swarmctl service update --image IMAGE {name}`"
    if code is ReasonCode.OUT_OF_MEMORY and (limit := service.spec.task.resources.limits.memory_bytes):
        doubled = f"`swarmctl service update --limit-memory {max(1, limit >> 19)}M {name}`"
        return f"reduce its memory use, or raise its limit of {limit / (1 << 20):g} MiB with {doubled}"
    if task.status.state is TaskState.REJECTED:
        return "correct the service's settings, or fix the problem on the node"
    remedy = f"fix the cause of the failure; check {format_logs_command(service)}"
    if code is ReasonCode.NEVER_HEALTHY:
        return f"{remedy}, or allow more time for startup with --health-start-period"
    if fix := suggest_missing_program_fix(task.status, (), is_app=is_app_process(service.spec)):
        return f"{remedy}; {fix}"
    return remedy
