"""Creates and signs certificates. This is the only module that signs with a root key.

The root is a self-signed ECDSA P-256 certificate with CN ``swarm-ca``. A node certificate certifies the node's X25519
CURVE key, for key agreement only (RFC 8410), with CN = node ID, OU = role, and O = cluster ID. For TLS between
gateways, each node has a second certificate, for a P-256 key.

Certificates are backdated by an hour, so that a peer with a slow clock accepts them.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Protocol

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa, x25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmbus.ca.core.issuance import RootCaMaterial, SignedNodeCertificate
from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.kit.messages.method import MANAGER, WORKER
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.security.certificates import CERTIFICATE_ERRORS, encode_private_key_pem, encode_public_key_der
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.value import FrozenStruct

ROOT_NAME = "swarm-ca"
ROOT_VALIDITY_S = 630_720_000.0
"""The lifetime of a generated root CA certificate: 20 years."""
BACK_DATED_S = 3600.0
RootKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
ROLE_UNITS = {Role.MANAGER: MANAGER, Role.WORKER: WORKER}


def create_root_ca(now: float, key_pem: bytes = b"") -> RootCaMaterial:
    """Return a new root CA. If ``key_pem`` is set, use that key, which an interrupted earlier attempt generated."""
    key = load_signing_key(key_pem) if key_pem else ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, ROOT_NAME)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_to_datetime(now - BACK_DATED_S))
        .not_valid_after(_to_datetime(now + ROOT_VALIDITY_S))
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(_build_key_usage(sign_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    key_bytes = encode_private_key_pem(key)
    return RootCaMaterial(certificate=certificate.public_bytes(serialization.Encoding.PEM), key=key_bytes)


def cross_sign(old: RootCaMaterial, new: RootCaMaterial, now: float) -> bytes:
    """Cross-sign the new root's signing key with the old root. Returns the PEM intermediate and the rest of its chain.

    A node that trusts the old root then also trusts certificates from the new one. Raises FailedPrecondition if either
    root has expired.
    """
    signer = RootCaSigner(old)
    issuer = get_issuer_certificate(new)
    key = issuer.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey | rsa.RSAPublicKey), (
        "the key type is validated before a rotation starts"
    )
    not_after = min(issuer.not_valid_after_utc, signer.certificate.not_valid_after_utc)
    if not_after.timestamp() <= now:
        raise FailedPrecondition(
            f"a root CA expired on {not_after:%Y-%m-%d}, so nodes cannot move from the old root to the new one"
        )
    certificate = (
        x509.CertificateBuilder()
        .subject_name(issuer.subject)
        .issuer_name(signer.certificate.subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_to_datetime(now - BACK_DATED_S))
        .not_valid_after(not_after)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_build_key_usage(sign_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.key.public_key()), critical=False)
        .sign(signer.key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM) + old.intermediates


def get_issuer_certificate(root: RootCaMaterial) -> x509.Certificate:
    """Return the signing key's certificate: the root itself, or an intermediate from an external CA.

    Raises DataLoss.
    """
    key = encode_public_key_der(load_signing_key(root.key))
    try:
        anchor = x509.load_pem_x509_certificate(root.certificate)
        others = x509.load_pem_x509_certificates(root.intermediates) if root.intermediates else []
    except CERTIFICATE_ERRORS as error:
        raise DataLoss(f"the root certificate cannot be read: {error}") from None
    found = next((each for each in (anchor, *others) if encode_public_key_der(each) == key), None)
    if found is None:
        raise DataLoss("the root key does not belong to the root certificate")
    return found


def get_signing_public_key(root: RootCaMaterial) -> bytes:
    """Return the public part of a root's signing key, in DER format."""
    return encode_public_key_der(get_issuer_certificate(root))


def is_issued_by(chain: bytes, root: RootCaMaterial) -> bool:
    """Return whether the first certificate of a chain was signed with this root's current key."""
    leaf = x509.load_pem_x509_certificates(chain)[0]
    try:
        leaf.verify_directly_issued_by(get_issuer_certificate(root))
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


class CertificateSigner(Protocol):
    root: RootCaMaterial

    def sign(
        self, *, public_key: bytes, node_id: NodeId, cluster_id: ClusterId, role: Role, validity_s: float, now: float
    ) -> SignedNodeCertificate:
        """Issue a certificate for a node's 32-byte X25519 public key."""

    def sign_tls(
        self, *, public_key: bytes, node_id: NodeId, cluster_id: ClusterId, role: Role, validity_s: float, now: float
    ) -> SignedNodeCertificate:
        """Certify a node's P-256 key for TLS between gateways. Raises InvalidArgument for any other key."""


class RootCaSigner:
    def __init__(self, root: RootCaMaterial) -> None:
        """Raise DataLoss if the certificate and key don't match."""
        self.key = load_signing_key(root.key)
        self.certificate = get_issuer_certificate(root)
        self.root = root

    def sign(
        self, *, public_key: bytes, node_id: NodeId, cluster_id: ClusterId, role: Role, validity_s: float, now: float
    ) -> SignedNodeCertificate:
        """Issue a certificate for a node's 32-byte X25519 public key. It expires no later than the CA's certificate."""
        names = (node_id, ROLE_UNITS[role], ROOT_NAME) if role is Role.MANAGER else (node_id, ROLE_UNITS[role])
        key = x25519.X25519PublicKey.from_public_bytes(public_key)
        usage = _build_key_usage(sign_certificates=False)
        return self._issue_certificate(public_key, key, usage, names, (node_id, role, cluster_id), validity_s, now)

    def sign_tls(
        self, *, public_key: bytes, node_id: NodeId, cluster_id: ClusterId, role: Role, validity_s: float, now: float
    ) -> SignedNodeCertificate:
        """Certify a node's P-256 key for TLS between gateways. Raises InvalidArgument for any other key."""
        key = _load_tls_key(public_key)
        usage = _build_key_usage(sign_certificates=False, sign_handshakes=True)
        return self._issue_certificate(public_key, key, usage, (node_id,), (node_id, role, cluster_id), validity_s, now)

    def _issue_certificate(
        self,
        public_key: bytes,
        key: x25519.X25519PublicKey | ec.EllipticCurvePublicKey,
        usage: x509.KeyUsage,
        names: tuple[str, ...],
        subject: tuple[NodeId, Role, ClusterId],
        validity_s: float,
        now: float,
    ) -> SignedNodeCertificate:
        """Issue a certificate that expires no later than its issuer. Raises Unavailable if the issuer has expired."""
        node_id, role, cluster_id = subject
        root_not_after = self.certificate.not_valid_after_utc
        not_after = _to_datetime(min(now + validity_s, root_not_after.timestamp()))
        if not_after.timestamp() <= now:
            remedy = ": the external CA must renew it" if self.root.intermediates else ""
            raise Unavailable(f"the cluster's signing certificate has expired{remedy}")
        certificate = (
            x509.CertificateBuilder()
            .subject_name(_build_subject_name(node_id, ROLE_UNITS[role], cluster_id))
            .issuer_name(self.certificate.subject)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(_to_datetime(now - min(BACK_DATED_S, validity_s)))
            .not_valid_after(not_after)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name) for name in names]), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False)
            .sign(self.key, hashes.SHA256())
        )
        return SignedNodeCertificate(
            node_id=node_id,
            role=role,
            public_key=public_key,
            certificate=certificate.public_bytes(serialization.Encoding.PEM) + self.root.intermediates,
            issued_at=now,
            not_after=not_after.timestamp(),
        )


class CaKeyOperations(FrozenStruct):
    """The CA's key operations. Callers that need deterministic keys can substitute their own."""

    signer: Callable[[RootCaMaterial], CertificateSigner] = RootCaSigner
    make_root: Callable[[float], RootCaMaterial] = create_root_ca
    cross_sign: Callable[[RootCaMaterial, RootCaMaterial, float], bytes] = cross_sign
    key_of: Callable[[RootCaMaterial], bytes] = get_signing_public_key
    is_issued_by: Callable[[bytes, RootCaMaterial], bool] = is_issued_by


CRYPTO = CaKeyOperations()


def _build_subject_name(node_id: NodeId, unit: str, cluster_id: ClusterId) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, node_id),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit),
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
        ]
    )


def _build_key_usage(*, sign_certificates: bool, sign_handshakes: bool = False) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=sign_handshakes,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=not sign_certificates and not sign_handshakes,
        key_cert_sign=sign_certificates,
        crl_sign=sign_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def load_signing_key(pem: bytes) -> RootKey:
    """Parse the cluster's signing key. Raises DataLoss."""
    try:
        key = serialization.load_pem_private_key(pem, None)
    except (ValueError, TypeError) as error:
        raise DataLoss(f"the root key cannot be read: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise DataLoss("the root key is neither an elliptic curve key nor an RSA key")
    return key


def _load_tls_key(der: bytes) -> ec.EllipticCurvePublicKey:
    try:
        key = serialization.load_der_public_key(der)
    except ValueError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise InvalidArgument.at("public_key", "is not an ECDSA P-256 key", f"{len(der)} bytes")
    return key


def _to_datetime(seconds: float) -> datetime:
    return datetime.fromtimestamp(int(seconds), UTC)
