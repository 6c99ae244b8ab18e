"""The value types and handler signatures for calls on the message bus.

Code outside this package imports them from ``api``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.idempotency import OrderId
from swarmbus.kit.model.value import FrozenStruct, Value


class Caller(Value):
    """The node or user that makes a request.

    Set by the listener for direct peers, or by the gateway for forwarded calls.
    """

    node_id: str = ""
    """The common name (CN) in the caller's certificate. Empty if the caller has no certificate."""
    role: str = ""
    """The organizational unit (OU) in the caller's certificate: swarm-manager, swarm-worker, or empty."""
    cluster_id: str = ""
    """The organization (O) in the caller's certificate."""
    addr: str = ""
    """The source host, ``uid:<n>`` on a local socket, or ``uid:<name>`` for a user of the remote API."""
    public_key: bytes = b""
    """The 32-byte public key that ZeroMQ's CURVE handshake authenticated. Empty on a local socket."""
    process: str = ""
    """The name that a local process sent in its HELLO frame.

    The name isn't verified, so it can be trusted only on sockets inside the node's private (0700) directory.
    """
    certified_at: float = 0.0
    """The start of the certificate's validity. If a node has two certificates, the newer one determines its role."""
    account: str = ""
    """The name of a local caller's account on its own host, only for display. Empty if unknown."""
    credential: bytes = b""
    """The key or token digest that a user presented. A gateway sets it only for the methods that manage sessions."""


class Meta(Value):
    """The metadata that is sent with a request."""

    caller: Caller | None = None
    """The original caller's identity, as attached by a gateway. Only the node's internal processes trust it."""
    forwarded: bool = False
    """Whether one manager forwarded the call to another. A call is forwarded at most once."""
    cause: str = ""
    """The call's trace context, in W3C ``traceparent`` format. Empty if tracing is off."""
    request_id: str = ""
    """The client's idempotency key."""


class Limits(FrozenStruct):
    """The limits of a connection, and what happens when each is reached."""

    frame_bytes_max: int = 4 << 20
    """A larger frame closes the connection."""
    window_bytes: int = 256 << 10
    """The flow control window of a stream. The sender waits when it is used up, and one item may exceed it."""
    part_timeout_s: float = 30.0
    """How long the sender of a multipart reply waits for the peer to read the next part.

    After that, the reply is canceled to free the data that it holds in memory.
    """
    calls_max: int = 1024
    """The maximum number of concurrent calls per connection. Streams have a separate limit of the same size.

    Further requests fail with ResourceExhausted. Requests that a gateway forwards for nodes are counted per node.
    """
    anonymous_calls_max: int = 16
    """Replaces ``calls_max`` for a peer without a certificate."""
    anonymous_frame_bytes_max: int = 64 << 10
    """The frame size limit for a peer without a certificate.

    The limit is low because such peers only need to send small join requests, and many of them could otherwise use a
    lot of memory.
    """
    user_connections_max: int = 256
    """The maximum number of one user's connections per listener. Further connections are rejected."""
    anonymous_peers_max: int = 64
    """The maximum number of peers without a certificate per listener. Further peers are rejected."""
    outbox_bytes_max: int = 8 << 20
    """The maximum number of bytes queued for a peer that isn't reading.

    Beyond this limit, sending a request fails, and sending a response closes the connection.
    """
    heartbeat_interval_s: float = 5.0
    """The interval between a client's pings. Either side disconnects after three intervals without traffic."""
    hello_timeout_s: float = 45.0
    """A connection that sends no HELLO within this time is closed."""
    pending_peers_max: int = 2048
    """The maximum number of connections that haven't sent HELLO. A new one evicts the oldest."""


class Context(FrozenStruct):
    """The information that a handler receives in addition to the request."""

    caller: Caller
    """The effective caller: the identity in ``meta`` if the peer is trusted to set it, and otherwise the peer."""
    peer: Caller
    """The direct peer of this connection."""
    meta: Meta
    remaining_s: float | None
    """The time left until the caller's deadline. None for streams."""
    method: str = ""
    order_id: OrderId | None = None
    """The ID of the client's write request, if it sent one."""


type ResultCallback[ResultT] = Callable[[ResultT | SwarmError], None]
"""A callback that receives a call's result or error exactly once."""
type CallHandler[RequestT, ReplyT] = Callable[[Context, RequestT], Awaitable[ReplyT]]
type PromptHandler[RequestT, ReplyT] = Callable[[Context, RequestT, ResultCallback[ReplyT]], None]
type FeedHandler[RequestT, ItemT] = Callable[[Context, RequestT], AsyncIterator[ItemT]]
type CastHandler[RequestT] = Callable[[Context, RequestT], None]
RawCallHandler = Callable[[Context, bytes], Awaitable[bytes]]
RawFeedHandler = Callable[[Context, bytes], AsyncIterator[bytes]]


class LocalAddress(FrozenStruct):
    """The address of a Unix socket on this node."""

    path: str


class RemoteAddress(FrozenStruct):
    """The address of a manager's TCP socket.

    The server's public key comes from its certificate, which is verified against the root CAs.
    """

    host: str
    port: int
    certificate: bytes
    """The manager's certificate, in PEM format.

    The client verifies it before connecting. The certificate that the manager sends in WELCOME must also be valid.
    """
    incognito: bool = False
    """Whether to present only the public key and no certificate.

    A host that is joining the cluster does this, and so does a node whose certificate has expired.
    """
    grace_s: float = 0.0
    """How long the peer's certificate is still accepted after it expires."""


Address = LocalAddress | RemoteAddress
