"""Messages with which a host joins the cluster and obtains its node certificate.

The ca process handles these methods, and the gateway serves the join endpoint.

The join endpoint sends every connection the same public ``JoinInfo``, without authentication. The joining host checks
the root certificates in that response against the digest in its join token. It then connects to a manager,
authenticates with the key that it needs a certificate for, and calls ``ISSUE``.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from swarmbus.kit.messages.method import MANAGERS, NODES, OPEN, Call, Empty, Owner, declare_leader_call
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Availability, Role
from swarmbus.kit.model.value import Value

PublicKey = Annotated[bytes, Meta(max_length=2048)]
"""A public key as a DER SubjectPublicKeyInfo. The longest RSA keys in use need a quarter of the length limit."""


class JoinInfo(Value):
    """The public information that a joining host gets before it authenticates."""

    roots: bytes
    """The root CA bundle, in PEM format. The join token's digest covers exactly these bytes."""
    managers: tuple[ManagerPeer, ...]


class Bootstrap(Value):
    """A request from the first node's supervisor to its own ca process to create a cluster."""

    public_key: bytes
    node_id: NodeId
    cluster_id: ClusterId


class Issued(Value):
    """An issued certificate and its root CAs."""

    node_id: NodeId
    cluster_id: ClusterId
    role: Role
    certificate: bytes
    """The leaf certificate followed by any intermediates, in PEM format."""
    roots: bytes
    """The root CA bundle, in PEM format."""


class IssueRequest(Value):
    """A request for a node certificate, from a caller that has only a join token.

    The certificate is issued for the key that the caller authenticated its connection with.
    """

    token: str
    availability: Availability = Availability.ACTIVE
    request_id: str = ""
    """Repeating a request with the same ID returns the same node, so that a lost reply doesn't create a duplicate."""
    remote_addr: str = ""
    """The remote API address that a joining manager advertises."""


class RenewRequest(Value):
    """A node's request for a new certificate for the key that it connected with.

    The certificate has the node's observed role, as opposed to the desired role in its spec.
    """

    remote_addr: str = ""


BOOTSTRAP = Call(name="identity.bootstrap", request=Bootstrap, reply=Issued, owner=Owner.CA)
ISSUE = Call(name="identity.issue", request=IssueRequest, reply=Issued, owner=Owner.CA, roles=OPEN, leader=True)
RENEW = declare_leader_call("identity.renew", RenewRequest, Issued, Owner.CA, NODES)


class ReturnRequest(Value):
    """A node whose certificate expired while it was offline requests a new one. Its key identifies it."""

    remote_addr: str = ""


RETURN = declare_leader_call("identity.return", ReturnRequest, Issued, Owner.CA, OPEN, timeout_s=5.0)


class InstalledRequest(Value):
    """A node reports its address and confirms that it uses its newest certificate.

    A root CA rotation waits for this confirmation from the nodes.
    """

    issuer: PublicKey
    """The public key that signed the certificate in use."""
    remote_addr: str = ""
    """The node's remote API address. If it is empty, the stored address is unchanged."""


INSTALLED = declare_leader_call("identity.installed", InstalledRequest, Empty, Owner.CA, NODES)


class IssueTlsRequest(Value):
    """A node's request for a second certificate, which is used for TLS between gateways.

    The node's main key can't be used for TLS, because it supports only key agreement and not signing.
    """

    public_key: PublicKey
    """An ECDSA P-256 key. The private key never leaves the node."""


class IssuedTls(Value):
    """A certificate with the node's names and role, for use by a standard TLS client and server."""

    certificate: bytes
    """The certificate, in PEM format."""
    roots: bytes
    """The root CA bundle, in PEM format."""
    not_after: float


ISSUE_TLS = declare_leader_call("identity.issue_tls", IssueTlsRequest, IssuedTls, Owner.CA, NODES)


class UnlockKeyRequest(Value):
    """A manager requests the key that encrypts its state."""


class UnlockKeyReply(Value):
    """The unlock key. Empty if autolock is disabled."""

    unlock_key: str = ""


UNLOCK_KEY = declare_leader_call("identity.unlock_key", UnlockKeyRequest, UnlockKeyReply, Owner.CA, MANAGERS)
