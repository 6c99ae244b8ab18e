"""Formats a notification for each kind of receiver. Used by ``shell/alert_delivery.py``."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from html import escape

import msgspec
from msgspec import Struct

from swarmbus.alerts.core.notifications import AlertNotification
from swarmbus.kit.model.languages.flatten import get_json_key_aliases
from swarmbus.kit.model.status.alerts import AlertFormat
from swarmbus.kit.model.status.display_text import format_status_message
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import Need

DETAILED_ISSUES_MAX = 10
"""Number of issues that one message describes in full. Any others are listed by name."""
NAMES_MAX = 200
TEXT_MAX = 3500
"""Maximum length of a notification's text.

Slack shows about 4,000 characters, and ntfy turns a message of more than 4,096 bytes into an attachment.
"""
TITLE_MAX = 150
LOG_LINES_LENGTH_MAX = 300
ACTIVE_S = 600.0
"""How long an alert that is sent to Alertmanager stays active.

Alertmanager resolves it unless it is resent in this time.
"""
_COLOR = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_MARKUP = re.compile(r"[@\[*~#|$\\]|``|__|\b_|<!|://|www\.|^\s*(>|[-=]{2,}\s*$)", re.MULTILINE)
"""Matches text that a chat server may turn into a mention, a link, or formatting.

Underscores within names and inline code are harmless, so they aren't matched.
"""
_MENTION = re.compile(r"(?<![A-Za-z0-9])@|@(?=everyone|here)|<(?=!)", re.IGNORECASE)
_ZERO_WIDTH_SPACE = "\u200b"
_TEST = Need(kind="test", id="test", name="test", severity="warn", text="this is a test: nothing is wrong")
TEST = AlertNotification(firing=(_TEST,))


class TextNotification(Struct, frozen=True, kw_only=True):
    """A notification as a title and text."""

    title: str
    text: str
    is_bad: bool

    @property
    def title_is_first_line(self) -> bool:
        """Whether the title is the same as the first line of the text."""
        return self.title == self.text.partition("\n")[0]


class HttpNotification(Struct, frozen=True, kw_only=True):
    """A notification as an HTTP request body and headers."""

    body: bytes
    content_type: str = "application/json"
    headers: Mapping[str, str] = {}


def format_text(message: AlertNotification, cluster_name: str) -> TextNotification:
    """Format a message as text. ``cluster_name`` is the cluster's name, which is omitted if it is the default."""
    firing, resolved = message.firing, message.over
    first = format_status_message((firing or resolved)[0].text) if firing or resolved else ""
    more = len(firing or resolved) - 1
    title = first if firing else f"resolved: {first}"
    title = _truncate(title, TITLE_MAX) + (f", and {more} more" if more else "")
    name = "" if cluster_name == "default" else f"{cluster_name}: "
    return TextNotification(
        title=" ".join(_strip_control_characters(name + title).split()),
        text=_truncate(_strip_control_characters("\n".join(_format_body_lines(message))), TEXT_MAX),
        is_bad=any(issue.severity == BAD for issue in firing),
    )


def _format_body_lines(message: AlertNotification) -> Iterator[str]:
    for issue in message.firing[:DETAILED_ISSUES_MAX]:
        yield format_status_message(issue.text)
        if issue.words:
            yield f"  last log lines: {_truncate(issue.words, LOG_LINES_LENGTH_MAX)}"
        if issue.mend:
            yield f"  remedy: {issue.mend}"
    if others := message.firing[DETAILED_ISSUES_MAX:]:
        yield f"and {len(others)} more, which `swarmctl why` lists: {_format_issue_names(others)}"
    for issue in message.over[:DETAILED_ISSUES_MAX]:
        yield f"resolved: {format_status_message(issue.text)}"
    if others := message.over[DETAILED_ISSUES_MAX:]:
        yield f"also resolved: {_format_issue_names(others)}"


def _format_issue_names(issues: Iterable[Need]) -> str:
    names = list(dict.fromkeys(issue.name for issue in issues))
    return ", ".join(names[:NAMES_MAX]) + (", …" if len(names) > NAMES_MAX else "")


def _strip_control_characters(text: str) -> str:
    """Remove terminal escape sequences and control characters, which aren't allowed in headers."""
    return "".join(character for character in _COLOR.sub("", text) if character.isprintable() or character == "\n")


def _truncate(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def build_http_notification(
    kind: AlertFormat, message: AlertNotification, cluster_name: str, now: float
) -> HttpNotification:
    notification = format_text(message, cluster_name)
    match kind:
        case AlertFormat.SLACK:
            text = (
                notification.text if notification.title_is_first_line else f"{notification.title}\n{notification.text}"
            )
            return _build_json_notification(
                {"text": _format_code_block(text) if _MARKUP.search(text) else escape(text, quote=False)}
            )
        case AlertFormat.NTFY:
            lines = [line.strip() for line in notification.text.split("\n")]
            text = "\n".join(lines[notification.title_is_first_line :] or lines)
            return HttpNotification(
                body=text.encode(),
                content_type="text/plain; charset=utf-8",
                headers={
                    "Title": _encode_header_value(sanitize_email_header(notification.title)),
                    "Priority": "high" if notification.is_bad else "default",
                    "Tags": "rotating_light"
                    if notification.is_bad
                    else "warning"
                    if message.firing
                    else "white_check_mark",
                },
            )
        case AlertFormat.ALERTMANAGER:
            return _build_json_notification(_build_alertmanager_webhook(message, cluster_name, now))
        case AlertFormat.ALERTMANAGER_API:
            return _build_json_notification(
                [*_build_firing_alerts(message, cluster_name, now), *_build_resolved_alerts(message, cluster_name, now)]
            )
        case AlertFormat.JSON | AlertFormat.MAIL:
            return _build_json_notification(
                {
                    "swarm": cluster_name,
                    "at": _format_rfc3339(now),
                    "title": notification.title,
                    # Chat servers display the "text" field as the message.
                    "text": _escape_chat_mentions(notification.text),
                    "begun": [_issue_to_dict(issue) for issue in message.firing],
                    "over": [_issue_to_dict(issue) for issue in message.over],
                }
            )


def _format_code_block(text: str) -> str:
    """Return text that Slack, Mattermost, and Discord show literally: without mentions, links, or formatting."""
    unfenced = re.sub(r"`(?=`)", f"`{_ZERO_WIDTH_SPACE}", text)
    return f"```\n{_escape_chat_mentions(escape(unfenced, quote=False))}\n```"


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


def _build_alertmanager_labels(issue: Need, cluster_name: str) -> dict[str, str]:
    severity = "critical" if issue.severity == BAD else "warning"
    labels = {
        "alertname": f"swarmbus_{issue.kind}",
        "severity": severity,
        "swarm": cluster_name,
        "id": issue.id,
        "name": issue.name,
    }
    return labels | ({"stack": issue.stack} if issue.stack else {})


def _build_alertmanager_alert(issue: Need, cluster_name: str, now: float, ends_at: str) -> dict[str, object]:
    annotations = {"summary": issue.text, "description": issue.mend, "output": issue.words}
    return {
        "labels": _build_alertmanager_labels(issue, cluster_name),
        "annotations": {name: text for name, text in annotations.items() if text},
        "startsAt": _format_rfc3339(issue.since or now),
        "endsAt": ends_at,
        "generatorURL": "",
    }


def _build_firing_alerts(message: AlertNotification, cluster_name: str, now: float) -> list[dict[str, object]]:
    return [
        _build_alertmanager_alert(issue, cluster_name, now, _format_rfc3339(now + ACTIVE_S))
        for issue in (*message.firing, *message.repeated)
    ]


def _build_resolved_alerts(message: AlertNotification, cluster_name: str, now: float) -> list[dict[str, object]]:
    return [_build_alertmanager_alert(issue, cluster_name, now, _format_rfc3339(now)) for issue in message.over]


def _build_alertmanager_webhook(message: AlertNotification, cluster_name: str, now: float) -> dict[str, object]:
    never = "0001-01-01T00:00:00Z"
    alerts = [
        {
            "status": status,
            **_build_alertmanager_alert(issue, cluster_name, now, ends_at),
            "fingerprint": _compute_alert_fingerprint(issue),
        }
        for status, issues, ends_at in (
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


def _compute_alert_fingerprint(issue: Need) -> str:
    return hashlib.sha256(f"{issue.kind}\n{issue.id}".encode()).hexdigest()[:16]


def _format_rfc3339(seconds: float) -> str:
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)
    return moment.isoformat(timespec="seconds").replace("+00:00", "Z")


def _issue_to_dict(issue: Need) -> dict[str, object]:
    fields: dict[str, object] = msgspec.to_builtins(issue)
    return fields | get_json_key_aliases(fields)
