"""A node's identity (its key, certificate, and trusted roots), and the verification of other nodes' certificates.

The node key is the X25519 key that ZeroMQ's CURVE handshake authenticates. The ca process issues the certificate, and
this module signs nothing. In the certificate, CN is the node ID, OU is the role, and O is the cluster ID. The ZeroMQ
transport uses this module for every connection, the supervisor uses it to write the files, and the ca process uses it
to read its own identity.

Invariant: a certificate is accepted only together with proof that the peer has the private key for it.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from cryptography.x509.oid import ExtensionOID, NameOID

from swarmbus.kit.bus.call_types import Caller
from swarmbus.kit.bus.node_key import KEY_FILE, NodeKey, derive_key_pair, generate_key, load_key, save_key
from swarmbus.kit.errors import DataLoss, NotFound, PermissionDenied, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.model.security.certificates import CERTIFICATE_ERRORS
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.files import make_directory, write_atomic

ROOTS_FILE = "swarm-root-ca.crt"
CERTIFICATE_FILE = "swarm-node.crt"
CHAIN_LENGTH_MAX = 4
CERTIFICATES_MAX = 8
"""A PEM chain with more certificates is rejected."""
_CHECKED_MAX = 20_000
"""The maximum number of entries in the cache of verified certificates, which is cleared when it is full.

The limit exceeds any cluster's node count, so that this rarely happens.
"""
_DIRECTORY_MODE = 0o755
_PUBLIC_MODE = 0o644
_KNOWN_EXTENSIONS = frozenset(
    {
        ExtensionOID.BASIC_CONSTRAINTS,
        ExtensionOID.KEY_USAGE,
        ExtensionOID.EXTENDED_KEY_USAGE,
        ExtensionOID.SUBJECT_ALTERNATIVE_NAME,
    }
)


class _VerifiedCertificate(FrozenStruct):
    """The contents of a certificate that chains to a trusted root."""

    caller: Caller
    not_before: float
    not_after: float
    issuer: bytes
    """The public key that signed the leaf, in DER format."""


class Identity:
    """One node's identity. It is immutable, so renewing the certificate creates a new instance."""

    def __init__(self, key: NodeKey, certificate: bytes, roots: bytes) -> None:
        """Create and verify an identity. Raises DataLoss if the key, certificate, and roots don't match."""
        self.key = key
        self.certificate = certificate
        """The leaf certificate and any intermediates, in PEM format. Empty while the host is joining."""
        self.roots = roots
        """The trusted root certificates, as a PEM bundle."""
        self._roots = _parse_pem_certificates(roots, "the root bundle")
        self._checked: dict[bytes, _VerifiedCertificate] = {}
        self.node_id = ""
        self.role = ""
        self.cluster_id = ""
        self.not_before = 0.0
        self.not_after = 0.0
        self.issuer = b""
        """The public key that signed the certificate, in DER format."""
        if certificate:
            self._use_certificate(certificate)

    @classmethod
    def joining(cls, roots: bytes, key: NodeKey | None = None) -> Identity:
        """Return the identity of a host that has no certificate yet."""
        return cls(key or generate_key(), b"", roots)

    @property
    def public_key(self) -> bytes:
        """The 32-byte public key that CURVE authenticates."""
        return self.key.public

    def check(self, certificate: bytes, public_key: bytes, *, now: float, grace_s: float = 0.0) -> Caller:
        """Verify the certificate of a peer that authenticated with ``public_key``, and return the peer's identity.

        Raises Unauthenticated or PermissionDenied if the certificate is unacceptable.

        ``now`` is wall-clock time, and ``grace_s`` extends the validity period in both directions. Outside that period,
        this method raises Unavailable, which can be retried. A permanent error would make the rejected node exit,
        although the cause may only be a wrong local clock.

        A joining host doesn't have a cluster ID yet, so it accepts any cluster that its root certificates have signed.
        """
        digest = sha256(certificate).digest()
        certified = self._checked.get(digest)
        if certified is None:
            certified = _verify_chain(_parse_peer_chain(certificate), self._roots)
            if len(self._checked) >= _CHECKED_MAX:
                self._checked.clear()
            self._checked[digest] = certified
        caller = certified.caller
        if caller.public_key != public_key:
            raise Unauthenticated("the node certificate was issued for a different key than the one presented")
        if now > certified.not_after + grace_s:
            raise Unavailable(
                f"the certificate of {caller.node_id} has expired: check that the clocks are synchronized"
            )
        if now < certified.not_before - grace_s:
            raise Unavailable(
                f"the certificate of {caller.node_id} is not valid yet: check that the clocks are synchronized"
            )
        if self.cluster_id and caller.cluster_id != self.cluster_id:
            raise PermissionDenied(f"node {caller.node_id} belongs to another cluster")
        return caller

    @staticmethod
    def key_in(certificate: bytes) -> bytes:
        """Return the raw X25519 key in another node's PEM certificate, without verifying it. Raises Unauthenticated."""
        leaf = _parse_peer_chain(certificate)[0]
        try:
            return _extract_x25519_key(leaf)
        except CERTIFICATE_ERRORS as error:
            raise Unauthenticated(f"the node certificate cannot be read: {error}") from None

    @staticmethod
    def not_before_of(certificate: bytes) -> float:
        """Return the not-before time of another node's PEM certificate, without verifying it.

        Raises Unauthenticated.
        """
        return _parse_peer_chain(certificate)[0].not_valid_before_utc.timestamp()

    def _use_certificate(self, certificate: bytes) -> None:
        try:
            mine = _verify_chain(_parse_peer_chain(certificate), self._roots)
        except SwarmError as error:
            raise DataLoss(f"this node's own certificate is not usable: {error}") from None
        if mine.caller.public_key != self.key.public:
            raise DataLoss("this node's certificate does not belong to its key")
        self.node_id = mine.caller.node_id
        self.role = mine.caller.role
        self.cluster_id = mine.caller.cluster_id
        self.not_before = mine.not_before
        self.not_after = mine.not_after
        self.issuer = mine.issuer


def load_identity(directory: Path | str, *, secret: bytes = b"", unlock_keys: tuple[bytes, ...] = ()) -> Identity:
    """Load the identity from a certificates directory, and complete an interrupted ``save_key_and_certificate``, if any.

    The private key is ``secret`` if given, and is otherwise read from its file. Raises NotFound if there is no
    identity, DataLoss if it is corrupt, and FailedPrecondition if the key is encrypted and no unlock key decrypts it.
    """
    directory = Path(directory)
    key = derive_key_pair(secret) if secret else _load_key(directory / KEY_FILE, unlock_keys)
    roots = _read_required_file(directory / ROOTS_FILE)
    temporary = directory / f".{CERTIFICATE_FILE}"
    if temporary.exists():
        try:
            fresh = Identity(key, _read_required_file(temporary), roots)
        except DataLoss, NotFound:
            return Identity(key, _read_required_file(directory / CERTIFICATE_FILE), roots)
        _finish_certificate_swap(temporary, directory / CERTIFICATE_FILE)
        return fresh
    return Identity(key, _read_required_file(directory / CERTIFICATE_FILE), roots)


def look_at_identity(directory: Path) -> Identity:
    """Return the identity in a directory's certificate, without loading the private key.

    The result names the node, but can't be used to authenticate as that node.

    Don't rename this function: ``swarmctl node add`` from other releases calls it on the target host.
    """
    path = directory / CERTIFICATE_FILE
    certificate = _read_required_file(path if path.exists() else directory / f".{CERTIFICATE_FILE}")
    try:
        public = Identity.key_in(certificate)
    except Unauthenticated as error:
        raise DataLoss(f"{path}: {error}") from None
    return Identity(NodeKey(b"", public), certificate, _read_required_file(directory / ROOTS_FILE))


def save_root_certificates(directory: Path, roots: bytes) -> None:
    make_directory(directory, mode=_DIRECTORY_MODE)
    write_atomic(directory / ROOTS_FILE, roots, mode=_PUBLIC_MODE)


def save_key_and_certificate(
    directory: Path, key: NodeKey, certificate: bytes, unlock_keys: tuple[bytes, ...] = ()
) -> None:
    """Replace the key and certificate so that a crash leaves either the old pair or the new pair.

    The key is encrypted with ``unlock_keys``. The certificate is written to a temporary name, then the key is replaced,
    and then the certificate is renamed. A reader uses the temporary certificate if it matches the key.
    """
    make_directory(directory, mode=_DIRECTORY_MODE)
    temporary = directory / f".{CERTIFICATE_FILE}"
    write_atomic(temporary, certificate, mode=_PUBLIC_MODE)
    save_key(directory / KEY_FILE, key, unlock_keys)
    _finish_certificate_swap(temporary, directory / CERTIFICATE_FILE)


def _finish_certificate_swap(temporary: Path, final: Path) -> None:
    """Rename the temporary certificate to its final name, unless another process on this node already has."""
    with contextlib.suppress(FileNotFoundError):
        temporary.replace(final)


def _load_key(path: Path, unlock_keys: tuple[bytes, ...]) -> NodeKey:
    try:
        return load_key(path, unlock_keys)
    except FileNotFoundError:
        raise NotFound(f"the node identity file {path} is missing") from None


def _read_required_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise NotFound(f"the node identity file {path} is missing") from None


def _parse_pem_certificates(pem: bytes, description: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except CERTIFICATE_ERRORS:
        raise DataLoss(f"{description} is not a list of PEM certificates") from None


def _parse_peer_chain(pem: bytes) -> list[x509.Certificate]:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")  # Also reject a certificate whose parsing only causes a warning.
            certificates = x509.load_pem_x509_certificates(pem)
    except (*CERTIFICATE_ERRORS, Warning):
        raise Unauthenticated("the node certificate cannot be read") from None
    if len(certificates) > CERTIFICATES_MAX:
        raise Unauthenticated("the node's certificate chain has too many certificates")
    return certificates


def _verify_chain(chain: list[x509.Certificate], roots: Sequence[x509.Certificate]) -> _VerifiedCertificate:
    """Verify that a certificate chains to a trusted root.

    Return the leaf certificate's identity, with the period in which the whole chain is valid.
    """
    leaf, *others = chain
    try:
        path_to_root = _build_chain([leaf], others, roots)
        if path_to_root is None:
            raise Unauthenticated("the certificate is not signed by this cluster's root CA")
        caller = Caller(
            node_id=_get_subject_attribute(leaf, NameOID.COMMON_NAME),
            role=_get_subject_attribute(leaf, NameOID.ORGANIZATIONAL_UNIT_NAME),
            cluster_id=_get_subject_attribute(leaf, NameOID.ORGANIZATION_NAME),
            public_key=_extract_x25519_key(leaf),
            certified_at=leaf.not_valid_before_utc.timestamp(),
        )
    except CERTIFICATE_ERRORS as error:
        raise Unauthenticated(f"the node certificate cannot be read: {error}") from None
    if not caller.node_id or not caller.role or not caller.cluster_id:
        raise Unauthenticated("the certificate must specify a node, role, and cluster")
    return _VerifiedCertificate(
        caller=caller,
        not_before=max(step.not_valid_before_utc.timestamp() for step in path_to_root),
        not_after=min(step.not_valid_after_utc.timestamp() for step in path_to_root),
        issuer=path_to_root[1]
        .public_key()
        .public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo),
    )


def _build_chain(
    path_to_root: list[x509.Certificate], others: Sequence[x509.Certificate], roots: Sequence[x509.Certificate]
) -> list[x509.Certificate] | None:
    last = path_to_root[-1]
    if any(extension.critical and extension.oid not in _KNOWN_EXTENSIONS for extension in last.extensions):
        return None
    for root in roots:
        if _is_issued_by(last, root, below=len(path_to_root) - 1):
            return [*path_to_root, root]
    if len(path_to_root) >= CHAIN_LENGTH_MAX:
        return None
    for other in others:
        if other not in path_to_root and _is_issued_by(last, other, below=len(path_to_root) - 1):
            found = _build_chain([*path_to_root, other], others, roots)
            if found is not None:
                return found
    return None


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate, *, below: int) -> bool:
    """Return whether the issuer is a CA, allows ``below`` intermediates under it, and signed the certificate."""
    extensions = {extension.oid: extension.value for extension in issuer.extensions}
    constraints = extensions.get(ExtensionOID.BASIC_CONSTRAINTS)
    usage = extensions.get(ExtensionOID.KEY_USAGE)
    if not isinstance(constraints, x509.BasicConstraints) or not constraints.ca:
        return False
    if constraints.path_length is not None and constraints.path_length < below:
        return False
    if isinstance(usage, x509.KeyUsage) and not usage.key_cert_sign:
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except (*CERTIFICATE_ERRORS, InvalidSignature):
        return False
    return True


def _get_subject_attribute(certificate: x509.Certificate, oid: x509.ObjectIdentifier) -> str:
    attributes = certificate.subject.get_attributes_for_oid(oid)
    if len(attributes) != 1 or not isinstance(attributes[0].value, str):
        return ""
    return attributes[0].value


def _extract_x25519_key(certificate: x509.Certificate) -> bytes:
    key = certificate.public_key()
    if not isinstance(key, X25519PublicKey):
        raise Unauthenticated("the certificate's key is not an X25519 key")
    return key.public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
