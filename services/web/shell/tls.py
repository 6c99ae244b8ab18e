"""Creates the TLS contexts of HTTPS listeners, from the admin's certificate or from a self-signed one.

Invariant: a client certificate grants full access, so one is requested only if the admin provides ``ca.pem``.
"""

from __future__ import annotations

import os
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.security.certificates import CERTIFICATE_ERRORS, encode_private_key_pem
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.log import Log

SELF_SIGNED_FILE = "https.pem"
"""The file in the state directory with the self-signed certificate and its key."""
VALIDITY = timedelta(days=800)
"""Apple's systems reject server certificates that are valid for more than 825 days."""
RENEW_BEFORE = timedelta(days=90)
LOG = Log("web")


def load_tls_directory(directory: Path) -> ssl.SSLContext:
    """Return a context for ``cert.pem`` and ``key.pem``. New connections use a renewed certificate without a restart."""
    certificate, key, ca = (directory / name for name in ("cert.pem", "key.pem", "ca.pem"))

    def read_change_times() -> tuple[int, int]:
        return certificate.stat().st_ctime_ns, key.stat().st_ctime_ns

    client_ca = ca if os.path.lexists(ca) else None
    try:
        changed_at = read_change_times()
        newest = first = _create_context(certificate, key, client_ca)
    except OSError as error:
        raise InvalidArgument(f"cannot read ca.pem, cert.pem, or key.pem in {directory}: {error}") from None

    def use_newest_certificate(connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _context: object) -> None:
        nonlocal changed_at, newest
        try:
            if (found := read_change_times()) != changed_at:
                changed_at = found
                newest = _create_context(certificate, key, client_ca)
        except FileNotFoundError:
            pass  # A renewal is replacing the files.
        except OSError as error:
            LOG.warning("failed to load the new HTTPS certificate, using the previous one", cause=str(error))
        connection.context = newest

    first.sni_callback = use_newest_certificate
    return first


def load_self_signed_certificate(state_dir: Path, now: float) -> ssl.SSLContext:
    """Return a context for the node's self-signed certificate, which is created if it is missing or expires soon."""
    path, today = state_dir / SELF_SIGNED_FILE, datetime.fromtimestamp(now, UTC)
    try:
        certificate = _read_certificate(path)
        if certificate is None or certificate.not_valid_after_utc - today < RENEW_BEFORE:
            certificate = _write_self_signed_certificate(path, today)
        context = _create_context(path, path, None)
    except OSError as error:
        raise FailedPrecondition(f"cannot create or read the HTTPS certificate {path}: {error}") from None
    LOG.info("using a self-signed HTTPS certificate", sha256=certificate.fingerprint(hashes.SHA256()).hex(":").upper())
    return context


def _create_context(certificate: Path, key: Path, client_ca: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    if client_ca is not None:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.load_verify_locations(client_ca)
    return context


def _read_certificate(path: Path) -> x509.Certificate | None:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (FileNotFoundError, *CERTIFICATE_ERRORS):
        return None


def _write_self_signed_certificate(path: Path, today: datetime) -> x509.Certificate:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "swarmbus dashboard")])
    certificate = (
        x509.CertificateBuilder(
            name, name, key.public_key(), x509.random_serial_number(), today - timedelta(days=1), today + VALIDITY
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    write_atomic(path, certificate.public_bytes(serialization.Encoding.PEM) + encode_private_key_pem(key))
    return certificate
