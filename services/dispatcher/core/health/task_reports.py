"""Turns the results of a service's status command and its killed processes into issues.

Invariants:

- These issues are warnings, and never mark a service as unavailable, so they neither fail nor delay a deployment.
- An issue's ID depends only on the service and the warning's code, so a new task or leader doesn't repeat an alert.
- Text that a task wrote is attributed to its service, so that it can't pass for the cluster's own advice.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.dispatcher.core.health.remedies import format_logs_command, suggest_memory_fix
from swarmbus.dispatcher.core.metrics.task_reports import FAILING, STALE, ReceivedResult
from swarmbus.kit.features import load_parts
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Remedy, suggest
from swarmbus.kit.model.syntax.time_format import format_age
from swarmbus.kit.model.workloads.task_reports import WARNINGS_MAX


def find_status_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield one issue per warning code, and one if any task has no current report."""
    if context.task_reports is None:
        return
    results = context.task_reports.list_results(service.id)
    warnings: dict[str, Issue] = {}
    for _, received in results:
        for warning in () if received.result.report is None else received.result.report.warnings:
            if warning.code not in warnings and len(warnings) < WARNINGS_MAX:
                warnings[warning.code] = build_service_issue(
                    "service",
                    service,
                    WARN,
                    f"service {service.name} reports: {warning.message}",
                    f"status:{warning.code}",
                    since=received.since[warning.code],
                    remedy=_build_reported_remedy(context, service, warning.remedy)
                    if warning.remedy
                    else _format_logs_remedy(service),
                )
    yield from warnings.values()
    problems = (_describe_missing_report(context, service, task, received) for task, received in results)
    if (problem := next(filter(None, problems), None)) is not None:
        yield problem


def find_memory_kill_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    if context.task_reports and (kills := list(context.task_reports.list_memory_kills(service.id, context.now))):
        count, since = sum(each.count for each in kills), min(each.since for each in kills)
        text = (
            f"service {service.name} keeps running, but the kernel killed {count} of its processes for lack of memory"
        )
        remedy = suggest_memory_fix(service)
        yield build_service_issue("service", service, WARN, text, "memory-kills", since=since, remedy=remedy)


def _describe_missing_report(
    context: IssueContext, service: Service, task: Task, received: ReceivedResult
) -> Issue | None:
    if received.result.error:
        text = f"service {service.name} has a failing status command: {received.result.error}"
        remedy = suggest(f"run the command in task {task.id} with `swarmctl exec`, or ", _format_logs_remedy(service))
        return build_service_issue(
            "service", service, WARN, text, "status", since=received.since[FAILING], remedy=remedy
        )
    if received.result.is_stale:
        age = format_age(context.now - received.written_at)
        text = f"service {service.name} hasn't updated its status report for {age}"
        remedy = _format_logs_remedy(service)
        return build_service_issue("service", service, WARN, text, "status", since=received.since[STALE], remedy=remedy)
    return None


def _format_logs_remedy(service: Service) -> Remedy:
    return suggest("find the cause with ", format_logs_command(service))


def _build_reported_remedy(context: IssueContext, service: Service, text: str) -> Remedy:
    """Return a task's advice. It has commands only if the leader builds the same advice for this service."""
    known = (*part.list_report_remedies(context.view, service) for part in load_parts(HealthPart))
    return suggest("the service suggests: ", next((each for each in known if each.text == text), text))
