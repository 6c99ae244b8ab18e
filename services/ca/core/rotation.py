"""Plans the rotation of a running cluster's root CA: the requested change, the nodes that must renew, and completion.

``shell/rotation.py`` calls this module on the leader. The old root cross-signs the new root's key, so all nodes
immediately trust certificates from the new root. The nodes then renew their certificates in batches. When every node
uses a certificate from the new root, the new root replaces the old one.

Invariants:

- A node that is down delays the final replacement of the old root, but not the other nodes' renewals.
- Every node trusts every other node at all times.
- Each rotation that a user requests is started only once.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.ca.core.issuance import RootCaMaterial
from swarmbus.kit.model.objects import Cluster, Node, RootCa, RootRotation
from swarmbus.kit.model.security.tokens import build_join_token, compute_root_ca_digest
from swarmbus.kit.model.states import IssuanceState
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.transaction import Op, build_update_op
from swarmbus.kit.state.view import StoreView

BATCH_MAX = 30
"""Maximum number of nodes in one batch of renewal requests."""
RENEWAL_REQUESTED_STATES = frozenset({IssuanceState.ROTATE, IssuanceState.PENDING, IssuanceState.RENEW})


class StartRotation(FrozenStruct):
    """Start a rotation, replacing any that is in progress.

    If ``root`` is None, a new root is generated. If the root has no key, an external CA holds the key.
    """

    root: RootCaMaterial | None = None


class ReplaceRotationKey(FrozenStruct):
    """Continue the rotation with a different key for the new root."""

    key: bytes


class AbortRotation(FrozenStruct):
    """Cancel the rotation and keep the current root."""


class UseExternalCa(FrozenStruct):
    """Keep the current root, but sign with a key that an external CA certifies.

    The root's key is removed from the cluster.
    """


RotationRequest = StartRotation | ReplaceRotationKey | AbortRotation | UseExternalCa


def get_rotation_request(cluster: Cluster) -> RotationRequest | None:
    """Return the change that the cluster spec requests and that hasn't started yet.

    A spec without a signing certificate requests no change, unless it forces a rotation.
    """
    ca, root = cluster.spec.ca, cluster.root_ca
    rotation, wanted = root.rotation, ca.signing_ca_cert
    if not wanted:
        return StartRotation() if ca.force_rotate > root.last_forced_rotation else None
    if wanted == root.ca_cert:
        is_external = any(signer.ca_cert.split() == wanted.split() for signer in ca.external_cas)
        if rotation is None and is_external and not root.intermediates:
            return UseExternalCa()
        return AbortRotation() if rotation is not None or root.problem else None
    if rotation is None or wanted != rotation.ca_cert:
        return StartRotation(root=RootCaMaterial(certificate=wanted, key=ca.signing_ca_key))
    if ca.signing_ca_key and ca.signing_ca_key != rotation.ca_key:
        return ReplaceRotationKey(key=ca.signing_ca_key)
    return None


def get_signing_root_ca(cluster: Cluster) -> RootCaMaterial:
    """Return the root that currently signs certificates.

    During a rotation, this is the new root, chained to the old one.
    """
    rotation = cluster.root_ca.rotation
    if rotation is None:
        return get_root_trusted_by_all_nodes(cluster)
    chain = rotation.intermediates + rotation.cross_signed_cert
    return RootCaMaterial(certificate=rotation.ca_cert, key=rotation.ca_key, intermediates=chain)


def get_root_trusted_by_all_nodes(cluster: Cluster) -> RootCaMaterial:
    root = cluster.root_ca
    return RootCaMaterial(certificate=root.ca_cert, key=root.ca_key, intermediates=root.intermediates)


def plan_rotation_start(cluster: Cluster, root: RootCaMaterial, cross_signed: bytes) -> tuple[Op, ...]:
    """Start signing all certificates with a new root."""
    rotation = RootRotation(
        ca_cert=root.certificate, ca_key=root.key, intermediates=root.intermediates, cross_signed_cert=cross_signed
    )
    return _plan_root_ca_update(
        cluster, rotation=rotation, last_forced_rotation=cluster.spec.ca.force_rotate, problem=""
    )


def plan_rotation_key_swap(cluster: Cluster, key: bytes) -> tuple[Op, ...]:
    assert cluster.root_ca.rotation is not None, "there is a rotation whose key is swapped"
    return _plan_root_ca_update(cluster, rotation=replace(cluster.root_ca.rotation, ca_key=key, intermediates=b""))


def plan_rotation_abort(cluster: Cluster) -> tuple[Op, ...]:
    """Return to signing with the old root.

    Certificates from the new root stay valid until they expire, through the cross-signed certificate.
    """
    return _plan_root_ca_update(cluster, rotation=None, last_forced_rotation=cluster.spec.ca.force_rotate, problem="")


def plan_switch_to_external_ca(cluster: Cluster, root: RootCaMaterial) -> tuple[Op, ...]:
    """Keep the same root, and sign with a key that an external CA has just certified."""
    return _plan_root_ca_update(cluster, ca_key=root.key, intermediates=root.intermediates, problem="")


def plan_record_rotation_error(cluster: Cluster, problem: str) -> tuple[Op, ...]:
    """Record why the rotation is blocked, so that users can see the reason."""
    return () if cluster.root_ca.problem == problem else _plan_root_ca_update(cluster, problem=problem)


def plan_next_renewal_batch(view: StoreView, issuer: bytes) -> tuple[Op, ...]:
    """Request certificate renewal from the next batch of nodes."""
    behind = [
        node
        for node in find_nodes_pending_rotation(view, issuer)
        if node.certificate.state not in RENEWAL_REQUESTED_STATES
    ]
    return tuple(
        build_update_op(replace(node, certificate=replace(node.certificate, state=IssuanceState.ROTATE)))
        for node in behind[:BATCH_MAX]
    )


def find_nodes_pending_rotation(view: StoreView, issuer: bytes) -> list[Node]:
    """Return the nodes that haven't confirmed that they use a certificate from this issuer."""
    nodes = sorted(view.nodes.values(), key=lambda node: node.id)
    return [node for node in nodes if node.certificate.issuer != issuer and node.backed_up_at is None]


def plan_rotation_completion(cluster: Cluster, worker_entropy: bytes, manager_entropy: bytes) -> tuple[Op, ...]:
    """Replace the old root with the new one. Join tokens contain the root's digest, so they are regenerated."""
    rotation = cluster.root_ca.rotation
    assert rotation is not None, "there is a rotation to end"
    digest = compute_root_ca_digest(rotation.ca_cert)
    tokens = replace(
        cluster.root_ca.join_tokens,
        worker=build_join_token(digest, worker_entropy),
        manager=build_join_token(digest, manager_entropy),
    )
    fresh = RootCa(
        ca_cert=rotation.ca_cert,
        ca_key=rotation.ca_key,
        intermediates=rotation.intermediates,
        digest=digest,
        join_tokens=tokens,
        last_forced_rotation=cluster.root_ca.last_forced_rotation,
    )
    signers = tuple(signer for signer in cluster.spec.ca.external_cas if signer.serves_root(rotation.ca_cert))
    spec = replace(cluster.spec, ca=replace(cluster.spec.ca, external_cas=signers))
    return (build_update_op(replace(cluster, spec=spec, root_ca=fresh)),)


def _plan_root_ca_update(cluster: Cluster, **changes: object) -> tuple[Op, ...]:
    return (build_update_op(replace(cluster, root_ca=replace(cluster.root_ca, **changes))),)
