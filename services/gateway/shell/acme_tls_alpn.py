"""Creates certificates for ACME TLS-ALPN-01 challenges on port 443 (RFC 8737).

``plane_workers`` uses this module. The leader publishes the challenges, and each gateway generates its own self-signed
certificate for them.

Invariant: only an ACME server accepts such a certificate.
"""

from __future__ import annotations

import datetime
import hashlib
from collections.abc import Mapping

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from swarmbus.kit.model.security.certificates import encode_private_key_pem

ACME_IDENTIFIER = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
VALIDITY = datetime.timedelta(days=7)
"""How long a challenge certificate is valid. This is much longer than an ACME order takes to complete or fail."""
_OCTETS = b"\x04\x20"
"""The DER prefix of an OCTET STRING that contains a SHA-256 digest."""


def build_challenge_responses(challenges: Mapping[str, str], now: float) -> dict[str, str]:
    """Return the challenge responses for workers: text for each path, and a PEM certificate and key for each hostname."""
    return {
        key: text if key.startswith("/") else create_challenge_certificate(key, text, now)
        for key, text in challenges.items()
    }


def create_challenge_certificate(name: str, text: str, now: float) -> str:
    """Return a PEM certificate and key for a hostname's challenge, whose key authorization is ``text``."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "acme-tls/1")])
    not_before = datetime.datetime.fromtimestamp(now, datetime.UTC) - VALIDITY
    digest = x509.UnrecognizedExtension(ACME_IDENTIFIER, _OCTETS + hashlib.sha256(text.encode()).digest())
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_before + 2 * VALIDITY)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(digest, critical=True)
        .sign(key, hashes.SHA256())
    )
    return (certificate.public_bytes(serialization.Encoding.PEM) + encode_private_key_pem(key)).decode()
