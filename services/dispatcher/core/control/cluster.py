"""Updates cluster settings, and rotates the join tokens and the unlock key."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.base.results import RequestResult, build_update_result, check_version
from swarmbus.dispatcher.core.control.cluster_protections import check_autolock, requests_rotation, resolve_ca_config
from swarmbus.dispatcher.core.control.validate_root_ca import validate_root_ca
from swarmbus.kit.errors import FailedPrecondition, Problem, reject
from swarmbus.kit.messages.control import UpdateClusterRequest
from swarmbus.kit.model.objects import Cluster, TokenLimits
from swarmbus.kit.model.security.tokens import SECRET_BYTES, build_join_token
from swarmbus.kit.model.validation.cluster_size_limits import (
    REVOKED_GRACE_S,
    trim_to_size_limit,
    validate_settings_size,
)
from swarmbus.kit.model.validation.validate import validate_cluster_spec
from swarmbus.kit.state.view import StoreView

Entropy = Callable[[int], bytes]
"""Returns the given number of random bytes."""

UNLOCK_KEY_BYTES = 32


def update_cluster(view: StoreView, request: UpdateClusterRequest, entropy: Entropy, now: float) -> RequestResult:
    cluster = find_cluster(view, "")
    check_version("cluster", cluster, request.version)
    check_autolock(cluster, request)
    ca = resolve_ca_config(cluster, request)
    spec = replace(request.spec, ca=ca)
    current = cluster.root_ca.ca_cert
    wanted = request.spec.ca
    wrong_root = validate_root_ca(
        wanted.signing_ca_cert, wanted.signing_ca_key, current=current, now=now, signers=ca.external_cas
    )
    reject(validate_cluster_spec(spec) + validate_settings_size(spec) + wrong_root)
    tokens, digest = cluster.root_ca.join_tokens, cluster.root_ca.digest
    limits = _build_join_token_limits(request, now)
    if request.rotate_worker_token:
        tokens = replace(tokens, worker=build_join_token(digest, entropy(SECRET_BYTES)), worker_limits=limits)
    if request.rotate_manager_token:
        tokens = replace(tokens, manager=build_join_token(digest, entropy(SECRET_BYTES)), manager_limits=limits)
    # The caller waits for the outcome of its own request, and must not see the failure of an earlier one.
    problem = "" if requests_rotation(cluster, wanted) else cluster.root_ca.problem
    fresh = replace(
        cluster,
        spec=spec,
        root_ca=replace(cluster.root_ca, join_tokens=tokens, problem=problem),
        unlock_key=_resolve_unlock_key(cluster, request, entropy),
        revoked=tuple(each for each in cluster.revoked if each.expires_at + REVOKED_GRACE_S > now),
    )
    fresh = trim_to_size_limit(fresh)
    return build_update_result(fresh)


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
