"""Encodes keys, and validates that a TLS secret has a certificate chain and its first certificate's private key.

The checks do no I/O. They run when a service or its secret is created, long before a gateway loads the secret. They
detect the problems that would make OpenSSL reject the secret when it is loaded.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

CERTIFICATE_ERRORS = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""The exceptions that the cryptography library raises for malformed certificates."""
RSA_BITS_MIN = 2048
"""The minimum size of an RSA key. OpenSSL rejects shorter keys on most systems."""
ORDERED_FROM = "swarmbus.acme.directory"
"""The label on a secret whose certificate the cluster ordered with ACME. Its value is the ACME directory URL.

Secrets without this label are never renewed.
"""
ORDERS_BYTES_MAX = 600_000
"""The maximum total size of the pending ACME orders.

They are stored in the cluster object, which must also have space for revoked keys.
"""
_ORDER_BYTES = 2_000
"""The size of an ACME order without its hostnames: a key, URLs, and the ACME server's last error."""
_PEM_BOUNDARY = re.compile(rb"-----(BEGIN|END) [A-Z0-9 ]+-----[ \t\r]*")
_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----(?:(?!-----).)*-----END \1-----", re.DOTALL)
"""Matches one PEM block.

The search for the end of a block stops at the next marker, so that many BEGIN lines don't take quadratic time.
"""


def max_acme_order_bytes(names: Iterable[str]) -> int:
    """Return the maximum size of a certificate order, including the challenges for each name."""
    return _ORDER_BYTES + sum(4 * len(name) + 300 for name in names)


def find_certificate_problem(pem: bytes) -> str:
    """Return the reason that a gateway can't use this PEM data, or an empty string if it's valid."""
    if pem.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "it is encoded as UTF-16, but must be saved as UTF-8"
    pem = pem.removeprefix(b"\xef\xbb\xbf")
    for number, line in enumerate(pem.split(b"\n"), 1):
        if b"-----" in line and not _PEM_BOUNDARY.fullmatch(line):
            return (
                f"line {number} has more than a PEM boundary: “-----BEGIN …” and “-----END …” must each be on a "
                "separate line"
            )
    blocks = [(kind, match.group(0)) for match in _BLOCK.finditer(pem) for kind in match.groups()]
    certificates = [block for kind, block in blocks if kind.endswith(b"CERTIFICATE")]
    keys = [block for kind, block in blocks if kind.endswith(b"PRIVATE KEY")]
    if not certificates or not keys:
        return "it contains no certificate" if not certificates else "it contains no private key"
    try:
        first, *_ = [x509.load_pem_x509_certificate(block) for block in certificates]
        certified_key = encode_public_key_der(first)
        read_validity_period(first)
    except CERTIFICATE_ERRORS:
        return "it contains an invalid certificate"
    try:
        key = load_pem_private_key(keys[0], None)
    except TypeError:
        return "its private key is encrypted with a password, which gateways do not have"
    except ValueError, UnsupportedAlgorithm:
        return "its private key is invalid"
    if encode_public_key_der(key) != certified_key:
        return "its private key does not match its first certificate"
    if isinstance(key, rsa.RSAPrivateKey) and key.key_size < RSA_BITS_MIN:
        return f"its key has {key.key_size} bits, but at least {RSA_BITS_MIN} are required"
    return ""


@lru_cache(maxsize=4096)
def parse_validity_period(pem: bytes) -> tuple[float, float]:
    """Return the first certificate's validity period in seconds since the epoch, or zeros if there is no certificate."""
    try:
        return read_validity_period(x509.load_pem_x509_certificate(pem))
    except CERTIFICATE_ERRORS:
        return 0.0, 0.0


def find_uncertified_hosts(pem: bytes, hosts: Iterable[str], now: float) -> tuple[str, ...]:
    """Return the hosts that an ordered certificate lacks, or all of them if it is expired or unreadable."""
    try:
        leaf = x509.load_pem_x509_certificate(pem)
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        certified = names.get_values_for_type(x509.DNSName) if now < read_validity_period(leaf)[1] else []
    except (x509.ExtensionNotFound, *CERTIFICATE_ERRORS):
        certified = []
    return tuple(sorted(set(hosts) - set(map(str.lower, certified))))


def read_validity_period(certificate: x509.Certificate) -> tuple[float, float]:
    """Raises ValueError for an invalid date, because the library parses dates only on demand."""
    return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()


def encode_public_key_der(holder: x509.Certificate | PrivateKeyTypes) -> bytes:
    return holder.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def encode_private_key_pem(key: PrivateKeyTypes) -> bytes:
    """Return the key in PKCS #8 format, unencrypted."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
