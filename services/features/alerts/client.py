"""The client API for alerts."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import parse_qs, urlsplit

from swarmbus.client.connection import ControlConnection
from swarmbus.client.extensions import Extensions, Resources
from swarmbus.client.secrets_configs import Secrets
from swarmbus.features.alerts.messages import TRY, TryAlertRequest
from swarmbus.features.alerts.records import (
    ADDRESS_OF,
    ALERT_KIND,
    ALERT_KIND_SPEC,
    MAIL,
    WAIT_S,
    Alert,
    AlertFormat,
    address_secret_name,
    alert_resource_name,
    decode_alert,
    detect_receiver_format,
    encode_alert_resource,
    is_valid_alert_name,
    is_valid_receiver_address,
    redact_address,
)
from swarmbus.kit.errors import AlreadyExists, NotFound, Problem, SwarmError, reject
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Resource, Secret
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.status.issues import ISSUE_KINDS


class Alerts:
    """Creates, lists, tests, and removes alerts. Available as ``client.alerts``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._resources = Resources(connection)
        self._secrets = Secrets(connection)

    async def create(
        self,
        name: str,
        to: str,
        *,
        payload_format: AlertFormat | None = None,
        kinds: Iterable[str] = (),
        stacks: Iterable[str] = (),
        wait_s: float = WAIT_S,
    ) -> Alert:
        """Create an alert that sends issues to an ``https`` or ``mailto:`` address, which is stored as a secret.

        ``payload_format`` defaults to the format that the address implies, or JSON. With ``HEARTBEAT``, the leader
        instead requests the address every minute. Raises InvalidArgument or AlreadyExists.

        >>> alert = await swarm.alerts.create("ops", "https://hooks.slack.com/services/…")  # doctest: +SKIP
        """
        is_valid = is_valid_receiver_address(to)
        alert = Alert(
            name=name,
            to=redact_address(to) if is_valid else "",
            format=payload_format or (detect_receiver_format(to) if is_valid else None) or AlertFormat.JSON,
            kinds=tuple(kinds),
            stacks=tuple(stacks),
            wait_s=wait_s,
        )
        reject(_validate_alert(alert, to))
        with suppress(AlreadyExists):
            await Extensions(self._connection).create(ALERT_KIND_SPEC)
        try:
            await self._resources.create(encode_alert_resource(alert))
        except AlreadyExists:
            hint = f"remove it with `swarmctl alert rm {name}`, or choose another name"
            raise AlreadyExists(f"alert {name} already exists: {hint}") from None
        try:
            await self._store_address_secret(name, to)
        except SwarmError:
            await self._resources.remove(alert_resource_name(name))
            raise
        return alert

    async def list(self, *, stale: bool = False) -> tuple[Alert, ...]:
        """Return all alerts, sorted by name."""
        found = await self._resources.list(Filters(kinds=(ALERT_KIND,)), stale=stale)
        return tuple(alert for resource in found if (alert := decode_alert(resource.spec)) is not None)

    async def get(self, name: str) -> Alert:
        """Return one alert, including the open issues that it has reported. Raises NotFound."""
        found = next((alert for alert in await self.list() if alert.name == name), None)
        if found is None:
            raise NotFound(f"there is no alert {name!r}")
        return found

    async def test(self, name: str) -> str:
        """Send a test notification and return the receiver's response.

        Raises NotFound, or FailedPrecondition with the reason if delivery fails.
        """
        return (await self._connection.call(TRY, TryAlertRequest(name=name))).answer

    async def remove(self, name: str) -> Resource:
        """Remove an alert and return its resource. Raises NotFound."""
        try:
            removed = await self._resources.remove(alert_resource_name(name))
        except NotFound:
            raise NotFound(f"there is no alert {name!r}") from None
        with suppress(NotFound):
            if _is_alert_address_secret(await self._secrets.get(address_secret_name(name)), name):
                await self._secrets.remove(address_secret_name(name))
        with suppress(SwarmError):  # Removing the alert extension fails if other alerts still use it.
            await Extensions(self._connection).remove(ALERT_KIND)
        return removed

    async def _store_address_secret(self, name: str, to: str) -> None:
        """Store an address in its secret, reusing a secret that an interrupted removal left behind."""
        secret = address_secret_name(name)
        spec = SecretSpec(annotations=Annotations(name=secret, labels={ADDRESS_OF: name}), data=to.encode())
        try:
            await self._secrets.create(spec)
        except AlreadyExists:
            if not _is_alert_address_secret(await self._secrets.get(secret), name):
                raise AlreadyExists(
                    f"a secret named {secret} already exists: choose another name for the alert"
                ) from None
            await self._secrets.rotate(secret, to.encode())


def _is_alert_address_secret(secret: Secret, name: str) -> bool:
    return secret.spec.annotations.labels.get(ADDRESS_OF) == name


def _is_telegram_chat_address(address: str) -> bool:
    url = urlsplit(address)
    return url.path.lower().rstrip("/").endswith("/sendmessage") and "chat_id" in parse_qs(url.query)


def _validate_alert(alert: Alert, address: str) -> Iterable[Problem]:
    if not is_valid_alert_name(alert.name):
        hint = "use up to 52 lowercase letters, digits, dots, dashes, and underscores, starting with a letter"
        yield Problem(path="name", reason="is not a valid alert name", value=alert.name, hint=hint)
    if not alert.to:
        hint = "use an address such as https://hooks.example.org/abc or mailto:ops@example.org"
        yield Problem(path="to", reason="is not a supported address", hint=hint)
    elif (alert.format is AlertFormat.MAIL) != alert.to.startswith(MAIL):
        yield Problem(path="format", reason="does not match the address type", value=alert.format)
    elif alert.format is AlertFormat.TELEGRAM and not _is_telegram_chat_address(address):
        hint = "use https://api.telegram.org/botTOKEN/sendMessage?chat_id=CHAT"
        yield Problem(path="to", reason="is not the address of a Telegram chat", hint=hint)
    if alert.format is AlertFormat.HEARTBEAT and (alert.kinds or alert.stacks or alert.wait_s != WAIT_S):
        hint = "remove the kinds, stacks, and delay, or choose another format"
        yield Problem(path="format", reason="sends no issues, so it cannot filter them", value=alert.format, hint=hint)
    for kind in alert.kinds:
        if kind not in ISSUE_KINDS:
            yield Problem(path="kinds", reason="is not a kind of issue", value=kind, hint=", ".join(ISSUE_KINDS))
    if not 0 <= alert.wait_s <= 86400:
        yield Problem(path="wait_s", reason="must be between 0 and 1 day", value=f"{alert.wait_s:g}")
