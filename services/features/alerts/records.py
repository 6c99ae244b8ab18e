"""Alerts: the receivers that are notified of the cluster's issues, and their message formats.

An alert is stored as a resource (a generic object) of a built-in extension, so that any release that supports resources
can store it. The receiver's address is stored separately in a secret, because many addresses grant access. For example,
anyone who knows a Slack webhook URL can post to the channel.

Invariant: an alert contains only the part of its address that ``redact_address`` returns.
"""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final
from urllib.parse import urlsplit

import msgspec
from msgspec import field

from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.value import Value

ALERT_KIND: Final = "swarmbus-alert"
"""Name of the extension whose resources are alerts."""
ALERT_KIND_SPEC = ExtensionSpec(
    annotations=Annotations(name=ALERT_KIND), description="alert destinations; see `swarmctl alert ls`"
)
WAIT_S = 60.0
ADDRESS_OF: Final = "swarmbus.alert"
"""Label on the secret that stores an alert's address. The value is the alert's name."""
MAIL: Final = "mailto:"
_DISCORD_PATH = re.compile(r"/api(/v\d+)?/webhooks/\d+/[^/]+(/slack)?/?")
_TELEGRAM_PATH = re.compile(r"/bot\d+(:|%3A)[^/]+/sendMessage/?", re.IGNORECASE)
_HEALTHCHECKS_PATH = re.compile(r"/[0-9a-f-]{36}|/[\w-]{22}/[\w-]+")
"""A check's UUID, or a ping key and a slug. With a suffix such as ``/fail``, a request doesn't report success."""
_TEAMS_DOMAINS = (".webhook.office.com", ".logic.azure.com", ".logic.azure.us", ".api.powerplatform.com")
_PREFIX = "alert:"
"""Prefix of an alert's resource name, because resources of all kinds share one namespace."""
_MAILS = re.compile(r"mailto:[^\s@,?:]+@[^\s@,?:]+(,[^\s@,?:]+@[^\s@,?:]+)*")
_NO_BLANK = re.compile(r"\S+")
_NAME = re.compile(r"[a-z][a-z0-9._-]{0,50}[a-z0-9]|[a-z]")


class AlertFormat(StrEnum):
    """The message format that a receiver accepts."""

    SLACK = "slack"
    """JSON with a ``text`` field, for Slack, Mattermost, and compatible services."""
    NTFY = "ntfy"
    """Plain text, with title and priority in headers."""
    JSON = "json"
    """JSON with all fields."""
    ALERTMANAGER = "alertmanager"
    """The webhook payload that Alertmanager sends to its receivers."""
    ALERTMANAGER_API = "alertmanager-api"
    """The payload that Alertmanager's own API accepts."""
    MAIL = "mail"
    DISCORD = "discord"
    TEAMS = "teams"
    """An Adaptive Card, for a Microsoft Teams workflow."""
    TELEGRAM = "telegram"
    """The ``sendMessage`` method of Telegram's Bot API. The address has the ``chat_id`` in its query."""
    HEARTBEAT = "heartbeat"
    """No notifications, but a GET request at least once a minute, for a monitor that reports when they stop."""


class Alert(Value):
    name: str
    to: str
    """The redacted address, which any user can see."""
    format: AlertFormat
    kinds: tuple[str, ...] = ()
    """Kinds of issues to report. Empty means all kinds."""
    stacks: tuple[str, ...] = ()
    """Stacks whose issues are reported. Empty means all issues, including those outside any stack."""
    wait_s: float = WAIT_S
    """How long an issue must last before it's reported."""
    notified: tuple[Issue, ...] = field(default=(), name="told")
    """The unresolved issues that the receiver has been notified of."""
    problem: str = ""
    """The reason that the last delivery failed. Empty if it succeeded."""
    failing_since: float = 0.0
    """The time when deliveries started to fail, in seconds since the epoch."""
    announced: tuple[str, ...] = ()
    """The IDs of the recent notices that the receiver has been sent."""


def is_valid_alert_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def alert_resource_name(name: str) -> str:
    return _PREFIX + name


def address_secret_name(name: str) -> str:
    """Return the name of the secret with an alert's address."""
    return f"alert-{name}"


def encode_alert_resource(alert: Alert) -> ResourceSpec:
    """Encode an alert as a resource."""
    return ResourceSpec(
        annotations=Annotations(name=alert_resource_name(alert.name)),
        kind=ALERT_KIND,
        payload=msgspec.json.encode(alert),
    )


def decode_alert(spec: ResourceSpec) -> Alert | None:
    """Decode an alert from a resource. Return None if it isn't an alert, or if this release can't decode it."""
    if spec.kind != ALERT_KIND:
        return None
    alert = decode_json_or_none(spec.payload, Alert)
    return alert if alert is not None and spec.annotations.name == alert_resource_name(alert.name) else None


def is_valid_receiver_address(address: str) -> bool:
    """Return whether an address is a valid alert receiver."""
    if address.startswith(MAIL):
        return _MAILS.fullmatch(address) is not None
    try:
        url = urlsplit(address)
        has_host = bool(url.hostname) and url.port != 0
    except ValueError:
        return False
    return has_host and url.scheme in {"http", "https"} and _NO_BLANK.fullmatch(address) is not None


def redact_address(address: str) -> str:
    """Return the part of an address that isn't secret."""
    if address.startswith(MAIL):
        return address
    url = urlsplit(address)
    return f"{url.scheme}://{url.netloc.rpartition('@')[2]}/…"


def detect_receiver_format(address: str) -> AlertFormat | None:
    """Return a receiver's format if its address determines it, or None."""
    if address.startswith(MAIL):
        return AlertFormat.MAIL
    url = urlsplit(address)
    host, path = url.hostname or "", url.path.rstrip("/")
    if is_discord_address(address):
        return AlertFormat.SLACK if path.endswith("/slack") else AlertFormat.DISCORD
    if host in {"hooks.slack.com", "hooks.slack-gov.com"}:
        return AlertFormat.SLACK
    if host.endswith(_TEAMS_DOMAINS):
        return AlertFormat.TEAMS
    if host == "api.telegram.org" or _TELEGRAM_PATH.fullmatch(path):
        return AlertFormat.TELEGRAM
    if host == "ntfy.sh":
        return AlertFormat.NTFY
    return AlertFormat.ALERTMANAGER_API if path.endswith("/api/v2/alerts") else None


def is_monitor_address(address: str) -> bool:
    """Return whether Healthchecks or Uptime Kuma counts a request to this address as a success."""
    url = urlsplit(address)
    if url.hostname == "hc-ping.com":
        return _HEALTHCHECKS_PATH.fullmatch(url.path.rstrip("/")) is not None
    return "/api/push/" in url.path and "status=up" in url.query.split("&")


def is_discord_address(address: str) -> bool:
    url = urlsplit(address)
    is_discord_host = f".{url.hostname}".endswith((".discord.com", ".discordapp.com"))
    return is_discord_host or _DISCORD_PATH.fullmatch(url.path) is not None
