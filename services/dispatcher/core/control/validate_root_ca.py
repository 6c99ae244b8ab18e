"""Validates a new root CA before the dispatcher accepts a rotation to it.

This module only inspects certificates and signs nothing. Error messages never include private keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.cluster_specs import ExternalCa
from swarmbus.kit.model.security.certificates import (
    CERTIFICATE_ERRORS,
    RSA_BITS_MIN,
    encode_public_key_der,
    read_validity_period,
)

REMAINING_VALIDITY_MIN_S = 365 * 24 * 3600.0
"""A root certificate that expires sooner than this is rejected."""
CERTIFICATE_PATH = "ca.signing_ca_cert"
KEY_PATH = "ca.signing_ca_key"


def validate_root_ca(
    certificate: bytes, key: bytes, *, current: bytes, now: float, signers: Sequence[ExternalCa]
) -> tuple[Problem, ...]:
    """Return the problems that prevent rotating to this root certificate.

    There are none if no certificate is given. The current root is also accepted, because setting it aborts a rotation
    in progress. The key can be omitted if an external CA holds it.
    """
    if not certificate:
        return (Problem(path=KEY_PATH, reason="is given without its certificate"),) if key else ()
    if certificate == current:
        return ()
    try:
        found = x509.load_pem_x509_certificates(certificate)
        found[0].public_key()  # The library parses the key only on demand.
        read_validity_period(found[0])
    except CERTIFICATE_ERRORS:
        return (Problem(path=CERTIFICATE_PATH, reason="is not a PEM certificate"),)
    if len(found) != 1:
        return (Problem(path=CERTIFICATE_PATH, reason=f"must contain one certificate, but contains {len(found)}"),)
    root = found[0]
    is_external = not key and any(signer.ca_cert.split() == certificate.split() for signer in signers)
    return (*_validate_root_certificate(root, now), *(() if is_external else _validate_root_key(root, key, current)))


def _validate_root_certificate(root: x509.Certificate, now: float) -> Iterator[Problem]:
    try:
        constraints = root.extensions.get_extension_for_class(x509.BasicConstraints).value
    except (x509.ExtensionNotFound, *CERTIFICATE_ERRORS):
        constraints = None
    if constraints is None or not constraints.ca:
        yield Problem(path=CERTIFICATE_PATH, reason="cannot sign certificates: it is not a CA certificate")
    elif constraints.path_length == 0:
        hint = "set the path length to 1, because the next rotation needs an intermediate CA"
        yield Problem(path=CERTIFICATE_PATH, reason="does not allow an intermediate CA", hint=hint)
    if root.not_valid_before_utc > datetime.fromtimestamp(now, UTC):
        yield Problem(path=CERTIFICATE_PATH, reason="is not valid yet")
    if root.not_valid_after_utc < datetime.fromtimestamp(now + REMAINING_VALIDITY_MIN_S, UTC):
        yield Problem(path=CERTIFICATE_PATH, reason="expires in less than a year")


def _validate_root_key(root: x509.Certificate, key: bytes, current: bytes) -> list[Problem]:
    if not key:
        hint = "provide the key, or specify the external CA that holds it"
        return [Problem(path=KEY_PATH, reason="is missing, but the cluster needs it to sign certificates", hint=hint)]
    try:
        private = serialization.load_pem_private_key(key, None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        return [Problem(path=KEY_PATH, reason="is not a PEM private key without a passphrase")]
    if not isinstance(private, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        return [Problem(path=KEY_PATH, reason="is neither an elliptic curve key nor an RSA key")]
    if isinstance(private, rsa.RSAPrivateKey) and private.key_size < RSA_BITS_MIN:
        return [Problem(path=KEY_PATH, reason=f"is shorter than {RSA_BITS_MIN} bits")]
    if encode_public_key_der(private) != encode_public_key_der(root):
        return [Problem(path=KEY_PATH, reason="does not match the certificate")]
    if encode_public_key_der(private) == encode_public_key_der(x509.load_pem_x509_certificate(current)):
        hint = "use a different key for the new root"
        return [Problem(path=KEY_PATH, reason="is the key of the current root", hint=hint)]
    return []
