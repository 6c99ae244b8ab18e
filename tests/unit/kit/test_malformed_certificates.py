"""Tests certificates for which the cryptography library raises something other than ValueError."""

from __future__ import annotations

import ssl

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from swarmbus.ca.core.certificate_orders import compute_certificate_renewal_time
from swarmbus.dispatcher.core.control.cluster import validate_root_ca
from swarmbus.kit.model.security.certificates import (
    encode_private_key_pem,
    find_certificate_problem,
    parse_validity_period,
)
from tests.support.pki import Authority

AUTHORITY = Authority()
KEY = encode_private_key_pem(AUTHORITY.key)


def replace_bytes(old: str, new: str) -> bytes:
    der = AUTHORITY.certificate.public_bytes(Encoding.DER)
    return ssl.DER_cert_to_PEM_cert(der.replace(bytes.fromhex(old), bytes.fromhex(new), 1)).encode()


UNKNOWN_VERSION = replace_bytes("a003020102", "a00302013e")
UNKNOWN_CURVE = replace_bytes("06082a8648ce3d030107", "06082a8648ce3d03017f")


@pytest.mark.parametrize("pem", [UNKNOWN_VERSION, UNKNOWN_CURVE], ids=["version", "curve"])
def test_malformed_certificate_is_rejected_with_reason(pem: bytes) -> None:
    assert find_certificate_problem(pem + KEY) == "it contains an invalid certificate"
    (problem,) = validate_root_ca(pem, KEY, current=b"", now=0.0)
    assert problem.reason == "is not a PEM certificate"


def test_malformed_certificate_has_no_validity_period_and_is_renewed() -> None:
    assert parse_validity_period(UNKNOWN_VERSION) == (0.0, 0.0)
    assert compute_certificate_renewal_time(UNKNOWN_VERSION, ("example.org",)) == 0.0
