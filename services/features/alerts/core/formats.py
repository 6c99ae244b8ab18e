"""Builds the HTTP request for each kind of receiver. Used by ``shell/alert_delivery.py``.

Invariant: a size limit is checked in the receiver's own unit, after all escaping.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from html import escape
from urllib.parse import parse_qsl, urlsplit

import msgspec
from msgspec.structs import replace

from swarmbus.features.alerts.core.notifications import AlertNotification
from swarmbus.features.alerts.core.text import TITLE_MAX, TextNotification, format_text
from swarmbus.features.alerts.records import AlertFormat, detect_receiver_format, is_discord_address
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import NO_REMEDY
from swarmbus.kit.model.syntax.flatten import with_issue_json_keys
from swarmbus.kit.model.text import truncate
from swarmbus.kit.model.value import FrozenStruct

SLACK_LENGTH_MAX, DISCORD_LENGTH_MAX, TELEGRAM_LENGTH_MAX = 4000, 2000, 4096
"""The limits on a chat message. They are measured in UTF-16 code units, the strictest way to count characters."""
NTFY_BYTES_MAX = 4095
"""ntfy treats a message of 4,096 bytes or more as an attachment, which many servers reject."""
TEAMS_BYTES_MAX = 24_000
"""The limit on the request body. Teams allows about 28 KB, including what it adds to the card."""
ACTIVE_S = 600.0
"""How long an alert that is sent to Alertmanager stays active.

Alertmanager resolves it unless it is resent in this time.
"""
_MARKUP = re.compile(r"[@\[*~#|$\\]|``|__|\b_|<!|://|www\.|^\s*(>|[-=]{2,}\s*$)", re.MULTILINE)
"""Matches text that a chat server may turn into a mention, a link, or formatting.

Underscores within names and inline code are harmless, so they aren't matched.
"""
_MENTION = re.compile(r"(?<![A-Za-z0-9])@|@(?=everyone|here)|<(?=!)", re.IGNORECASE)
_ZERO_WIDTH_SPACE = "\u200b"
_TEST = Issue(kind="test", id="test", name="test", severity="warn", text="this is a test: nothing is wrong")
TEST = AlertNotification(firing=(_TEST,))


class HttpNotification(FrozenStruct):
    """A notification as an HTTP request body and headers."""

    body: bytes
    content_type: str = "application/json"
    headers: Mapping[str, str] = {}
    query: str = ""
    """A parameter to add to the receiver's URL."""


def build_http_notification(
    kind: AlertFormat, message: AlertNotification, cluster_name: str, now: float, address: str
) -> HttpNotification:
    """Build the request for the receiver at ``address``."""

    fit_chat_text = partial(_fit_chat_text, message, cluster_name)

    def fit_request(build: Callable[[TextNotification], HttpNotification], bytes_max: int) -> HttpNotification:
        return build(format_text(message, cluster_name, lambda each: len(build(each).body) <= bytes_max))

    if kind is AlertFormat.JSON and detect_receiver_format(address) is AlertFormat.DISCORD:
        kind = AlertFormat.DISCORD  # `alert create` accepts JSON for any address, but Discord always rejects it.
    message = _remove_details(message) if message.is_short else message
    match kind:
        case AlertFormat.SLACK:
            length_max = DISCORD_LENGTH_MAX if is_discord_address(address) else SLACK_LENGTH_MAX
            return _build_json_notification({"text": fit_chat_text(_render_for_slack, length_max)})
        case AlertFormat.DISCORD:
            content = fit_chat_text(lambda each: _format_code_block(each.title_and_text), DISCORD_LENGTH_MAX)
            request = _build_json_notification({"content": content, "allowed_mentions": {"parse": []}})
            # Without this parameter, Discord reports success even if it doesn't save the message.
            return request if "wait" in _parse_query(address) else replace(request, query="wait=true")
        case AlertFormat.TELEGRAM:
            text = fit_chat_text(lambda each: each.title_and_text, TELEGRAM_LENGTH_MAX)
            return _build_telegram_request(text, address)
        case AlertFormat.TEAMS:
            return fit_request(_build_teams_request, TEAMS_BYTES_MAX)
        case AlertFormat.NTFY:
            return fit_request(lambda each: _build_ntfy_request(each, is_firing=bool(message.firing)), NTFY_BYTES_MAX)
        case AlertFormat.ALERTMANAGER | AlertFormat.ALERTMANAGER_API:
            build = _build_alertmanager_webhook if kind is AlertFormat.ALERTMANAGER else _build_alertmanager_api_alerts
            return _build_json_notification(build(message, cluster_name, now))
        case AlertFormat.JSON | AlertFormat.MAIL | AlertFormat.HEARTBEAT:  # The last two never post a body.
            notification = format_text(message, cluster_name)
            return _build_json_notification(
                {
                    "swarm": cluster_name,
                    "at": _format_rfc3339(now),
                    "title": notification.title,
                    # Chat servers display the "text" field as the message.
                    "text": _escape_chat_mentions(
                        notification.title_and_text if message.is_short else notification.text
                    ),
                    "begun": [_issue_to_dict(issue) for issue in message.firing],
                    "over": [_issue_to_dict(issue) for issue in message.over],
                    "notices": [_issue_to_dict(issue) for issue in message.notices],
                }
            )


def _remove_details(message: AlertNotification) -> AlertNotification:
    """Shorten each issue. Programs that receive a list of issues still get all of them."""

    def shorten(issues: tuple[Issue, ...]) -> tuple[Issue, ...]:
        return tuple(
            replace(each, text=truncate(each.text, TITLE_MAX), last_log_lines="", **NO_REMEDY.fields) for each in issues
        )

    return replace(
        message, firing=shorten(message.firing), over=shorten(message.over), repeated=shorten(message.repeated)
    )


def _fit_chat_text(
    message: AlertNotification, cluster_name: str, render: Callable[[TextNotification], str], length_max: int
) -> str:
    return render(format_text(message, cluster_name, lambda each: _count_utf16_units(render(each)) <= length_max))


def _count_utf16_units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2


def _parse_query(address: str) -> dict[str, str]:
    return dict(parse_qsl(urlsplit(address).query))


def _render_for_slack(notification: TextNotification) -> str:
    text = notification.title_and_text
    escaped = escape(text, quote=False)
    return _escape_chat_mentions(_format_code_block(escaped)) if _MARKUP.search(text) else escaped


def _build_telegram_request(text: str, address: str) -> HttpNotification:
    """Mark the whole text as preformatted, so that Telegram doesn't turn parts of it into links or mentions."""
    chat = {name: value for name, value in _parse_query(address).items() if name in {"chat_id", "message_thread_id"}}
    entity = {"type": "pre", "offset": 0, "length": _count_utf16_units(text)}
    return _build_json_notification(
        {**chat, "text": text, "entities": [entity], "link_preview_options": {"is_disabled": True}}
    )


def _build_teams_request(notification: TextNotification) -> HttpNotification:
    """Build an Adaptive Card from text runs, in which Markdown has no effect."""
    title = {"text": notification.title, "weight": "Bolder", "color": "Attention" if notification.is_bad else "Default"}
    lines = notification.text.split("\n")[notification.title_is_first_line :]
    runs = [title, *({"text": line} for line in lines if line.strip())]
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [
            {"type": "RichTextBlock", "spacing": "Small", "inlines": [{"type": "TextRun", **run}]} for run in runs
        ],
        "msteams": {"width": "Full"},
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return _build_json_notification({"type": "message", "attachments": [attachment]})


def _build_ntfy_request(notification: TextNotification, *, is_firing: bool) -> HttpNotification:
    lines = [line.strip() for line in notification.text.split("\n")]
    return HttpNotification(
        body="\n".join(lines[notification.title_is_first_line :] or lines).encode(),
        content_type="text/plain; charset=utf-8",
        headers={
            "Title": _encode_header_value(sanitize_email_header(notification.title)),
            "Priority": "high" if notification.is_bad else "default",
            "Tags": "rotating_light" if notification.is_bad else "warning" if is_firing else "white_check_mark",
        },
    )


def _format_code_block(text: str) -> str:
    """Return text that Slack, Mattermost, and Discord show literally: without links or formatting."""
    unfenced = re.sub(r"`(?=`)", f"`{_ZERO_WIDTH_SPACE}", text)
    return f"```\n{unfenced}\n```"


def _escape_chat_mentions(text: str) -> str:
    """Insert zero-width spaces into ``@name`` and ``<!channel>``, so that chat servers don't treat them as mentions.

    Email addresses and image digests are left unchanged, so that users can copy them.
    """
    return _MENTION.sub(rf"\g<0>{_ZERO_WIDTH_SPACE}", text)


def sanitize_email_header(text: str) -> str:
    """Insert a space into each ``=?`` to prevent email header injection.

    That sequence starts an RFC 2047 encoded word, which can decode to a line break and thereby add a header.
    """
    return text.replace("=?", "= ?")


def _build_json_notification(value: object) -> HttpNotification:
    return HttpNotification(body=msgspec.json.encode(value))


def _encode_header_value(text: str) -> str:
    """Encode text as a header value (RFC 2047)."""
    if text.isascii():
        return text
    from email.header import Header  # noqa: PLC0415 - imported on demand, because few alerts need header encoding

    return Header(text, "utf-8", maxlinelen=10_000).encode()


# -- Alertmanager format. It identifies an issue by its labels, so they must not change until it is resolved.


def _build_alertmanager_labels(issue: Issue, cluster_name: str) -> dict[str, str]:
    severity = "critical" if issue.severity == BAD else "warning"
    labels = {
        "alertname": f"swarmbus_{issue.kind}",
        "severity": severity,
        "swarm": cluster_name,
        "id": issue.id,
        "name": issue.name,
    }
    return labels | ({"stack": issue.stack} if issue.stack else {})


def _build_alertmanager_alert(issue: Issue, cluster_name: str, now: float, ends_at: str) -> dict[str, object]:
    annotations = {"summary": issue.text, "description": issue.remedy, "output": issue.last_log_lines}
    return {
        "labels": _build_alertmanager_labels(issue, cluster_name),
        "annotations": {name: text for name, text in annotations.items() if text},
        "startsAt": _format_rfc3339(min(issue.since or now, now)),  # An alert that ends before it starts is rejected.
        "endsAt": ends_at,
        "generatorURL": "",
    }


def _build_alertmanager_api_alerts(message: AlertNotification, cluster_name: str, now: float) -> object:
    return [
        _build_alertmanager_alert(issue, cluster_name, now, _format_rfc3339(ends_at))
        for issues, ends_at in (
            # Alertmanager doesn't forward an alert that never fired. It expires a notice, which isn't repeated.
            ((*message.firing, *message.repeated, *message.notices), now + ACTIVE_S),
            ((*message.superseded, *message.over), now),
        )
        for issue in issues
    ]


def _build_alertmanager_webhook(message: AlertNotification, cluster_name: str, now: float) -> object:
    never = "0001-01-01T00:00:00Z"
    alerts = [
        {
            "status": status,
            **_build_alertmanager_alert(issue, cluster_name, now, ends_at),
            "fingerprint": _compute_alert_fingerprint(issue),
        }
        for status, issues, ends_at in (
            # List superseded issues before firing ones, because a superseded issue has the same fingerprint as the
            # issue that replaces it.
            ("resolved", message.superseded, _format_rfc3339(now)),
            ("firing", message.firing, never),
            ("resolved", message.over, _format_rfc3339(now)),
        )
        for issue in issues
    ]
    common = {"swarm": cluster_name}
    return {
        "version": "4",
        "groupKey": f'{{}}:{{swarm="{cluster_name}"}}',
        "truncatedAlerts": 0,
        "status": "firing" if message.firing else "resolved",
        "receiver": "swarmbus",
        "groupLabels": common,
        "commonLabels": common,
        "commonAnnotations": {},
        "externalURL": "",
        "alerts": alerts,
    }


def _compute_alert_fingerprint(issue: Issue) -> str:
    return hashlib.sha256(f"{issue.kind}\n{issue.id}".encode()).hexdigest()[:16]


def _format_rfc3339(seconds: float) -> str:
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)
    return moment.isoformat(timespec="seconds").replace("+00:00", "Z")


def _issue_to_dict(issue: Issue) -> dict[str, object]:
    fields: dict[str, object] = msgspec.to_builtins(issue)
    fields.pop("commands", None)  # They aren't stored, so a resolved issue would lack them.
    return with_issue_json_keys(fields)
