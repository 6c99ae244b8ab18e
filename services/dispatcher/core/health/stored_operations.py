"""Reports stored operations that are blocked, or that failed while no command followed them.

Viewers can read these issues, so they name the step but never the error, which can contain the output of a task.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.dispatcher.core.control.stored_operations import find_user_key, list_records
from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.security.users import User, user_resource_name
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.kit.model.stored_operations import OperationRecord, OperationState
from swarmbus.kit.state.tables import Table

UNDONE_REPORTED_S: Final = 86400.0
"""How long a failure that was undone remains an issue."""


def describe_active_operations(context: IssueContext, *, subject: str = "", stack: str = "") -> Iterator[str]:
    """Yield a note for each active operation of a subject or of a stack."""
    for operation in (each.operation for each in list_records(context.state)):
        is_selected = subject in operation.scope.subjects or (stack and stack == operation.scope.stack)
        if is_selected and operation.state.is_active and not operation.is_abandoned(context.now):
            yield operation.describe_progress()


def list_operation_issues(context: IssueContext) -> list[Issue]:
    """Return the issues of all operations. Each belongs to the first of its subjects that is an existing service."""
    issues = []
    for record in list_records(context.state):
        if (problem := _find_problem(context, record)) is None:
            continue
        (severity, outcome, remedy), operation, scope = problem, record.operation, record.operation.scope
        text = f"the {scope.title} {outcome}" + (f" (last step: {operation.step})" if operation.step else "")
        since = operation.finished_at or context.state.resources[operation.id].meta.updated_at
        if service := next(filter(None, map(context.state.find_service_by_name, scope.subjects)), None):
            issues.append(
                build_service_issue("update", service, severity, text, operation.id, since=since, remedy=remedy)
            )
        else:
            name = next(iter(scope.subjects), operation.kind).rpartition(":")[2]
            issues.append(
                Issue(
                    kind="update",
                    id=operation.id,
                    name=name,
                    stack=scope.stack,
                    severity=severity,
                    since=since,
                    text=text,
                    **remedy.fields,
                )
            )
    return issues


def _find_problem(context: IssueContext, record: OperationRecord) -> tuple[str, str, Remedy] | None:
    operation, retry = record.operation, record.operation.scope.remedy
    read = suggest("read the error with ", operation.format_command("wait"))
    dismiss = suggest("; to dismiss this issue, run ", operation.format_command("cancel"))
    stop = suggest("; to leave the operation incomplete, run ", operation.format_command("cancel", "--force"))
    if operation.is_run_by_leader:
        if record.user is not None and find_user_key(context.state, record, context.now) is None:
            remedy = suggest(_suggest_access(context, record.user), stop)
            return BAD, f"is paused, because user {record.user.name} no longer has access", remedy
        goal = "undone" if operation.state is OperationState.UNDOING else "finished"
        return (
            (BAD, f"cannot be {goal}, and is being retried", suggest(read, stop)) if record.outcome.obstacle else None
        )
    if record.is_acknowledged or not (operation.state is OperationState.FAILED or operation.is_abandoned(context.now)):
        return None
    if operation.is_run_by_client:
        return WARN, "is unfinished, and its command is no longer running", suggest(retry, dismiss)
    if operation.is_incomplete:
        return BAD, "was neither finished nor undone", suggest(read, dismiss)
    if context.now - operation.finished_at < UNDONE_REPORTED_S:
        return WARN, "failed", suggest(read, "; then ", retry) if retry else read
    return None


def _suggest_access(context: IssueContext, user: User) -> Remedy:
    if context.state.find_id_by_name(Table.RESOURCE, user_resource_name(user.name)) is not None:
        return suggest("restore the user's original permissions, and run ", swarmctl("user renew", user.name))
    stacks = (argument for stack in user.stacks for argument in ("--stack", stack))
    command = swarmctl("user create", user.name, "--role", user.role.value, *stacks)
    return suggest("to continue it, run ", command, ", and remove the user afterward")
