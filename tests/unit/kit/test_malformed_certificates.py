"""Tests certificates that the cryptography library rejects with an unusual exception, or only when a field is read."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from swarmbus.ca.core.certificate_orders import compute_certificate_renewal_time
from swarmbus.dispatcher.core.control.validate_root_ca import validate_root_ca
from swarmbus.kit.model.security.certificates import (
    encode_private_key_pem,
    find_certificate_problem,
    parse_validity_period,
)
from tests.support.fakes.pki import Authority

AUTHORITY = Authority()
KEY = encode_private_key_pem(AUTHORITY.key)


def replace_bytes(old: str, new: str) -> bytes:
    der = AUTHORITY.certificate.public_bytes(Encoding.DER)
    return ssl.DER_cert_to_PEM_cert(der.replace(bytes.fromhex(old), bytes.fromhex(new), 1)).encode()


UNKNOWN_VERSION = replace_bytes("a003020102", "a00302013e")
UNKNOWN_CURVE = replace_bytes("06082a8648ce3d030107", "06082a8648ce3d03017f")


def expire_in_year_zero() -> bytes:
    builder = x509.CertificateBuilder(AUTHORITY.name, AUTHORITY.name, AUTHORITY.key.public_key(), 1)
    builder = builder.not_valid_before(datetime(2020, 1, 1, tzinfo=UTC)).not_valid_after(
        datetime(2100, 1, 1, tzinfo=UTC)
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("example.org")]), critical=False)
    der = builder.sign(AUTHORITY.key, hashes.SHA256()).public_bytes(Encoding.DER)
    return ssl.DER_cert_to_PEM_cert(der.replace(b"21000101000000Z", b"00000101000000Z")).encode()


YEAR_ZERO = expire_in_year_zero()


@pytest.mark.parametrize("pem", [UNKNOWN_VERSION, UNKNOWN_CURVE, YEAR_ZERO], ids=["version", "curve", "date"])
def test_malformed_certificate_is_rejected_with_reason(pem: bytes) -> None:
    assert find_certificate_problem(pem + KEY) == "it contains an invalid certificate"
    (problem,) = validate_root_ca(pem, KEY, current=b"", now=0.0, signers=())
    assert problem.reason == "is not a PEM certificate"


@pytest.mark.parametrize("pem", [UNKNOWN_VERSION, YEAR_ZERO], ids=["version", "date"])
def test_malformed_certificate_has_no_validity_period_and_is_renewed(pem: bytes) -> None:
    assert parse_validity_period(pem) == (0.0, 0.0)
    assert compute_certificate_renewal_time(pem, ("example.org",)) == 0.0
