"""Updates cluster settings, and rotates the join tokens and the unlock key."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.object_lookup import find_cluster
from swarmbus.dispatcher.core.control.results import RequestResult, check_version
from swarmbus.kit.errors import FailedPrecondition, Problem, reject
from swarmbus.kit.messages.control import UpdateClusterRequest
from swarmbus.kit.model.cluster_specs import ExternalCa
from swarmbus.kit.model.objects import Cluster, TokenLimits
from swarmbus.kit.model.security.certificates import (
    CERTIFICATE_ERRORS,
    RSA_BITS_MIN,
    encode_public_key_der,
    read_validity_period,
)
from swarmbus.kit.model.security.tokens import SECRET_BYTES, build_join_token
from swarmbus.kit.model.validation.cluster_size_limits import (
    REVOKED_GRACE_S,
    trim_to_size_limit,
    validate_settings_size,
)
from swarmbus.kit.model.validation.validate import validate_cluster_spec
from swarmbus.kit.state.redaction import HIDDEN
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.state.view import StoreView

# Validates a new root CA before the dispatcher accepts a rotation to it.
# This section only inspects certificates and signs nothing. Error messages never include private keys.

REMAINING_VALIDITY_MIN_S = 365 * 24 * 3600.0
"""A root certificate that expires sooner than this is rejected."""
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
    except (ValueError, TypeError, UnsupportedAlgorithm):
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


Entropy = Callable[[int], bytes]
"""Returns the given number of random bytes."""

UNLOCK_KEY_BYTES = 32


def update_cluster(view: StoreView, request: UpdateClusterRequest, entropy: Entropy, now: float) -> RequestResult:
    cluster = find_cluster(view, "")
    check_version("cluster", cluster, request.version)
    known = {signer.url: signer for signer in cluster.spec.ca.external_cas}
    signers = tuple(
        _keep_external_ca_auth_key(signer, known.get(signer.url)) for signer in request.spec.ca.external_cas
    )
    ca = replace(request.spec.ca, external_cas=signers)
    spec = replace(request.spec, ca=ca)
    current = cluster.root_ca.ca_cert
    wrong_root = validate_root_ca(ca.signing_ca_cert, ca.signing_ca_key, current=current, now=now, signers=signers)
    reject(validate_cluster_spec(spec) + validate_settings_size(spec) + wrong_root)
    tokens, digest = cluster.root_ca.join_tokens, cluster.root_ca.digest
    limits = _build_join_token_limits(request, now)
    if request.rotate_worker_token:
        tokens = replace(tokens, worker=build_join_token(digest, entropy(SECRET_BYTES)), worker_limits=limits)
    if request.rotate_manager_token:
        tokens = replace(tokens, manager=build_join_token(digest, entropy(SECRET_BYTES)), manager_limits=limits)
    fresh = replace(
        cluster,
        spec=spec,
        root_ca=replace(cluster.root_ca, join_tokens=tokens),
        unlock_key=_resolve_unlock_key(cluster, request, entropy),
        revoked=tuple(each for each in cluster.revoked if each.expires_at + REVOKED_GRACE_S > now),
    )
    fresh = trim_to_size_limit(fresh)
    return RequestResult(ops=(build_update_op(fresh),), obj=fresh)


def _keep_external_ca_auth_key(signer: ExternalCa, known: ExternalCa | None) -> ExternalCa:
    """Keep an external CA's stored auth key if the client sent back the redacted placeholder that it read."""
    if signer.options.get("auth_key") != HIDDEN or known is None:
        return signer
    return replace(signer, options={**signer.options, "auth_key": known.options.get("auth_key", "")})


def _build_join_token_limits(request: UpdateClusterRequest, now: float) -> TokenLimits:
    problems = [
        Problem(path=path, reason="must not be negative", value=str(value))
        for path, value in (("token_lives_s", request.token_lives_s), ("token_uses", request.token_uses))
        if value < 0
    ]
    limited = request.token_lives_s or request.token_uses
    if limited and not (request.rotate_worker_token or request.rotate_manager_token):
        problems.append(Problem(path="token_uses", reason="applies only when a token is rotated"))
    reject(problems)
    expires_at = now + request.token_lives_s if request.token_lives_s else 0.0
    return TokenLimits(expires_at=expires_at, uses_left=request.token_uses or None)


def _resolve_unlock_key(cluster: Cluster, request: UpdateClusterRequest, entropy: Entropy) -> bytes:
    """Return the unlock key. Enabling autolock generates a key, and disabling autolock removes it."""
    if not request.spec.auto_lock_managers:
        if request.rotate_unlock_key:
            raise FailedPrecondition("cannot rotate the unlock key: autolock is disabled")
        return b""
    if request.rotate_unlock_key or not cluster.unlock_key:
        return entropy(UNLOCK_KEY_BYTES)
    return cluster.unlock_key
