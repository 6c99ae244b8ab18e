"""Size limits of the cluster object, which must fit in one transaction.

The keys of revoked nodes have priority for the space, so that a lost node can always be removed. The cluster's settings
have their own limit. Pending ACME certificate orders use the remaining space. If an order is dropped to free space, it
is restarted later.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.objects import Cluster, RevokedCertificate

RECORD_BYTES_MAX = 1_400_000
"""The maximum size of the cluster object, which is enough for the revoked keys of 10,000 removed nodes.

A transaction can hold an object of this size along with its related writes.
"""
SETTINGS_BYTES_MAX = 100_000
REVOCATIONS_BYTES = 200_000
"""The space that new certificate orders must leave free, for nodes that are removed before the orders complete."""
REVOKED_GRACE_S = 7 * 24 * 3600.0
"""How long a revoked certificate is retained after it expires."""

_encode = msgspec.msgpack.Encoder().encode


def validate_settings_size(spec: ClusterSpec) -> tuple[Problem, ...]:
    """Return a problem if the settings exceed their size limit."""
    size = len(_encode(spec))
    if size <= SETTINGS_BYTES_MAX:
        return ()
    fields = {name: len(_encode(getattr(spec, name))) for name in spec.__struct_fields__}
    path = max(fields, key=lambda name: fields[name])
    reason = (
        f"is the largest part of the settings, which are too large: {size:,} bytes, but the limit is "
        f"{SETTINGS_BYTES_MAX:,}"
    )
    return (Problem(path=path, reason=reason, value=f"{fields[path]:,} bytes", hint="shorten it"),)


def with_revoked_certificate(cluster: Cluster, revoked: RevokedCertificate, now: float) -> Cluster:
    """Return the cluster with a revocation added and expired revocations removed."""
    retained = (each for each in cluster.revoked if each.expires_at + REVOKED_GRACE_S > now)
    return trim_to_size_limit(replace(cluster, revoked=(*retained, revoked)))


def trim_to_size_limit(cluster: Cluster) -> Cluster:
    """Return a cluster object that fits its size limit, by dropping pending certificate orders if necessary.

    Orders with DNS records that still need to be removed are dropped last.
    """
    orders = cluster.certificate_orders
    for retained in (orders, tuple(order for order in orders if order.records)):
        if len(_encode(fresh := replace(cluster, certificate_orders=retained))) <= RECORD_BYTES_MAX:
            return fresh
    return replace(cluster, certificate_orders=())


def bytes_available_for_orders(cluster: Cluster) -> int:
    """Return the total number of bytes available for certificate orders."""
    others = len(_encode(replace(cluster, certificate_orders=())))
    return RECORD_BYTES_MAX - REVOCATIONS_BYTES - others
