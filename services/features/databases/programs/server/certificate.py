"""Lets PostgreSQL accept TLS, which many applications that were written for a hosting platform insist on."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.kit.runtime.files import write_atomic

_FILE: Final = "server.pem"


def set_up_tls(task: ServerTask) -> dict[str, str]:
    """Write a new self-signed certificate with its key, and return PostgreSQL's settings for them.

    The file isn't on the volume, so no backup or clone has the key. No client can verify the certificate, so it
    doesn't expire.
    """
    # Every `swarmctl db` command imports this module.
    from cryptography import x509  # noqa: PLC0415
    from cryptography.hazmat.primitives import hashes, serialization  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415

    key, pem = ec.generate_private_key(ec.SECP256R1()), serialization.Encoding.PEM
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, task.settings.name)])
    certificate = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(2000, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 1, 1, tzinfo=UTC),
    ).sign(key, hashes.SHA256())
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_atomic(path := task.run_directory / _FILE, certificate.public_bytes(pem) + private)
    return {"ssl": "on", "ssl_cert_file": str(path), "ssl_key_file": str(path)}
