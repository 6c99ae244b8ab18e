"""Tests that the CA's certificates are valid for the bus and for standard X.509 tools."""

from __future__ import annotations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from swarmbus.ca.core.issuance import RootCaMaterial, SignedNodeCertificate
from swarmbus.ca.shell.crypto import BACK_DATED_S, ROOT_VALIDITY_S, RootCaSigner, create_root_ca
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.node_key import NodeKey, generate_key
from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.states import Role

NOW = 1_800_000_000.0
NODE = NodeId("n" * 25)
CLUSTER = ClusterId("c" * 25)
DAY_S = 86_400.0


def signed(
    root: RootCaMaterial, key: NodeKey, role: Role = Role.WORKER, validity_s: float = 90 * DAY_S
) -> SignedNodeCertificate:
    return RootCaSigner(root).sign(
        public_key=key.public, node_id=NODE, cluster_id=CLUSTER, role=role, validity_s=validity_s, now=NOW
    )


def test_root_ca_uses_p256_and_is_valid_for_twenty_years() -> None:
    root = x509.load_pem_x509_certificate(create_root_ca(NOW).certificate)
    key = root.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert isinstance(key.curve, ec.SECP256R1)
    assert root.subject == root.issuer
    assert root.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value == "swarm-ca"
    lifetime_s = (root.not_valid_after_utc - root.not_valid_before_utc).total_seconds()
    assert lifetime_s == ROOT_VALIDITY_S + BACK_DATED_S


@pytest.mark.parametrize("role", Role)
def test_node_certificate_identifies_node_role_and_cluster_on_bus(role: Role) -> None:
    root, key = create_root_ca(NOW), generate_key()
    result = signed(root, key, role)
    node = Identity(key, result.certificate, root.certificate)
    assert (node.node_id, node.role, node.cluster_id) == (NODE, f"swarm-{role.value}", CLUSTER)
    assert node.not_before == NOW - BACK_DATED_S
    assert node.not_after == result.not_after == NOW + 90 * DAY_S
    assert node.check(result.certificate, key.public, now=NOW).node_id == NODE


def test_only_manager_certificate_has_ca_dns_name() -> None:
    root = create_root_ca(NOW)
    for role, names in (
        (Role.WORKER, [NODE, "swarm-worker"]),
        (Role.MANAGER, [NODE, "swarm-manager", "swarm-ca"]),
    ):
        certificate = x509.load_pem_x509_certificate(signed(root, generate_key(), role).certificate)
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        assert extension.value.get_values_for_type(x509.DNSName) == names


def test_node_certificate_allows_key_agreement_but_not_signing() -> None:
    certificate = x509.load_pem_x509_certificate(signed(create_root_ca(NOW), generate_key()).certificate)
    usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
    assert usage.key_agreement
    assert not usage.key_cert_sign
    assert not usage.digital_signature
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_certificate_never_outlives_root_ca() -> None:
    root = create_root_ca(NOW)
    for validity_s in (2 * ROOT_VALIDITY_S, 1e15):
        assert signed(root, generate_key(), validity_s=validity_s).not_after == NOW + ROOT_VALIDITY_S


def test_root_ca_recreated_from_existing_key_keeps_that_key() -> None:
    first = create_root_ca(NOW)
    again = create_root_ca(NOW + 5, first.key)
    assert again.key == first.key
    key = generate_key()
    assert Identity(key, signed(again, key).certificate, again.certificate).node_id == NODE


@pytest.mark.parametrize(
    "root",
    [
        RootCaMaterial(certificate=create_root_ca(NOW).certificate, key=create_root_ca(NOW).key),
        RootCaMaterial(certificate=b"junk", key=create_root_ca(NOW).key),
        RootCaMaterial(certificate=create_root_ca(NOW).certificate, key=b"junk"),
    ],
    ids=["other key", "junk certificate", "junk key"],
)
def test_root_ca_with_mismatched_key_and_certificate_raises_data_loss_error(root: RootCaMaterial) -> None:
    with pytest.raises(DataLoss):
        RootCaSigner(root)
