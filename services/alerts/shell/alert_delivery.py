"""Delivers notifications to alert receivers over HTTP or by email. Used by ``sender``.

Invariants: every attempt has a timeout, and error messages never contain the secret parts of a receiver's address.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING
from urllib.parse import unquote, unquote_plus, urlsplit

from swarmbus.alerts.core.formats import build_http_notification, format_text, sanitize_email_header
from swarmbus.alerts.core.notifications import AlertNotification
from swarmbus.kit.model.cluster_specs import MailConfig
from swarmbus.kit.model.status.alerts import MAIL, AlertFormat
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.http_client import BadResponse, send_request

if TYPE_CHECKING:
    from email.message import EmailMessage

ATTEMPT_S = 15.0
SMTP_TIMEOUT_S = 10.0
"""Timeout for each SMTP operation. The SMTP session runs in a thread."""
RESPONSE_LENGTH_MAX = 200
SECRET_MIN = 4
"""Minimum length of a part of the receiver's URL that is redacted from the receiver's response.

Redacting shorter strings would remove unrelated letters throughout the response.
"""
SMTPS_PORT, SMTP_PORT = 465, 25
SUBMISSION_PORT = 587
"""The default port for authenticated email submission."""


class DeliveryFailed(Exception):
    """A notification wasn't delivered. The exception's message gives the reason."""


class NotificationTransport:
    def __init__(
        self,
        clock: Clock,
        context: Callable[[], ssl.SSLContext] = ssl.create_default_context,
        *,
        attempt_s: float = ATTEMPT_S,
    ) -> None:
        """``context`` creates the TLS context with the trusted CAs. ``attempt_s`` is the timeout for each attempt."""
        self._attempt_s = attempt_s
        self._clock = clock
        self._context = context

    async def send(
        self,
        kind: AlertFormat,
        address: str,
        message: AlertNotification,
        cluster_name: str,
        mail: MailConfig,
        password: str,
    ) -> str:
        """Deliver a notification and return the receiver's response. Raises DeliveryFailed on failure."""
        try:
            async with asyncio.timeout(self._attempt_s):
                if kind is AlertFormat.MAIL:
                    return await self._send_email(address.removeprefix(MAIL), message, cluster_name, mail, password)
                return await self._send_http_post(kind, address, message, cluster_name)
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

    async def _send_http_post(
        self, kind: AlertFormat, address: str, message: AlertNotification, cluster_name: str
    ) -> str:
        post, url = build_http_notification(kind, message, cluster_name, self._clock.wall()), urlsplit(address)
        headers = dict(post.headers)
        if url.username is not None:
            user = f"{unquote(url.username)}:{unquote(url.password or '')}"
            headers["Authorization"] = f"Basic {b64encode(user.encode()).decode()}"
        context = self._context() if url.scheme == "https" else None
        try:
            response = await send_request(
                "POST", address, context, body=post.body, content_type=post.content_type, more_headers=headers
            )
        except BadResponse:
            raise DeliveryFailed("the alert receiver's response is not valid HTTP, or the address is invalid") from None
        response_text = _redact_url_secrets(" ".join(response.body.decode(errors="replace").split()), address)[
            :RESPONSE_LENGTH_MAX
        ]
        if not 200 <= response.status < 300:
            raise DeliveryFailed(
                f"the alert receiver returned status {response.status}"
                + (f": {response_text}" if response_text else "")
            )
        return f"{response.status} {response_text}".strip()

    async def _send_email(
        self, to: str, message: AlertNotification, cluster_name: str, mail: MailConfig, password: str
    ) -> str:
        if not mail.server:
            raise DeliveryFailed(
                "the cluster has no email server: swarmctl cluster update --mail-server URL --mail-from ADDRESS"
            )
        from email.message import EmailMessage  # noqa: PLC0415 - few clusters send email
        from email.utils import format_datetime, make_msgid  # noqa: PLC0415

        letter, email_message = format_text(message, cluster_name), EmailMessage()
        email_message["Subject"] = sanitize_email_header(letter.title)
        email_message["From"], email_message["To"] = mail.sender, to
        email_message["Date"] = format_datetime(datetime.fromtimestamp(self._clock.wall(), UTC))
        email_message["Message-ID"] = make_msgid(domain=mail.sender.rpartition("@")[2])
        email_message["Auto-Submitted"] = "auto-generated"
        email_message.set_content(f"{letter.text}\n")
        return await asyncio.to_thread(_submit_email, email_message, mail.server, password, self._context)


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


def _submit_email(letter: EmailMessage, server: str, password: str, context: Callable[[], ssl.SSLContext]) -> str:
    """Submit an email to an SMTP server. A password is sent only over TLS."""
    import smtplib  # noqa: PLC0415 - few clusters send email

    url = urlsplit(server)
    host, user = url.hostname or "", unquote(url.username or "")
    try:
        if url.scheme == "smtps":
            smtp: smtplib.SMTP = smtplib.SMTP_SSL(
                host, url.port or SMTPS_PORT, timeout=SMTP_TIMEOUT_S, context=context()
            )
        else:
            port = url.port or (SUBMISSION_PORT if user else SMTP_PORT)
            smtp = smtplib.SMTP(host, port, timeout=SMTP_TIMEOUT_S)
        with smtp:
            smtp.ehlo()
            if url.scheme == "smtp" and smtp.has_extn("starttls"):
                smtp.starttls(context=context())
                smtp.ehlo()
            elif url.scheme == "smtp" and user:
                raise DeliveryFailed(
                    "the email server does not offer TLS, which is required to send a password: use smtps://"
                )
            if user:
                smtp.login(user, password)
            smtp.send_message(letter)
    except smtplib.SMTPResponseException as error:
        response_text = (
            error.smtp_error.decode(errors="replace") if isinstance(error.smtp_error, bytes) else error.smtp_error
        )
        raise DeliveryFailed(
            f"the email server returned {error.smtp_code}: {' '.join(response_text.split())[:RESPONSE_LENGTH_MAX]}"
        ) from None
    except smtplib.SMTPRecipientsRefused as error:
        code, reply = next(iter(error.recipients.values()))
        raise DeliveryFailed(
            f"the email server returned {code}: {reply.decode(errors='replace')[:RESPONSE_LENGTH_MAX]}"
        ) from None
    except smtplib.SMTPException as error:
        raise DeliveryFailed(f"the email server rejected the message: {error}") from None
    return f"{host} accepted the email"
