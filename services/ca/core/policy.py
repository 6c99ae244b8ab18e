"""Authorizes nodes' requests to the CA. The caller must pass a sufficiently recent view of the cluster store.

Every rejection is a typed error whose message is shown to the requesting node. Decisions never rely on a node's own
claims about its identity or role.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.ca.core.issuance import node_of_key
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Cluster, Node
from swarmbus.kit.model.security import tokens
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.view import StoreView

CERTIFICATE_VALIDITY_MIN_S = 3600.0
PUBLIC_KEY_BYTES = 32
_NEW_TOKEN = "create a new one with `swarmctl cluster update --rotate-join-token`"
TLS_VALIDITY_S = 24 * 3600.0
WORKERS_MAX = 5000
"""The number of workers that aren't down. Managers don't count, so that a full cluster can replace one."""


def role_of_token(cluster: Cluster, token: str) -> Role:
    """Return the role that a join token grants, or raise InvalidArgument.

    The token is always compared with both the manager token and the worker token, even if the first one matches.
    """
    is_manager_token = tokens.tokens_match(token, cluster.root_ca.join_tokens.manager)
    is_worker_token = tokens.tokens_match(token, cluster.root_ca.join_tokens.worker)
    if is_manager_token:
        return Role.MANAGER
    if is_worker_token:
        return Role.WORKER
    raise InvalidArgument.at(
        "token",
        "a valid join token is necessary to join this cluster",
        hint="it may have been rotated: `swarmctl cluster inspect` shows the current ones",
    )


def check_worker_limit(view: StoreView, role: Role) -> None:
    """Raise FailedPrecondition if a node with this role would exceed the size limit of a cluster."""
    workers = (node for node in view.nodes.values() if node.role is Role.WORKER)
    if role is Role.WORKER and sum(is_node_up(node) for node in workers) >= WORKERS_MAX:
        raise FailedPrecondition(
            f"the cluster has reached its limit of {WORKERS_MAX:,} workers: remove a node, or create another cluster"
        )


def consume_join_token_use(cluster: Cluster, role: Role, now: float) -> Cluster | None:
    """Return the cluster object with the remaining uses of a role's join token decremented, or None if it has no limit.

    Raises InvalidArgument if the token has expired or has no uses left.
    """
    join_tokens = cluster.root_ca.join_tokens
    limits = join_tokens.manager_limits if role is Role.MANAGER else join_tokens.worker_limits
    if limits.expires_at and now >= limits.expires_at:
        raise InvalidArgument.at("token", "this join token has expired", hint=_NEW_TOKEN)
    if limits.uses_left is None:
        return None
    if limits.uses_left <= 0:
        raise InvalidArgument.at("token", "this join token has reached its usage limit", hint=_NEW_TOKEN)
    fewer = replace(limits, uses_left=limits.uses_left - 1)
    tokens_left = replace(join_tokens, **{f"{role.value}_limits": fewer})
    return replace(cluster, root_ca=replace(cluster.root_ca, join_tokens=tokens_left))


def get_public_key_to_certify(cluster: Cluster, public_key: bytes) -> bytes:
    """Return the public key to issue a certificate for, which the peer authenticated with in the ZeroMQ CURVE
    handshake.

    Raises PermissionDenied if there is no such key, or if it belongs to a removed node.
    """
    if len(public_key) != PUBLIC_KEY_BYTES:
        raise PermissionDenied("a certificate is issued only for a key that authenticated over the remote API")
    if any(revoked.public_key == public_key for revoked in cluster.revoked):
        raise PermissionDenied("this node key belonged to a node that was removed from the cluster")
    return public_key


def get_node_for_renewal(view: StoreView, node_id: str) -> Node:
    """Return the node that is renewing its certificate. Raises NotFound if it was removed."""
    node = view.nodes.get(NodeId(node_id))
    if node is None:
        raise NotFound(f"node {node_id} is not part of this cluster")
    return node


def require_cluster(view: StoreView) -> Cluster:
    """Return the cluster. Raises FailedPrecondition until the first leader has created it."""
    if view.cluster is None:
        raise FailedPrecondition("the cluster is still being created: try again")
    return view.cluster


def get_node_for_expired_renewal(
    view: StoreView, cluster: Cluster, public_key: bytes, now: float, *, leader: NodeId
) -> Node:
    """Return the node that owns this key, unless its certificate expired too long ago for it to be renewed.

    The leader that handles the request is exempt from that time limit, because no other node could recover the cluster.
    """
    node = node_of_key(view, public_key)
    if node is None:
        raise NotFound("this node's key does not belong to any node in this cluster")
    window_s = cluster.spec.ca.expired_return_s
    if now > node.certificate.not_after + window_s and node.id != leader:
        raise PermissionDenied(
            f"the certificate of node {node.id} expired more than {window_s / 86400:g} days ago: remove the node "
            "from the cluster, rename its state directory, which contains its volumes, and join it again"
        )
    return node


def certificate_validity_s(spec: ClusterSpec, max_s: float) -> float:
    """Return the lifetime of new certificates. A setting below one hour is invalid, and selects the default."""
    configured_s = spec.ca.node_cert_expiry_s
    return min(max_s, configured_s if configured_s >= CERTIFICATE_VALIDITY_MIN_S else CaConfig().node_cert_expiry_s)


def tls_validity_s(spec: ClusterSpec, max_s: float) -> float:
    """Return the lifetime of a gateway's mesh TLS certificate: one day, or the node certificate's lifetime if shorter."""
    return min(TLS_VALIDITY_S, certificate_validity_s(spec, max_s))
