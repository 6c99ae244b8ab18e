"""``swarmctl why``: explains why a service, stack, task, or node isn't in its desired state, or lists all issues."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    add_json_flag,
    add_no_trunc_flag,
    argument,
)
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.paused_activities import describe_pauses
from swarmbus.kit.model.status.issues import order_by_cause
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.syntax.time_format import format_age
from swarmbus.kit.model.workloads.app_variables import has_app_process
from swarmbus.operations.stacks import list_stack_services


@declare_command(
    "why",
    "list issues, or explain why a service, stack, task, or node isn't in its desired state",
    argument(
        "ref",
        nargs="?",
        metavar="SERVICE|STACK|TASK|NODE",
        help="ID, name, or ID prefix; if omitted, list all issues in the cluster",
    ),
    add_json_flag,
    add_no_trunc_flag,
)
async def _explain_object_or_list_issues(context: Context, flags: argparse.Namespace) -> None:
    client, now = context.client, context.clock.wall()
    if flags.ref is None:
        issues = await client.issues.list(with_logs=True)
        lines = [to_json(issues)] if flags.json else list(format_issues(issues, now))
        operations = () if flags.json else await client.operations.list(stale=True)
        lines += (
            each.describe_progress() for each in operations if each.state.is_active and not each.is_abandoned(now)
        )
        with suppress(SwarmError):  # The issues matter more than this note.
            if not flags.json and (pauses := describe_pauses(await client.clusters.get(stale=True))):
                lines.append(pauses)
    else:
        reply = await _fetch_diagnosis(context, flags.ref)
        reply = replace(reply, issues=await client.issues.add_logs(reply.issues))
        if reply.noun == "stack" and not flags.json and has_app_process(await list_stack_services(context, reply.name)):
            reply = replace(reply, noun="application")
        lines = [to_json(reply)] if flags.json else list(format_diagnosis(reply, now))
        if (failed := reply.failed_task) and not flags.json and all(each.task != failed for each in reply.issues):
            lines += (f"  last log line of {failed}: {line}" for line in await client.last_log_lines(failed))
    for line in lines:
        context.output.print_message(line)


async def _fetch_diagnosis(context: Context, ref: str) -> WhyReply:
    """Diagnose an object. A volume, certificate, or other name in the list of issues gets its issues from that list."""
    try:
        reply = await context.client.why(ref)
    except NotFound:
        if (listed := await _find_listed_issues(context, ref)) is None:
            raise
        return listed
    if reply.noun != "stack" or (listed := await _find_listed_issues(context, ref)) is None:
        return reply
    # Another object has the stack's name, as the user that deploys it often does. Neither hides the other's issues.
    issues = {issue.key: issue for issue in (*reply.issues, *listed.issues)}
    return replace(reply, noun=reply.noun if listed.noun == "credential" else listed.noun, issues=(*issues.values(),))


async def _find_listed_issues(context: Context, ref: str) -> WhyReply | None:
    issues = await context.client.issues.list()
    # The issues of a stack's own objects are part of the stack's diagnosis, even if an object has the stack's name.
    if not (named := [issue for issue in issues if issue.name == ref != issue.stack]):
        return None
    keys = {key for issue in named for key in (issue.key, issue.caused_by)}
    return WhyReply(noun=named[0].kind, name=ref, issues=tuple(issue for issue in issues if issue.key in keys))


def format_issues(issues: Sequence[Issue], now: float) -> Iterator[str]:
    if not issues:
        yield "no issues"
    for issue, is_effect in order_by_cause(issues):
        since = f", for {format_age(max(0.0, now - issue.since))}" if issue.since else ""
        prefix, indent = ("  as a result: ", "    ") if is_effect else ("", "  ")
        yield f"{prefix}{format_status_message(issue.text)}{since}"
        yield from (f"{indent}last log line of {issue.task}: {line}" for line in issue.last_log_lines.splitlines())
        if issue.remedy:
            yield f"{indent}to fix: {issue.remedy}"


def format_diagnosis(reply: WhyReply, now: float) -> Iterator[str]:
    """Yield an object's issues as ``format_issues`` does, followed by the details that they don't state."""
    if reply.issues:
        yield from format_issues(reply.issues, now)
    elif not reply.findings:
        is_changing = reply.noun in {"stack", "application"} and reply.notes  # They name releases in progress.
        yield f"{reply.noun} {reply.name} {'has no issues' if is_changing else 'is in its desired state'}"
    remedies = {issue.remedy for issue in reply.issues}
    for finding in reply.findings:
        if not finding.issue or finding.refusals:
            yield from _format_finding(finding, now)
            if finding.remedy and finding.remedy not in remedies:
                yield f"  to fix: {finding.remedy}"
    for note in reply.notes:
        yield f"  {note}"


def _format_finding(finding: Issue, now: float) -> Iterator[str]:
    yield f"{finding.about} ({finding.state})"
    since = f", for {format_age(max(0.0, now - finding.since))}" if finding.since else ""
    yield f"  {'' if finding.is_final else 'waits for '}{format_status_message(finding.detail)}{since}"
    for rejection in finding.refusals:
        remedy = f"; {rejection.remedy}" if rejection.remedy and rejection.remedy != finding.remedy else ""
        yield f"    {rejection.reason}{remedy}"
    if finding.nearest is not None:
        yield f"  closest match: {finding.nearest.node_name}: {'; '.join(finding.nearest.lacks)}"


COMMANDS = (_explain_object_or_list_issues,)
