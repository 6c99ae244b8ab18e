"""Plans ACME (RFC 8555) certificate orders for published ports with ``tls=auto``: which are due, and their next steps.

``shell/certificate_orders.py`` calls this module on the leader. Each certificate is stored in a cluster secret. An
order is saved in the cluster object from the first request to the ACME server until its secret contains the
certificate, so a new leader can continue it.

Invariants:

- Each certificate secret has at most one order at a time, regardless of the number of nodes.
- Failed orders are retried with increasing delays.
- A secret that a user provided is never overwritten.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import assert_never

import msgspec
from cryptography import x509
from msgspec import Struct

from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.networking.ingress import WILDCARD, effective_port, get_acme_hosts_by_secret, is_tls
from swarmbus.kit.model.objects import CertificateOrder, Secret
from swarmbus.kit.model.security.certificates import (
    CERTIFICATE_ERRORS,
    ORDERED_FROM,
    ORDERS_BYTES_MAX,
    max_acme_order_bytes,
    read_validity_period,
)
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import NameProof, Protocol, PublishMode
from swarmbus.kit.model.validation.cluster_size_limits import bytes_available_for_orders
from swarmbus.kit.state.view import StoreView

RENEWAL_FRACTION = 1 / 3
"""The fraction of a certificate's lifetime that remains when it is renewed."""
CONCURRENT_ORDERS_MAX = 20
"""Maximum number of orders that are processed concurrently. The others wait."""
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
_replace = msgspec.structs.replace


class CertificateOrderPlan(Struct, frozen=True, kw_only=True):
    remembered: tuple[CertificateOrder, ...] = ()
    """The orders to keep in the cluster object. The others are complete or aren't needed anymore."""
    due: tuple[CertificateOrder, ...] = ()
    """The orders to advance by one step now, oldest first."""
    wake_at: float = float("inf")
    """When the next order is due if nothing changes, in wall-clock seconds."""


def plan_orders(view: StoreView, now: float) -> CertificateOrderPlan:
    """Plan the certificate orders. The plan is empty if the cluster has no ACME server configured."""
    cluster = view.cluster
    if cluster is None or not (cluster.spec.acme.directory and cluster.spec.acme.contact):
        return CertificateOrderPlan()
    secrets = {each.spec.annotations.name.lower(): each for each in view.secrets.values() if not each.superseded_by}
    known = {order.secret: order for order in cluster.certificate_orders}
    orders: list[CertificateOrder] = []
    wake_at = float("inf")
    for secret, names in required_host_names_by_secret(view).items():
        due_at = compute_secret_renewal_time(secrets.get(secret), names, cluster.spec.acme.directory)
        order = known.get(secret)
        if due_at > now:
            wake_at = min(wake_at, due_at)
            continue
        is_partial = order is not None and order.failures > 0 and set(order.names) < set(names)
        if order is None or not (order.names == names or is_partial):
            order = CertificateOrder(secret=secret, names=names)
        orders.append(order)
        if order.not_before > now:
            wake_at = min(wake_at, order.not_before)
    orders.sort(key=lambda order: (not order.url, order.secret))
    due = [order for order in orders if order.not_before <= now]
    if any(order.secret not in known for order in due):
        available_bytes = min(ORDERS_BYTES_MAX, bytes_available_for_orders(cluster))
        due = _select_orders_that_fit(due, known, available_bytes)
    due = due[:CONCURRENT_ORDERS_MAX]
    if any(not order.ways for order in due):
        due = [
            order if order.ways else _replace(order, ways=select_challenge_types(view, order.names)) for order in due
        ]
    return CertificateOrderPlan(
        remembered=tuple(order for order in orders if order in cluster.certificate_orders),
        due=tuple(order for order in due if order.ways),
        wake_at=wake_at,
    )


def _select_orders_that_fit(
    orders: Iterable[CertificateOrder], known: Mapping[str, CertificateOrder], available_bytes: int
) -> list[CertificateOrder]:
    """Return the orders in progress, plus as many new orders as fit in the cluster object."""
    available_bytes -= sum(max_acme_order_bytes(order.names) for order in known.values())
    found = []
    for order in orders:
        if order.secret not in known:
            available_bytes -= max_acme_order_bytes(order.names)
            if available_bytes < 0:
                continue
        found.append(order)
    return found


def required_host_names_by_secret(view: StoreView) -> Mapping[str, tuple[str, ...]]:
    """Return the host names that each automatically managed certificate must cover, keyed by the name of its secret."""
    found: dict[str, frozenset[str]] = {}
    for service in view.services.values():
        for secret, names in get_acme_hosts_by_secret(service.spec).items():
            found[secret] = found.get(secret, frozenset()) | names
    return {secret: tuple(sorted(names)) for secret, names in sorted(found.items()) if names}


def select_challenge_types(view: StoreView, names: Iterable[str]) -> tuple[NameProof, ...]:
    """Return the ACME challenge types to try, in order. The result is empty for a wildcard name without a DNS driver.

    The DNS challenge comes first if a DNS driver is configured. The HTTP challenge on port 80 comes before the TLS
    challenge on port 443, because a site may be behind another TLS terminator. The HTTP challenge is skipped if a
    service uses port 80 in a way that prevents challenge responses. Whether a port is reachable from the internet isn't
    checked here, because only an attempt can show that.
    """
    has_driver = view.cluster is not None and bool(view.cluster.spec.acme.dns_driver)
    challenge_types = [NameProof.DNS] if has_driver else []
    if any(name.startswith(WILDCARD) for name in names):
        return tuple(challenge_types)
    on_80, on_443 = _get_ingress_configs_for_port(view, 80), _get_ingress_configs_for_port(view, 443)
    if all(ingress.http is not None and not is_tls(ingress) for ingress in on_80):
        challenge_types.append(NameProof.HTTP)
    if any(is_tls(ingress) for ingress in on_443):
        challenge_types.append(NameProof.TLS)
    return tuple(challenge_types) or (NameProof.HTTP,)


def _get_ingress_configs_for_port(view: StoreView, number: int) -> list[IngressConfig]:
    return [
        effective_port(port, service.spec.annotations.labels).ingress
        for service in view.services.values()
        for port in service.spec.endpoint.ports
        if (port.published_port, port.protocol, port.publish_mode) == (number, Protocol.TCP, PublishMode.INGRESS)
    ]


def compute_secret_renewal_time(secret: Secret | None, names: tuple[str, ...], directory: str) -> float:
    """Return when to order a secret's certificate: 0 for immediately, or infinity for a user-provided secret."""
    if secret is None:
        return 0.0
    issuer_directory = secret.spec.annotations.labels.get(ORDERED_FROM)
    if issuer_directory is None:
        return float("inf")
    return compute_certificate_renewal_time(secret.spec.data, names) if issuer_directory == directory else 0.0


@lru_cache(maxsize=4096)
def compute_certificate_renewal_time(pem: bytes, names: tuple[str, ...]) -> float:
    """Return when to renew a certificate, or 0 if it is unreadable or doesn't cover all of ``names``."""
    try:
        leaf = x509.load_pem_x509_certificate(pem)
        certified = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        not_before, not_after = read_validity_period(leaf)
    except (x509.ExtensionNotFound, *CERTIFICATE_ERRORS):
        return 0.0
    if not set(names) <= {name.lower() for name in certified.get_values_for_type(x509.DNSName)}:
        return 0.0
    return not_after - (not_after - not_before) * RENEWAL_FRACTION


# -- steps of one ACME certificate order


class AcmeChallenge(Struct, frozen=True, kw_only=True):
    """An ACME challenge that can prove control of one host name."""

    name: str
    kind: str
    """The challenge type. Supported types are values of ``NameProof``."""
    url: str
    token: str
    status: str = "pending"


class OrderStatus(Struct, frozen=True, kw_only=True):
    """The state of an order, as reported by the ACME server."""

    status: str
    challenges: tuple[AcmeChallenge, ...] = ()
    """The challenges for names that aren't validated yet."""
    finalize: str = ""
    certificate: str = ""
    problem: str = ""
    unproven: tuple[str, ...] = ()
    """Names that failed validation because they resolve to another host or don't resolve."""


class ServeChallengeResponses(Struct, frozen=True, kw_only=True):
    """Configure the gateways to respond to these challenges."""

    responses: Mapping[str, str]


class PublishDnsRecords(Struct, frozen=True, kw_only=True):
    """Create these TXT records with the DNS driver."""

    records: Mapping[str, str]
    """Maps each TXT record's value to its DNS name. The value is the key because one name can need several values."""


class RequestChallengeValidation(Struct, frozen=True, kw_only=True):
    """Request validation of these challenges from the ACME server."""

    urls: tuple[str, ...]


class FinalizeOrder(Struct, frozen=True, kw_only=True):
    url: str


class DownloadCertificate(Struct, frozen=True, kw_only=True):
    url: str


class WaitForAcmeServer(Struct, frozen=True, kw_only=True):
    """The ACME server is still processing the order."""


class AbandonOrder(Struct, frozen=True, kw_only=True):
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
    return restart_order(_replace(order, names=wanted, ways=()), order.problem, now)


def postpone_order(
    order: CertificateOrder, problem: str, now: float, *, retry_after_s: float = 0.0
) -> CertificateOrder:
    """Return the same order, postponed with a backoff."""
    silences = order.silences + 1
    delay_s = back_off_s(silences, first_s=UNREACHABLE_RETRY_S, max_s=UNREACHABLE_RETRY_MAX_S)
    return _replace(order, silences=silences, problem=problem, not_before=now + max(delay_s, retry_after_s))


def upsert_order(orders: tuple[CertificateOrder, ...], order: CertificateOrder) -> tuple[CertificateOrder, ...]:
    return (*(each for each in orders if each.secret != order.secret), order)
