"""Tests that the cluster record always has space for the revoked keys of removed nodes."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import CertificateOrder, Cluster, RevokedCertificate
from swarmbus.kit.model.security.certificates import ORDERS_BYTES_MAX, max_acme_order_bytes
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.validation.cluster_size_limits import (
    RECORD_BYTES_MAX,
    REVOKED_GRACE_S,
    SETTINGS_BYTES_MAX,
    bytes_available_for_orders,
    validate_settings_size,
    with_revoked_certificate,
)
from swarmbus.kit.state.tables import encode_object

NOW = 1e9
NAMES = tuple(f"{'x' * 50}-{number}.example.org" for number in range(100))
FULL_SETTINGS = ClusterSpec(annotations=Annotations(labels={"long": "x" * (SETTINGS_BYTES_MAX - 100)}, name="default"))


def removed(number: int, expires_at: float = NOW) -> RevokedCertificate:
    key = number.to_bytes(32, "big")
    return RevokedCertificate(node_id=NodeId(f"{number:025}"), public_key=key, expires_at=expires_at)


def orders(has_records: bool = False) -> tuple[CertificateOrder, ...]:
    """Return the maximum number of orders, each of the maximum size."""
    records = dict.fromkeys(NAMES, "x" * 200) if has_records else {}
    one = CertificateOrder(secret="", names=NAMES, answers=dict.fromkeys(NAMES, "x" * 200), records=records)
    return tuple(replace(one, secret=str(number)) for number in range(ORDERS_BYTES_MAX // max_acme_order_bytes(NAMES)))


def test_cluster_record_drops_certificate_orders_to_fit_ten_thousand_revoked_keys() -> None:
    assert not validate_settings_size(FULL_SETTINGS)
    cluster = Cluster(id=ClusterId("c"), spec=FULL_SETTINGS, certificate_orders=orders())
    before = replace(cluster, revoked=tuple(map(removed, range(1_000))))
    assert with_revoked_certificate(before, removed(1_000), NOW).certificate_orders == cluster.certificate_orders, (
        "the revocations and the orders must both fit"
    )
    before = replace(cluster, revoked=tuple(map(removed, range(9_999))))
    after = with_revoked_certificate(before, removed(9_999), NOW)
    assert len(after.revoked) == 10_000
    assert after.certificate_orders == ()
    assert len(encode_object(after)) <= RECORD_BYTES_MAX


def test_certificate_orders_with_dns_records_are_evicted_last() -> None:
    with_records = orders(has_records=True)[:3]
    many = tuple(map(removed, range(9_000)))
    cluster = Cluster(id=ClusterId("c"), certificate_orders=(*orders(), *with_records), revoked=many)
    assert with_revoked_certificate(cluster, removed(9_000), NOW).certificate_orders == with_records


def test_revocation_prunes_long_expired_keys() -> None:
    old, recent = removed(1, NOW - REVOKED_GRACE_S - 1), removed(2, NOW - REVOKED_GRACE_S + 1)
    cluster = Cluster(id=ClusterId("c"), revoked=(old, recent))
    assert with_revoked_certificate(cluster, removed(3), NOW).revoked == (recent, removed(3))


def test_new_certificate_orders_leave_space_in_cluster_record_for_future_revocations() -> None:
    cluster = Cluster(id=ClusterId("c"), revoked=tuple(map(removed, range(9_000))))
    assert (
        bytes_available_for_orders(cluster) < ORDERS_BYTES_MAX < bytes_available_for_orders(Cluster(id=ClusterId("c")))
    )


def test_oversized_settings_are_rejected_with_largest_field() -> None:
    (problem,) = validate_settings_size(
        replace(FULL_SETTINGS, annotations=Annotations(labels={"long": "x" * 200_000}, name=""))
    )
    assert problem.path == "annotations"
