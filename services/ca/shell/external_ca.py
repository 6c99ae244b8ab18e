"""A client for external CAs that use the CFSSL protocol. Such a CA issues a certificate for the cluster's signing key.

The client is used when a cluster is created, when it rotates to an external root, and when that certificate is due for
renewal.

Invariants:

- A returned certificate is accepted only if nodes would trust the node certificates that are issued under it.
- Every request has a timeout and a response size limit.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import json
import ssl
import tempfile
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from msgspec.structs import replace

from swarmbus.ca.core.issuance import RootCaMaterial
from swarmbus.ca.shell import crypto
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.node_key import generate_key
from swarmbus.kit.errors import DataLoss, FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.cluster_specs import ExternalCa
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.security.certificates import encode_private_key_pem, encode_public_key_der
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.http_client import BadResponse, send_request
from swarmbus.kit.runtime.tls import create_client_context

REQUEST_TIMEOUT_S = 5.0
LIFETIME_MIN_S = 24 * 3600.0
"""Minimum remaining lifetime of a certificate from an external CA. A certificate that expires sooner is rejected."""
CLIENT_LIFETIME_S = 3600.0
PROFILE = "CA"
"""The default CFSSL signing profile for CA certificates. An external CA's ``profile`` option overrides it."""


class ExternalCaError(Exception):
    """An external CA didn't return a usable certificate. The message is shown to users."""


class ExternalCaClient:
    """The external CAs in a cluster's settings."""

    def __init__(self, run_dir: Path, *, request_timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        """``run_dir`` is the directory in which the TLS client key is briefly stored while a connection is set up.

        ``request_timeout_s`` applies separately to each external CA.
        """
        self._run_dir = run_dir
        self._request_timeout_s = request_timeout_s

    async def request_signing_certificate(
        self,
        signers: Sequence[ExternalCa],
        *,
        anchor: bytes,
        key: bytes,
        cluster_id: ClusterId,
        now: float,
        client_issuer: RootCaMaterial | None = None,
    ) -> RootCaMaterial:
        """Request a certificate for the signing key from each external CA in turn, and return a ``RootCaMaterial`` for the first
        result.

        ``anchor`` is the external root certificate that the result must chain to. ``client_issuer`` is the cluster's
        current signing root, which issues the client certificate for CAs that require one. Raises FailedPrecondition if
        no external CA is configured for ``anchor``, and Unavailable, with all reasons, if every CA fails.
        """
        matching = [signer for signer in signers if signer.serves_root(anchor)]
        if not matching:
            raise FailedPrecondition("no external CA is configured for this root, and its key was not provided")
        reasons = []
        for signer in matching:
            try:
                async with asyncio.timeout(self._request_timeout_s):
                    context = self._create_tls_context(anchor, cluster_id, now, client_issuer)
                    response = await send_request(
                        "POST", signer.url, context, body=_build_signing_request(signer, key, cluster_id)
                    )
                root = RootCaMaterial(certificate=anchor, key=key, intermediates=_parse_cfssl_response(response.body))
                _validate_signing_chain(root, cluster_id, now)
            except (OSError, TimeoutError, BadResponse, ExternalCaError, SwarmError) as error:
                reasons.append(f"{signer.url}: {str(error) or f'no response within {self._request_timeout_s:g} s'}")
            else:
                return root
        raise Unavailable(f"no external CA certified this cluster's key: {'; '.join(reasons)}")

    def _create_tls_context(
        self, anchor: bytes, cluster_id: ClusterId, now: float, client_issuer: RootCaMaterial | None
    ) -> ssl.SSLContext:
        """Create a TLS context that trusts the external CA's root, with a client certificate if one can be issued."""
        context = create_client_context(cadata=anchor.decode(errors="replace"))
        if client_issuer is None:
            return context
        private = ec.generate_private_key(ec.SECP256R1())
        public = encode_public_key_der(private)
        signed = crypto.RootCaSigner(client_issuer).sign_tls(
            public_key=public,
            node_id=NodeId(crypto.ROOT_NAME),
            cluster_id=cluster_id,
            role=Role.MANAGER,
            validity_s=CLIENT_LIFETIME_S,
            now=now,
        )
        with tempfile.NamedTemporaryFile(dir=self._run_dir) as file:
            file.write(signed.certificate + encode_private_key_pem(private))
            file.flush()
            context.load_cert_chain(file.name)
        return context


def make_signing_key() -> bytes:
    """Return a new key in PEM format."""
    return encode_private_key_pem(ec.generate_private_key(ec.SECP256R1()))


def _build_signing_request(signer: ExternalCa, key: bytes, cluster_id: ClusterId) -> bytes:
    """Return the body of a signing request.

    With an ``auth_key``, it is authenticated for CFSSL's ``standard`` provider.
    """
    names = [
        x509.NameAttribute(NameOID.COMMON_NAME, crypto.ROOT_NAME),
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
    ]
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name(names))
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .sign(crypto.load_signing_key(key), hashes.SHA256())
    )
    fields = {
        "certificate_request": request.public_bytes(serialization.Encoding.PEM).decode(),
        "profile": signer.options.get("profile", PROFILE),
    }
    if label := signer.options.get("label"):
        fields["label"] = label
    body = json.dumps(fields).encode()
    if secret := signer.options.get("auth_key"):
        token = hmac.new(bytes.fromhex(secret), body, hashlib.sha256).digest()
        body = json.dumps(
            {name: base64.b64encode(part).decode() for name, part in (("token", token), ("request", body))}
        ).encode()
    return body


def _parse_cfssl_response(response: bytes) -> bytes:
    """Return the certificate in a CFSSL response. Raises ExternalCaError with the CA's error messages."""
    try:
        parsed = json.loads(response)
        if parsed["success"]:
            return str(parsed["result"]["certificate"]).encode()
        messages = "; ".join(str(error["message"]) for error in parsed["errors"])
    except ValueError, KeyError, TypeError:
        raise ExternalCaError("the external CA's response does not follow the CFSSL protocol") from None
    raise ExternalCaError(f"the certificate signing request was rejected: {messages}")


def _validate_signing_chain(root: RootCaMaterial, cluster_id: ClusterId, now: float) -> None:
    """Raise unless nodes would accept certificates signed with this key, both now and after the next rotation."""
    try:
        issuer = crypto.get_issuer_certificate(root)
    except DataLoss:
        raise ExternalCaError(
            "the returned certificate is for a different key than the one sent to the external CA"
        ) from None
    if issuer.not_valid_after_utc.timestamp() < now + LIFETIME_MIN_S:
        raise ExternalCaError(
            f"the returned certificate expires within {LIFETIME_MIN_S / 3600:g} hours: the profile needs a longer expiry"
        )
    next_root = crypto.create_root_ca(now)
    moved = replace(next_root, intermediates=crypto.cross_sign(root, next_root, now))
    for signing, reason in (
        (root, "cannot sign node certificates"),
        (
            moved,
            "allows no subordinate CA, which the next rotation needs: max_path_len must be 1 or unset, and the "
            "root's must be 2 or unset",
        ),
    ):
        key, node = generate_key(), NodeId("probe")
        probe = crypto.RootCaSigner(signing).sign(
            public_key=key.public, node_id=node, cluster_id=cluster_id, role=Role.WORKER, validity_s=60.0, now=now
        )
        try:
            Identity(key, probe.certificate, root.certificate)
        except DataLoss:
            raise ExternalCaError(
                f"the returned certificate {reason} (the profile {PROFILE!r} must issue CA certificates)"
            ) from None
