"""Validates a new root CA before the dispatcher accepts a rotation to it.

This module only inspects certificates and signs nothing. Error messages never include private keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.cluster_specs import ExternalCa

REMAINING_VALIDITY_MIN_S = 365 * 24 * 3600.0
"""A root certificate that expires sooner than this is rejected."""
RSA_BITS_MIN = 2048
CERTIFICATE_PATH = "ca.signing_ca_cert"
KEY_PATH = "ca.signing_ca_key"


def validate_root_ca(
    certificate: bytes, key: bytes, *, current: bytes, now: float, signers: Sequence[ExternalCa] = ()
) -> tuple[Problem, ...]:
    """Return the problems that prevent rotating to this root certificate.

    There are none if no certificate is given. The current root is also accepted, because setting it aborts a rotation
    in progress. The key can be omitted if an external CA holds it.
    """
    if not certificate:
        return (_build_validation_problem(KEY_PATH, "is given without its certificate"),) if key else ()
    if certificate == current:
        return ()
    try:
        found = x509.load_pem_x509_certificates(certificate)
    except ValueError:
        return (_build_validation_problem(CERTIFICATE_PATH, "is not a PEM certificate"),)
    if len(found) != 1:
        return (
            _build_validation_problem(CERTIFICATE_PATH, f"must contain one certificate, but contains {len(found)}"),
        )
    root = found[0]
    is_external = not key and any(signer.ca_cert.split() == certificate.split() for signer in signers)
    return (*_validate_root_certificate(root, now), *(() if is_external else _validate_root_key(root, key, current)))


def _validate_root_certificate(root: x509.Certificate, now: float) -> list[Problem]:
    problems = []
    try:
        constraints = root.extensions.get_extension_for_class(x509.BasicConstraints).value
    except (x509.ExtensionNotFound, ValueError):
        constraints = None
    if constraints is None or not constraints.ca:
        problems.append(
            _build_validation_problem(CERTIFICATE_PATH, "cannot sign certificates: it is not a CA certificate")
        )
    elif constraints.path_length == 0:
        problems.append(
            _build_validation_problem(
                CERTIFICATE_PATH,
                "does not allow an intermediate CA",
                "set the path length to 1, because the next rotation needs an intermediate CA",
            )
        )
    if root.not_valid_before_utc > datetime.fromtimestamp(now, UTC):
        problems.append(_build_validation_problem(CERTIFICATE_PATH, "is not valid yet"))
    if root.not_valid_after_utc < datetime.fromtimestamp(now + REMAINING_VALIDITY_MIN_S, UTC):
        problems.append(_build_validation_problem(CERTIFICATE_PATH, "expires in less than a year"))
    return problems


def _validate_root_key(root: x509.Certificate, key: bytes, current: bytes) -> list[Problem]:
    if not key:
        return [
            _build_validation_problem(
                KEY_PATH,
                "is missing, but the cluster needs it to sign certificates",
                "provide the key, or specify the external CA that holds it",
            )
        ]
    try:
        private = serialization.load_pem_private_key(key, None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return [_build_validation_problem(KEY_PATH, "is not a PEM private key without a passphrase")]
    if not isinstance(private, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        return [_build_validation_problem(KEY_PATH, "is neither an elliptic curve key nor an RSA key")]
    if isinstance(private, rsa.RSAPrivateKey) and private.key_size < RSA_BITS_MIN:
        return [_build_validation_problem(KEY_PATH, f"is shorter than {RSA_BITS_MIN} bits")]
    if _public_key_der(private.public_key()) != _public_key_der(root.public_key()):
        return [_build_validation_problem(KEY_PATH, "does not match the certificate")]
    if _public_key_der(private.public_key()) == _public_key_der(x509.load_pem_x509_certificate(current).public_key()):
        return [
            _build_validation_problem(
                KEY_PATH, "is the key of the current root", "use a different key for the new root"
            )
        ]
    return []


def _public_key_der(key: object) -> bytes:
    if not isinstance(key, ec.EllipticCurvePublicKey | rsa.RSAPublicKey):
        return b""
    return key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def _build_validation_problem(path: str, reason: str, hint: str = "") -> Problem:
    return Problem(path=path, reason=reason, hint=hint)
