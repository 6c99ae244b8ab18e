"""Reports a database that keeps crashing, even if it recovers each time and runs for hours in between.

Failed tasks count together with the crashes inside running tasks, across all members, because a bad query follows the
primary. An update of the tasks resets the count.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue, get_service_issue_key
from swarmbus.dispatcher.core.health.remedies import format_logs_command
from swarmbus.dispatcher.core.tasks.lifecycle import exited_on_its_own, is_in_future
from swarmbus.features.databases.task_contract import CRASHES_FACT
from swarmbus.kit.model.liveness import get_task_finish_time
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Placeholder, suggest, swarmctl
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.workloads.spec_equivalence import is_task_up_to_date

CRASHES_MIN: Final = 3
WINDOW_S: Final = 7 * 86400.0
QUIET_MIN_S: Final = 3600.0
QUIET_MAX_S: Final = 2 * 86400.0
"""The issue is resolved after twice the recent interval between crashes, within these limits."""
_SHARED_FAILURE_S: Final = 10.0
"""Members whose tasks fail within this time count as one crash."""
_TIME: Final = re.compile(r"\b[0-9]{1,11}\b")


def find_restart_issue(context: IssueContext, server: Service) -> Iterator[Issue]:
    now, found = context.now, (*_iter_task_failures(context, server), *_iter_reported_crashes(context, server))
    times = sorted(at for at in found if now - at < WINDOW_S and not is_in_future(at, now))
    if len(times) < CRASHES_MIN:
        return
    if now - times[-1] > min(max(times[-1] - times[-CRASHES_MIN], QUIET_MIN_S), QUIET_MAX_S):
        return
    text = (
        f"database {server.name} keeps restarting: it crashed at least {len(times)} times, "
        f"most recently at {format_timestamp(times[-1])}"
    )
    remedy = suggest(
        "find the cause with ",
        format_logs_command(server),
        "; a process that was killed by signal 9 usually needs more memory: ",
        swarmctl("db update", server.name, "--memory", Placeholder("SIZE")),
    )
    issue = build_service_issue("service", server, WARN, text, "restarts", since=times[0], remedy=remedy)
    yield replace(issue, caused_by=get_service_issue_key(server))


def _iter_task_failures(context: IssueContext, server: Service) -> Iterator[float]:
    """A task that never became ready doesn't count, because its attempts belong to one outage."""
    failures = sorted(
        (get_task_finish_time(task), task.slot)
        for task in context.state.tasks_of_service(server.id).values()
        if task.status.ran_s and exited_on_its_own(task)
        if is_task_up_to_date(task, server, context.state.spec(server.id, task.spec_version))
    )
    last_at, last_slot = 0.0, 0
    for at, slot in failures:
        if slot == last_slot or at - last_at > _SHARED_FAILURE_S:
            last_at, last_slot = at, slot
            yield at


def _iter_reported_crashes(context: IssueContext, server: Service) -> Iterator[float]:
    for each in context.task_reports.list_reports(server, context.now) if context.task_reports else ():
        yield from map(float, _TIME.findall(each.report.facts.get(CRASHES_FACT, "")))
