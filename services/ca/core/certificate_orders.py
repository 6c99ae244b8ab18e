"""Plans ACME (RFC 8555) certificate orders for published ports with ``tls=auto``, and decides which are due.

``shell/certificate_orders.py`` calls this module on the leader. Each certificate is stored in a cluster secret. An
order is saved in the cluster object from the first request to the ACME server until its secret contains the
certificate, so a new leader can continue it. ``order_steps`` decides the next step of each order.

Invariants:

- Each certificate secret has at most one order at a time, regardless of the number of nodes.
- A secret that a user provided is never overwritten.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache

from cryptography import x509
from msgspec.structs import replace

from swarmbus.kit.model.networking.ingress import WILDCARD, effective_port, get_acme_hosts_by_secret, is_tls
from swarmbus.kit.model.objects import CertificateOrder, Secret
from swarmbus.kit.model.paused_activities import Activity, is_paused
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
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.view import StoreView

RENEWAL_FRACTION = 1 / 3
"""The fraction of a certificate's lifetime that remains when it is renewed."""
CONCURRENT_ORDERS_MAX = 20
"""Maximum number of orders that are processed concurrently. The others wait."""


class CertificateOrderPlan(FrozenStruct):
    remembered: tuple[CertificateOrder, ...] = ()
    """The orders to keep in the cluster object. The others are complete or aren't needed anymore."""
    due: tuple[CertificateOrder, ...] = ()
    """The orders to advance by one step now, oldest first."""
    wake_at: float = float("inf")
    """When the next order is due if nothing changes, in wall-clock seconds."""


def plan_orders(view: StoreView, now: float) -> CertificateOrderPlan:
    """Plan the certificate orders. The plan is empty if the cluster has no ACME server configured."""
    cluster = view.cluster
    if cluster is None or not cluster.spec.acme.directory:
        return CertificateOrderPlan()
    if is_paused(cluster, Activity.CERTIFICATES):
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
        due = [order if order.ways else replace(order, ways=select_challenge_types(view, order.names)) for order in due]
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
