"""The gateway mesh: relays connections to tasks on other nodes through those nodes' gateways, over mutual TLS.

The gateway on the task's node connects to the task. The first frame of a relayed connection is called the preface. It
identifies the port, the task, and the client. The response is one frame that accepts or rejects the connection.

Invariants:

- Both gateways authenticate their node with a certificate from the cluster's root CA.
- A node that is removed from the cluster is disconnected immediately, even if its certificate is still valid.
- For a relayed connection, a gateway connects only to tasks that the route table lists for its own node.
- A connection that doesn't complete its preface in time is closed.
"""

from __future__ import annotations

import errno
import ipaddress
import json
import socket
import ssl
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.plane.mesh.peer_pool import PeerConnectionPool
from swarmbus.gateway.plane.messages import MeshIdentity
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.relay import SharedWorkerResources
from swarmbus.gateway.plane.transport.sockets import probe_peer

DATAGRAMS = "datagrams"
"""The port key in the first frame of a gateway connection that carries the UDP datagrams of many clients."""
PREFACE_BYTES_MAX = 1024
PORT_MAX = 65535
ACCEPTED = b"+"
REJECTED = b"-"
ROLES = frozenset({"swarm-manager", "swarm-worker"})
CURVE = "prime256v1"
"""The elliptic curve for the TLS key exchange, which is the same curve that node keys use.

It is set explicitly because the system's settings may prefer a larger curve. That would make handshakes ten times as
expensive, and no more secure.
"""


class RelayHeader(NamedTuple):
    key: str
    task_id: str
    source: Address
    destination: Address


class GatewayMesh:
    """This node's TLS identity and its connections to other gateways."""

    def __init__(self, shared: SharedWorkerResources, create_socket: Callable[[str, str], socket.socket]) -> None:
        self.create_socket = create_socket
        self._shared = shared
        self._identity: MeshIdentity | None = None
        self._client: ssl.SSLContext | None = None
        self._server: ssl.SSLContext | None = None
        self._sessions: dict[str, ssl.SSLSession] = {}
        """TLS sessions for resumption, by address."""
        self._peers: dict[tuple[str, str], PeerConnectionPool] = {}
        """The connection pool for each remote gateway, by address and node ID.

        The node ID is part of the key because a host can rejoin the cluster as a different node.
        """
        self.unresponsive: set[PeerConnectionPool] = set()
        """The connection pools of the remote gateways that are currently considered unresponsive."""
        self.calls = 0
        """The number of handshakes initiated with other gateways."""
        self._removed: frozenset[str] = frozenset()
        self._open: weakref.WeakSet[FramedTlsSocket] = weakref.WeakSet()

    def set_tls_identity(self, identity: MeshIdentity) -> None:
        """Switch to new certificates. Raises OSError if they can't be loaded."""
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        for context in (client, server):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(identity.roots)
            context.load_cert_chain(identity.certificate, identity.key)
            context.set_ecdh_curve(CURVE)
        self._identity, self._client, self._server = identity, client, server
        self._sessions.clear()
        for peer in list(self._peers.values()):
            peer.discard_idle_connections()

    def get_peer_pool(self, target: BackendTarget) -> PeerConnectionPool:
        key = target.via, target.node_id
        peer = self._peers.get(key)
        if peer is None:
            peer = PeerConnectionPool(self._shared, target, self, self.unresponsive, self._remove_peer_pool)
            self._peers[key] = peer
        return peer

    def _remove_peer_pool(self, peer: PeerConnectionPool) -> None:
        self.unresponsive.discard(peer)
        self._peers = {key: other for key, other in self._peers.items() if other is not peer}

    def unreachable_targets(self, targets: Iterable[BackendTarget]) -> set[BackendTarget]:
        """Return the tasks whose gateways are unresponsive, and probe those gateways periodically."""
        found = set()
        for target in targets:
            peer = self._peers.get((target.via, target.node_id))
            if peer is not None and peer in self.unresponsive:
                peer.probe_gateway()
                found.add(target)
        return found

    def cut_off(self, nodes: frozenset[str]) -> None:
        """Disconnect and block the gateways of removed nodes, whose certificates remain valid for some time."""
        self._removed = nodes
        for connection in [connection for connection in self._open if connection.peer_node_id in nodes]:
            connection.block_traffic()

    def reset_stalled_connections(self, suspects: Mapping[str, bool]) -> None:
        """Reset the connections to suspect nodes that don't respond. False marks a node that is no longer suspect."""
        for connection in [connection for connection in self._open if connection.peer_node_id in suspects]:
            if probe_peer(connection, is_suspect=suspects[connection.peer_node_id]):
                connection.block_traffic()

    def start_client_tls(self, sock: socket.socket, target: BackendTarget) -> FramedTlsSocket:
        """Start TLS with the gateway of a task's node. Raises OSError if that is impossible or the node was removed."""
        if self._client is None:
            raise OSError(
                errno.ENOTCONN, "this node has no routing mesh certificate yet, so it cannot connect to other nodes"
            )
        if target.node_id in self._removed:
            raise OSError(errno.EHOSTUNREACH, "the target task's node was removed from the cluster")
        self.calls += 1
        session = self._sessions.get(target.via)
        return self._track_framed_socket(
            self._client.wrap_socket(
                sock, server_hostname=target.node_id, do_handshake_on_connect=False, session=session
            )
        )

    def start_server_tls(self, sock: socket.socket) -> FramedTlsSocket:
        """Start TLS on an incoming gateway connection. Raises OSError if this node has no identity yet."""
        if self._server is None:
            raise OSError(
                errno.ENOTCONN, "this node has no routing mesh certificate yet, so it cannot connect to other nodes"
            )
        return self._track_framed_socket(
            self._server.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        )

    def save_tls_session(self, target: BackendTarget, tls: FramedTlsSocket) -> None:
        """Store the TLS session for resumption."""
        session = tls.get_resumable_session(self._client)
        if session is not None:
            self._sessions[target.via] = session

    def is_cluster_member(self, names: dict[str, str]) -> bool:
        """Return whether a verified certificate belongs to a current member of this cluster."""
        identity = self._identity
        return (
            identity is not None
            and names.get("organizationName") == identity.cluster_id
            and names.get("organizationalUnitName") in ROLES
            and names.get("commonName") not in self._removed
        )

    def _track_framed_socket(self, sock: ssl.SSLSocket) -> FramedTlsSocket:
        connection = FramedTlsSocket(sock)
        self._open.add(connection)
        return connection


def encode_relay_header(preface: RelayHeader) -> bytes:
    return json.dumps(preface, separators=(",", ":")).encode()


def decode_relay_header(data: bytes) -> RelayHeader:
    """Parse the first frame of a relayed connection. Raises ValueError if it is invalid."""
    try:
        key, task_id, source, destination = json.loads(data)
        (host, port), (to_host, to_port) = source, destination
    except (TypeError, RecursionError) as error:
        raise ValueError("the peer gateway sent an invalid connection header") from error
    fields = (key, task_id, host, to_host)
    if not all(isinstance(field, str) for field in fields) or not all(type(n) is int for n in (port, to_port)):
        raise ValueError("the peer gateway sent an invalid connection header")
    # Validate the addresses, except on a connection that carries UDP datagrams, whose header has only placeholders.
    if key != DATAGRAMS:
        for address in (host, to_host):
            ipaddress.ip_address(address)
        if not (0 <= port <= PORT_MAX and 0 <= to_port <= PORT_MAX):
            raise ValueError("a port number in the peer gateway's connection header is out of range")
    return RelayHeader(key, task_id, Address(host, port), Address(to_host, to_port))
