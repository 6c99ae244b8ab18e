"""Decides the next step of one ACME certificate order, and when a failed order is retried. Does no I/O.

Invariant: failed orders are retried with increasing delays.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import assert_never

from msgspec.structs import replace

from swarmbus.ca.core.certificate_orders import compute_certificate_renewal_time
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.networking.ingress import WILDCARD
from swarmbus.kit.model.objects import CertificateOrder
from swarmbus.kit.model.states import NameProof
from swarmbus.kit.model.value import FrozenStruct

REJECTED_RETRY_S = 150.0
"""Delay before a new order after the ACME server first rejects one. It doubles with each further rejection.

With this value, five rejections take an hour, including the challenge types that are tried immediately. That matches
the Let's Encrypt rate limit for failed validations of a host name.
"""
REJECTED_RETRY_MAX_S = 6 * 3600.0
UNREACHABLE_RETRY_S = 5.0
"""Initial retry delay when the ACME server is unreachable.

It is short because such attempts don't use up rate limits.
"""
UNREACHABLE_RETRY_MAX_S = 300.0
POLL_S = 1.0
POLL_MAX_S = 30.0
CHALLENGE_PATH = "/.well-known/acme-challenge/"
RECORD = "_acme-challenge."
"""The prefix of the DNS TXT record that proves control of a host name."""
_TOKEN = re.compile(r"[A-Za-z0-9_-]{1,200}")


class AcmeChallenge(FrozenStruct):
    """An ACME challenge that can prove control of one host name."""

    name: str
    kind: str
    """The challenge type. Supported types are values of ``NameProof``."""
    url: str
    token: str
    status: str = "pending"


class OrderStatus(FrozenStruct):
    """The state of an order, as reported by the ACME server."""

    status: str
    challenges: tuple[AcmeChallenge, ...] = ()
    """The challenges for names that aren't validated yet."""
    finalize: str = ""
    certificate: str = ""
    problem: str = ""
    unproven: tuple[str, ...] = ()
    """Names that failed validation because they resolve to another host or don't resolve."""


class ServeChallengeResponses(FrozenStruct):
    """Configure the gateways to respond to these challenges."""

    responses: Mapping[str, str]


class PublishDnsRecords(FrozenStruct):
    """Create these TXT records with the DNS driver."""

    records: Mapping[str, str]
    """Maps each TXT record's value to its DNS name. The value is the key because one name can need several values."""


class RequestChallengeValidation(FrozenStruct):
    """Request validation of these challenges from the ACME server."""

    urls: tuple[str, ...]


class FinalizeOrder(FrozenStruct):
    url: str


class DownloadCertificate(FrozenStruct):
    url: str


class WaitForAcmeServer(FrozenStruct):
    """The ACME server is still processing the order."""


class AbandonOrder(FrozenStruct):
    """The order has failed. A new one must be created later."""

    problem: str
    names: tuple[str, ...] = ()
    """The names that failed validation, if the ACME server reports them."""


Step = (
    ServeChallengeResponses
    | PublishDnsRecords
    | RequestChallengeValidation
    | FinalizeOrder
    | DownloadCertificate
    | WaitForAcmeServer
    | AbandonOrder
)


def next_step(order: CertificateOrder, reported: OrderStatus, thumbprint: str) -> Step:
    """Return the next step of a certificate order. Its challenge types (``order.ways``) must already be selected.

    ``thumbprint`` identifies the ACME account key (RFC 7638).
    """
    match reported.status:
        case "pending":
            return _next_challenge_step(order, reported.challenges, thumbprint)
        case "ready":
            return FinalizeOrder(url=reported.finalize)
        case "processing":
            return WaitForAcmeServer()
        case "valid" if order.key:
            return DownloadCertificate(url=reported.certificate)
        case "valid":
            return AbandonOrder(problem="the order was finalized by another client")
        case "invalid":
            return AbandonOrder(problem=reported.problem or "the ACME server gave no reason", names=reported.unproven)
        case _:
            return AbandonOrder(problem=f"the ACME server reported the unknown order status {reported.status!r}")


def _next_challenge_step(order: CertificateOrder, offered: tuple[AcmeChallenge, ...], thumbprint: str) -> Step:
    challenge_type = order.ways[0]
    challenges = [each for each in offered if each.kind == challenge_type]
    if unproven := {each.name for each in offered} - {each.name for each in challenges}:
        return AbandonOrder(problem=f"the ACME server does not offer {challenge_type} for {min(unproven)}")
    if not all(_TOKEN.fullmatch(each.token) for each in challenges):
        return AbandonOrder(problem="the ACME server sent an invalid challenge token")
    if foreign := {each.name.lower() for each in challenges} - {
        name.lower().removeprefix(WILDCARD) for name in order.names
    }:
        return AbandonOrder(problem=f"the ACME server sent a challenge for {min(foreign)!r}, which was not ordered")
    texts = [(each, f"{each.token}.{thumbprint}") for each in challenges]
    match challenge_type:
        case NameProof.DNS:
            records = {_compute_dns_txt_value(text): RECORD + each.name for each, text in texts}
            if not records.items() <= order.records.items():
                return PublishDnsRecords(records=records)
        case NameProof.HTTP | NameProof.TLS:
            over_http = challenge_type is NameProof.HTTP
            responses = {CHALLENGE_PATH + each.token if over_http else each.name.lower(): text for each, text in texts}
            if not responses.items() <= order.answers.items():
                return ServeChallengeResponses(responses=responses)
        case _:
            assert_never(challenge_type)
    waiting = tuple(each.url for each in challenges if each.status == "pending")
    return RequestChallengeValidation(urls=waiting) if waiting else WaitForAcmeServer()


def _compute_dns_txt_value(text: str) -> str:
    """Return the TXT record value for a key authorization (RFC 8555, section 8.4)."""
    return base64url_encode(hashlib.sha256(text.encode()).digest())


def base64url_encode(data: bytes) -> str:
    """Encode bytes as unpadded base64url, as ACME requires."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def restart_order(order: CertificateOrder, problem: str, now: float, *, retry_after_s: float = 0.0) -> CertificateOrder:
    """Return the replacement for a failed order. ``retry_after_s`` is the delay that the ACME server requested.

    Until each challenge type has been tried once, the next type is tried immediately. After that, every attempt is
    delayed with exponential backoff.
    """
    failures, left = order.failures + 1, order.ways[1:]
    is_first_round = failures < len(NameProof)
    delay_s = 0.0
    if not (left and is_first_round):
        delay_s = back_off_s(failures, first_s=REJECTED_RETRY_S, max_s=REJECTED_RETRY_MAX_S)
    return CertificateOrder(
        secret=order.secret,
        names=order.names,
        failures=failures,
        problem=problem,
        not_before=now + max(delay_s, retry_after_s),
        ways=left,
    )


def without_failed_names(
    order: CertificateOrder, unproven: Iterable[str], current_pem: bytes, now: float
) -> CertificateOrder | None:
    """Return an order without the failed names, so that one misconfigured name doesn't block the others.

    Returns None if no name remains, no name was removed, or the certificate in ``current_pem`` already covers the remaining
    names.
    """
    failed = {name.lower() for name in unproven}
    others = tuple(name for name in order.names if name.removeprefix(WILDCARD) not in failed)
    if not others or others == order.names or compute_certificate_renewal_time(current_pem, others) > now:
        return None
    return CertificateOrder(secret=order.secret, names=others, failures=max(1, order.failures), problem=order.problem)


def retry_all_names(order: CertificateOrder, wanted: tuple[str, ...], now: float) -> CertificateOrder | None:
    """After an order that omitted some failed host names, return a delayed order that retries all of the wanted names.

    Returns None if the order already covered them all.
    """
    if set(order.names) >= set(wanted):
        return None
    return restart_order(replace(order, names=wanted, ways=()), order.problem, now)


def postpone_order(
    order: CertificateOrder, problem: str, now: float, *, retry_after_s: float = 0.0
) -> CertificateOrder:
    """Return the same order, postponed with a backoff."""
    silences = order.silences + 1
    delay_s = back_off_s(silences, first_s=UNREACHABLE_RETRY_S, max_s=UNREACHABLE_RETRY_MAX_S)
    return replace(order, silences=silences, problem=problem, not_before=now + max(delay_s, retry_after_s))


def upsert_order(orders: tuple[CertificateOrder, ...], order: CertificateOrder) -> tuple[CertificateOrder, ...]:
    return (*(each for each in orders if each.secret != order.secret), order)
