"""``swarmctl alert``: manages the alerts that send notifications about cluster problems."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import suppress

from swarmbus.cli.formatting.inspect_views import format_field_lines
from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import TableCell, TextStyle, replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    UsageError,
    add_json_flag,
    argument,
    repeatable_flag,
)
from swarmbus.features.alerts.records import WAIT_S, Alert, AlertFormat, is_monitor_address
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model import parsing
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.status.issues import ISSUE_KINDS
from swarmbus.kit.model.syntax.time_format import format_age, format_duration, format_time_ago
from swarmbus.kit.runtime.text_files import read_input_line

_FAULT_TOLERANT_MANAGERS = 3


@declare_command(
    "create",
    "create an alert",
    argument("name", metavar="NAME", help="name of the alert"),
    argument(
        "--to",
        required=True,
        metavar="ADDRESS",
        help="where to send notifications: https://… or mailto:ops@example.org; use - to read it from standard input, "
        "which hides it from other users on this host",
    ),
    argument(
        "--format",
        metavar="FORMAT",
        choices=[each.value for each in AlertFormat if each is not AlertFormat.MAIL],
        help="payload format: slack (also Mattermost), discord, teams, telegram, ntfy, json, alertmanager "
        "(Alertmanager's webhook format), alertmanager-api, or heartbeat, which only requests the address every "
        "minute, for a monitor such as Healthchecks or Uptime Kuma (default: detected from the address, otherwise json)",
    ),
    repeatable_flag(
        "--kind",
        dest="kinds",
        metavar="KIND",
        help=f"alert only on this kind of issue: {', '.join(ISSUE_KINDS)} (repeatable)",
    ),
    repeatable_flag("--stack", dest="stacks", metavar="STACK", help="alert only on issues in this stack (repeatable)"),
    argument(
        "--after",
        default=format_duration(WAIT_S),
        metavar="DURATION",
        help=f"alert only on issues that last this long (default {format_duration(WAIT_S)})",
    ),
)
async def _create_alert(context: Context, flags: argparse.Namespace) -> None:
    wait_s = parsing.parse_duration_s(flags.after, "--after")
    try:
        to = read_input_line().strip() if flags.to == "-" else flags.to
    except OSError as error:
        raise UsageError(f"cannot read the address from standard input: {error.strerror}") from None
    alert = await context.client.alerts.create(
        flags.name,
        to,
        payload_format=AlertFormat(flags.format) if flags.format else None,
        kinds=[*each.split(",") for each in flags.kinds],
        stacks=flags.stacks,
        wait_s=wait_s,
    )
    context.output.print_line(alert.name)
    if alert.format is AlertFormat.HEARTBEAT:
        await _send_first_heartbeat(context, alert)
        return
    context.output.print_to_stderr(
        f"{alert.to} will be notified of issues that last longer than {format_duration(wait_s)}, in {alert.format} format. "
        f"To test delivery, run: swarmctl alert test {alert.name}"
    )
    if not flags.format and is_monitor_address(to):
        context.output.print_to_stderr(
            "  hint: this address looks like a monitor that expects heartbeats; to send those instead, "
            f"run `swarmctl alert rm {alert.name}`, and create the alert again with --format heartbeat"
        )
        return
    with suppress(SwarmError):  # The alert exists, so the command has succeeded.
        await _suggest_heartbeat(context)


async def _send_first_heartbeat(context: Context, alert: Alert) -> None:
    """Test the alert, because a monitor may report no missed heartbeat until it has received a request."""
    try:
        await context.client.alerts.test(alert.name)
    except SwarmError as error:
        text = f"warning: {error}\n  hint: the alert was created; to try again, run `swarmctl alert test {alert.name}`"
    else:
        text = (
            f"{alert.to} accepted the first heartbeat, and gets one every minute while the cluster has a leader. "
            "This alert sends no issues."
        )
    for line in text.splitlines():
        context.output.print_to_stderr(replace_control_chars(line))


async def _suggest_heartbeat(context: Context) -> None:
    managers = await context.client.nodes.list(Filters(roles=(Role.MANAGER,)))
    alerts = await context.client.alerts.list()
    if len(managers) < _FAULT_TOLERANT_MANAGERS and all(each.format is not AlertFormat.HEARTBEAT for each in alerts):
        context.output.print_to_stderr(
            f"  hint: if {'the only' if len(managers) == 1 else 'either'} manager fails, no alert is sent; to detect "
            "that, get a URL from a monitor such as Healthchecks or Uptime Kuma, and run "
            "`swarmctl alert create NAME --format heartbeat --to URL`"
        )


@declare_command("ls", "list alerts and their delivery status", add_json_flag, aliases=("list",))
async def _list_alerts(context: Context, flags: argparse.Namespace) -> None:
    alerts = await context.client.alerts.list()
    if flags.json:
        context.output.print_line(to_json(alerts))
        return
    now = context.clock.wall()
    rows = [
        (
            each.name,
            each.to,
            each.format.value,
            _describe_filter(each),
            str(len(each.notified)),
            _format_delivery_status(each, now),
        )
        for each in alerts
    ]
    context.output.table(("NAME", "TO", "FORMAT", "FOR", "OPEN", "STATE"), rows)


def _describe_filter(alert: Alert) -> str:
    if alert.format is AlertFormat.HEARTBEAT:
        return "cluster outage"
    stacks = f"stack {', '.join(alert.stacks)}" if alert.stacks else ""
    return "; ".join(filter(None, (", ".join(alert.kinds), stacks))) or "everything"


def _format_delivery_status(alert: Alert, now: float) -> TableCell:
    if not alert.problem:
        return TableCell("ok")
    return TableCell(
        f"failing for {format_age(max(0.0, now - alert.failing_since))}: {replace_control_chars(alert.problem)}",
        TextStyle.BAD,
    )


_NAME_ARGUMENT = argument("name", metavar="NAME", help="name of the alert")


@declare_command("inspect", "show an alert and its open issues", _NAME_ARGUMENT, add_json_flag)
async def _inspect_alert(context: Context, flags: argparse.Namespace) -> None:
    alert = await context.client.alerts.get(flags.name)
    lines = (
        [to_json(alert)]
        if flags.json
        else map(replace_control_chars, _format_alert_details(alert, context.clock.wall()))
    )
    for line in lines:
        context.output.print_line(line)


def _format_alert_details(alert: Alert, now: float) -> Iterator[str]:
    yield from format_field_lines(
        [
            ("Name", alert.name),
            ("To", alert.to),
            ("Format", alert.format.value),
            ("For", _describe_filter(alert)),
            ("After", "" if alert.format is AlertFormat.HEARTBEAT else format_duration(alert.wait_s)),
            ("State", _format_delivery_status(alert, now).text),
            (
                "Open",
                tuple(
                    issue.text + (f", {format_time_ago(issue.since, now)}" if issue.since else "")
                    for issue in alert.notified
                ),
            ),
        ]
    )


@declare_command("test", "send a test notification and show the response", _NAME_ARGUMENT)
async def _send_test_alert(context: Context, flags: argparse.Namespace) -> None:
    response = await context.client.alerts.test(flags.name)
    context.output.print_line(replace_control_chars(f"delivered: {response}"))


@declare_command(
    "rm", "remove alerts", argument("names", nargs="+", metavar="NAME", help="name of an alert"), aliases=("remove",)
)
async def _remove_alerts(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    return await context.apply_to_each(flags.names, context.client.alerts.remove)


COMMANDS = (
    _create_alert,
    _list_alerts,
    _inspect_alert,
    _send_test_alert,
    _remove_alerts,
)
