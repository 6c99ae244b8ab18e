"""Plans the CA's transactions: bootstrapping a cluster with its first node, creating a node, and renewing a
certificate.

Each transaction is applied atomically.

Invariants:

- Nodes are created only here.
- A key belongs to at most one node.
- A certificate is in the store before any node receives it.
"""

from __future__ import annotations

import msgspec

from swarmbus.kit.messages.supervise import BootstrapOptions
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import Cluster, JoinTokens, Node, NodeCertificate, RootCa
from swarmbus.kit.model.security import tokens
from swarmbus.kit.model.specs import NodeSpec
from swarmbus.kit.model.states import Availability, IssuanceState, Role
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.transaction import Op, build_update_op, create
from swarmbus.kit.state.view import StoreView


class SignedNodeCertificate(FrozenStruct):
    node_id: NodeId
    role: Role
    public_key: bytes
    certificate: bytes
    """The PEM certificate chain: the node's certificate, followed by any intermediate certificates."""
    issued_at: float
    not_after: float
    issuer: bytes = b""
    """The DER public key of the CA that signed this certificate.

    Set only if the node is known to use the certificate.
    """


class RootCaMaterial(FrozenStruct):
    certificate: bytes
    """The root CA certificates, as a PEM bundle."""
    key: bytes = b""
    """The PEM signing key: either the root CA's own key, or the key of the first certificate in ``intermediates``."""
    intermediates: bytes = b""
    """The PEM chain from the signing key to a root that nodes trust. It is sent with every issued certificate."""


def plan_cluster_bootstrap(
    *,
    cluster_id: ClusterId,
    root: RootCaMaterial,
    first: SignedNodeCertificate,
    availability: Availability,
    remote_addr: str,
    worker_entropy: bytes,
    manager_entropy: bytes,
    bootstrap: BootstrapOptions,
) -> tuple[Op, ...]:
    """Create the cluster and its first node, a manager. If there is an unlock key, autolock is on from the start."""
    digest = tokens.compute_root_ca_digest(root.certificate)
    join_tokens = JoinTokens(
        worker=tokens.build_join_token(digest, worker_entropy), manager=tokens.build_join_token(digest, manager_entropy)
    )
    root_ca = RootCa(
        ca_cert=root.certificate,
        ca_key=root.key,
        intermediates=root.intermediates,
        digest=digest,
        join_tokens=join_tokens,
    )
    from swarmbus.migrations.steps import STEPS  # noqa: PLC0415 - only a new cluster needs the steps

    cluster = Cluster(
        id=cluster_id, spec=bootstrap.spec, root_ca=root_ca, unlock_key=bootstrap.unlock_key, migrated=len(STEPS)
    )
    return create(cluster), create(_build_node(first, availability, remote_addr))


def plan_node_creation(
    signed: SignedNodeCertificate, *, availability: Availability, remote_addr: str, spent: Cluster | None
) -> tuple[Op, ...]:
    """Return the store operations that create a node.

    If the join token has a usage limit, ``spent`` is the cluster object with the token's remaining uses decremented.
    """
    creation = create(_build_node(signed, availability, remote_addr))
    return (creation,) if spent is None else (creation, build_update_op(spent))


def plan_certificate_renewal(node: Node, signed: SignedNodeCertificate, *, remote_addr: str) -> tuple[Op, ...]:
    record = msgspec.structs.replace(_build_certificate_record(signed), issuer=node.certificate.issuer)
    changed = msgspec.structs.replace(node, certificate=record, remote_addr=remote_addr or node.remote_addr)
    return (build_update_op(changed),)


def plan_record_installed_cert(node: Node, issuer: bytes, remote_addr: str) -> tuple[Op, ...]:
    """Record the issuer of the certificate that a node reports using, and the node's advertised address."""
    certificate = msgspec.structs.replace(node.certificate, issuer=issuer)
    changed = msgspec.structs.replace(node, certificate=certificate, remote_addr=remote_addr or node.remote_addr)
    return () if changed == node else (build_update_op(changed),)


def node_of_key(view: StoreView, public_key: bytes) -> Node | None:
    """Return the node that was created with this key. This detects a join that is retried after a lost response."""
    return next((node for node in view.nodes.values() if node.certificate.public_key == public_key), None)


def _build_node(signed: SignedNodeCertificate, availability: Availability, remote_addr: str) -> Node:
    return Node(
        id=signed.node_id,
        spec=NodeSpec(desired_role=signed.role, availability=availability),
        role=signed.role,
        certificate=_build_certificate_record(signed),
        remote_addr=remote_addr,
    )


def _build_certificate_record(signed: SignedNodeCertificate) -> NodeCertificate:
    return NodeCertificate(
        role=signed.role,
        public_key=signed.public_key,
        state=IssuanceState.ISSUED,
        certificate=signed.certificate,
        issued_at=signed.issued_at,
        not_after=signed.not_after,
        issuer=signed.issuer,
    )
