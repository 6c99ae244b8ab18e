"""``swarmctl why``: explains why a service, task, or node isn't in its desired state, or lists all issues."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.parser import CommandParser, add_json_flag
from swarmbus.kit.messages.diagnosis import Finding, WhyReply
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.languages.time_format import format_age
from swarmbus.kit.model.status.display_text import format_status_message
from swarmbus.kit.model.status.issues import order_by_cause


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "ref",
        nargs="?",
        metavar="SERVICE|TASK|NODE",
        help="ID, name, or ID prefix; if omitted, list all issues in the cluster",
    )
    add_json_flag(parser)


async def _explain_object_or_list_issues(context: Context, flags: argparse.Namespace) -> None:
    if flags.ref is None:
        issues = await context.client.issues.list(with_logs=True)
        lines = (
            [to_json(issues)] if flags.json else map(replace_control_chars, format_issues(issues, context.clock.wall()))
        )
        for line in lines:
            context.output.print_line(line)
        return
    reply = await context.client.why(flags.ref)
    if flags.json:
        context.output.print_line(to_json(reply))
    else:
        for line in format_diagnosis(reply, context.clock.wall()):
            context.output.print_line(replace_control_chars(line))
        failed = next((finding.failed_task for finding in reply.findings if finding.failed_task), "")
        for line in await context.client.last_log_lines(failed) if failed else ():
            context.output.print_line(replace_control_chars(f"  last log line of {failed}: {line}"))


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
    if not reply.findings:
        yield f"{reply.noun} {reply.name} is in its desired state"
    for finding in reply.findings:
        yield from _format_finding(finding, now)
    for note in reply.notes:
        yield f"  {note}"


def _format_finding(finding: Finding, now: float) -> Iterator[str]:
    yield f"{finding.about} ({finding.state})"
    since = f", for {format_age(max(0.0, now - finding.since))}" if finding.since else ""
    yield f"  waits for {format_status_message(finding.waits_for)}{since}"
    for rejection in finding.refusals:
        remedy = f"; {rejection.remedy}" if rejection.remedy and rejection.remedy != finding.remedy else ""
        yield f"    {rejection.reason}{remedy}"
    if finding.nearest is not None:
        yield f"  closest match: {finding.nearest.node_name}: {'; '.join(finding.nearest.lacks)}"
    if finding.remedy:
        yield f"  to fix: {finding.remedy}"


COMMANDS = (
    Command(
        name="why",
        summary="list issues, or explain why a service, task, or node isn't in its desired state",
        arguments=_add_arguments,
        run=_explain_object_or_list_issues,
    ),
)
