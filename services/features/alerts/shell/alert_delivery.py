"""Delivers notifications to alert receivers over HTTP or by email.

Invariants: every attempt has a timeout, and error messages never contain the secret parts of a receiver's address.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Callable
from urllib.parse import unquote, unquote_plus, urlsplit

from msgspec.structs import replace

from swarmbus.features.alerts.core.formats import TEST, HttpNotification, build_http_notification
from swarmbus.features.alerts.core.notifications import AlertNotification
from swarmbus.features.alerts.core.proxies import ProxySettings, select_proxy
from swarmbus.features.alerts.core.text import format_text
from swarmbus.features.alerts.messages import AlertDestination
from swarmbus.features.alerts.records import MAIL, AlertFormat
from swarmbus.features.alerts.shell.failures import RESPONSE_LENGTH_MAX, ContentRejected, DeliveryFailed
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.http_client import BadResponse, ProxyFailed, format_basic_credentials, send_request
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tls import create_client_context

ATTEMPT_S = 15.0
SMTP_STEP_FRACTION = 2 / 3
"""The timeout for each SMTP operation, as a fraction of the attempt's timeout."""
CONTENT_STATUSES = frozenset({400, 403, 406, 413, 422, 431})
"""The HTTP statuses with which a receiver, or a firewall in front of it, rejects a message's size or content."""
_TEAMS_ERROR = re.compile(rb"Teams endpoint returned HTTP error (\d{3})")
"""Matches the error that an Office 365 connector reports in the body of a response with status 200."""
_IGNORED_HEARTBEAT = re.compile(rb'OK \((not found|rate limited)\)|\{\s*"ok"\s*:\s*false')
"""Matches the bodies with which Healthchecks and Uptime Kuma reject a request, even with status 200."""
SECRET_MIN = 4
"""Minimum length of a part of the receiver's URL that is redacted from the receiver's response.

Redacting shorter strings would remove unrelated letters throughout the response.
"""


class NotificationTransport:
    def __init__(
        self,
        clock: Clock,
        context: Callable[[], ssl.SSLContext] = create_client_context,
        *,
        attempt_s: float = ATTEMPT_S,
        proxies: ProxySettings | None = None,
    ) -> None:
        """``context`` creates the TLS context with the trusted CAs. ``attempt_s`` is the timeout for each attempt."""
        self._attempt_s = attempt_s
        self._clock = clock
        self._context = context
        self._proxies = proxies or ProxySettings()

    async def send(self, kind: AlertFormat, to: AlertDestination, message: AlertNotification) -> str:
        """Deliver a notification and return the receiver's response. Raises DeliveryFailed on failure.

        If the receiver rejects the notification, a short form of it is sent instead.
        """
        try:
            return await self._attempt_delivery(kind, to, message)
        except ContentRejected as rejection:
            # For a test notification, raise the error, so that the user sees that the receiver rejected the content.
            if message is TEST or kind is AlertFormat.HEARTBEAT:
                raise
            Log("alerts").warning("notification rejected, sending a short form", cause=str(rejection))
        short = replace(message, is_short=True)
        return await self._attempt_delivery(kind, to, short)

    async def _attempt_delivery(self, kind: AlertFormat, to: AlertDestination, message: AlertNotification) -> str:
        try:
            async with asyncio.timeout(self._attempt_s):
                if kind is AlertFormat.MAIL:
                    return await self._send_email(to, message)
                return await self._send_http_request(kind, to.address, message, to.cluster_name)
        except ProxyFailed as error:
            raise DeliveryFailed(str(error)) from None
        except TimeoutError:
            raise DeliveryFailed(f"the alert receiver did not respond within {self._attempt_s:g} s") from None
        except ssl.SSLCertVerificationError as error:
            raise DeliveryFailed(f"the alert receiver's certificate is not trusted: {error.verify_message}") from None
        except OSError as error:
            raise DeliveryFailed(f"the alert receiver is unreachable: {error.strerror or error}") from None
        except UnicodeError:
            raise DeliveryFailed(
                "the alert's address, user name, or password contains unsupported characters"
            ) from None
        except ValueError:
            raise DeliveryFailed("cannot send the alert: the address is invalid") from None

    async def _send_http_request(
        self, kind: AlertFormat, address: str, message: AlertNotification, cluster_name: str
    ) -> str:
        url, is_heartbeat = urlsplit(address), kind is AlertFormat.HEARTBEAT
        post = (
            HttpNotification(body=b"")
            if is_heartbeat
            else build_http_notification(kind, message, cluster_name, self._clock.wall(), address)
        )
        headers = dict(post.headers)
        if url.username is not None:
            headers["Authorization"] = format_basic_credentials(url)
        proxy = select_proxy(self._proxies, address)
        try:
            response = await send_request(
                "GET" if is_heartbeat else "POST",
                url._replace(query="&".join(filter(None, (url.query, post.query)))).geturl(),
                self._context() if url.scheme == "https" else None,
                body=post.body,
                content_type=post.content_type,
                more_headers=headers,
                proxy=proxy,
            )
        except BadResponse:
            raise DeliveryFailed("the alert receiver's response is not valid HTTP, or the address is invalid") from None
        response_text = _redact_url_secrets(" ".join(response.body.decode(errors="replace").split()), address)[
            :RESPONSE_LENGTH_MAX
        ]
        status = response.status
        if kind is AlertFormat.TEAMS and (relayed := _TEAMS_ERROR.search(response.body)):
            status = int(relayed[1])
        if not 200 <= status < 300:
            failure = ContentRejected if status in CONTENT_STATUSES else DeliveryFailed
            sender = "the alert receiver or the proxy" if proxy and url.scheme == "http" else "the alert receiver"
            raise failure(f"{sender} returned status {status}" + (f": {response_text}" if response_text else ""))
        if is_heartbeat and _IGNORED_HEARTBEAT.match(response.body):
            raise DeliveryFailed(f"the monitor ignored the request: {response_text}")
        if kind is AlertFormat.TEAMS and status == 202:
            return "202 (the workflow runs afterward and can still fail: check that the card appears in Teams)"
        return f"{status} {response_text}".strip()

    async def _send_email(self, to: AlertDestination, message: AlertNotification) -> str:
        if not to.mail.server:
            raise DeliveryFailed(
                "the cluster has no email server: swarmctl cluster update --mail-server URL --mail-from ADDRESS"
            )
        from swarmbus.features.alerts.shell.email_delivery import build_email, submit_email  # noqa: PLC0415 - few clusters send email

        recipients = to.address.removeprefix(MAIL)
        email = build_email(format_text(message, to.cluster_name), to.mail.sender, recipients, self._clock.wall())
        step_s = self._attempt_s * SMTP_STEP_FRACTION
        return await asyncio.to_thread(submit_email, email, to.mail.server, to.password, self._context, step_s)


def _redact_url_secrets(response: str, address: str) -> str:
    """Redact the parts of a receiver's URL that may be secret from its response.

    Many servers echo the path of a request that they reject.
    """
    url = urlsplit(address)
    fragments = re.split(r"[/?&=;:]", "/".join((url.path, url.query, url.netloc.rpartition("@")[0])))
    hidden = {
        each
        for fragment in fragments
        for each in (fragment, unquote(fragment), unquote_plus(fragment))
        if len(each) >= SECRET_MIN
    }
    for fragment in sorted(hidden, key=len, reverse=True):
        parts, position = [], 0
        for part in _lowercase_preserving_length(response).split(_lowercase_preserving_length(fragment)):
            parts.append(response[position : position + len(part)])
            position += len(part) + len(fragment)
        response = "…".join(parts)
    return response


def _lowercase_preserving_length(text: str) -> str:
    """Return a string in lowercase without changing its length, so that indexes into the original stay valid."""
    return "".join(character.lower()[0] for character in text)
