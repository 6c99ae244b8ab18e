"""Probes the mesh port of each worker that connects through NAT. ``core/routing/sites.py`` stores the results."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from swarmbus.dispatcher.core.routing.sites import SiteLoop, count_probe_attempts, needs_site_probe
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.validation.validate import PORT_MAX
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.view import StoreView

RETRY_S, CONNECT_TIMEOUT_S, HANDSHAKE_TIMEOUT_S = 1.0, 2.0, 10.0
_VALIDITY_ERRORS = frozenset({9, 10})
"""OpenSSL's codes for a certificate that isn't valid yet, or has expired."""


class SiteDetector:
    def __init__(
        self,
        state: StoreView,
        clock: Clock,
        sites: SiteLoop,
        owner: TaskOwner,
        enqueue: Callable[[Sequence[NodeId]], None],
    ) -> None:
        self._state, self._clock, self._sites, self._owner, self._enqueue = state, clock, sites, owner, enqueue
        self._mesh_ports: dict[NodeId, list[int]] = {}
        self._probes: dict[NodeId, tuple[tuple[str, int], asyncio.Task[None]]] = {}
        """Each node's running or finished probe, with its target."""

    @contextmanager
    def track_gateway(self, node: NodeId, mesh_port: int) -> Iterator[None]:
        """Enclose a gateway's route stream. A failed probe proves nothing while the gateway isn't running."""
        self._mesh_ports.setdefault(node, []).append(mesh_port)
        self.refresh(node)
        try:
            yield
        finally:
            self._mesh_ports[node].remove(mesh_port)
            if not self._mesh_ports[node]:
                del self._mesh_ports[node]
                self._cancel_probe(node)

    def record_observed_address(self, node: NodeId, address: str) -> None:
        self._sites.observed[node] = address
        self.refresh(node)

    def refresh(self, node_id: NodeId) -> None:
        """Probe a node if it needs a probe, and hasn't had one at its current address."""
        node, port = self._state.nodes.get(node_id), self._mesh_ports.get(node_id, [0])[-1]
        if (
            node is None
            or not 0 < port <= PORT_MAX
            or not needs_site_probe(node, self._sites.observed.get(node_id, ""))
        ):
            self._cancel_probe(node_id)
        elif node_id not in self._probes or self._probes[node_id][0] != (node.status.addr, port):
            self._cancel_probe(node_id)
            self._probes[node_id] = (node.status.addr, port), self._owner.spawn("site", self._probe(node, port))

    def _cancel_probe(self, node: NodeId) -> None:
        self._sites.unreachable.discard(node)
        if node in self._probes:
            self._probes.pop(node)[1].cancel()

    async def _probe(self, node: Node, port: int) -> None:
        for _ in range(count_probe_attempts(node, self._clock.wall())):
            cluster = self._state.cluster
            if cluster is None or not await is_gateway_unreachable(node, port, cluster.root_ca.ca_cert):
                return
            await asyncio.sleep(RETRY_S)
        Log("sites").info("worker is behind NAT", node_id=node.id, addr=node.status.addr)
        self._sites.unreachable.add(node.id)
        self._enqueue((node.id,))


async def is_gateway_unreachable(node: Node, port: int, roots: bytes) -> bool:
    """Return whether a node's address is unreachable, or is another node's, because private addresses repeat."""
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(node.status.addr, port), CONNECT_TIMEOUT_S)
    except OSError, ValueError:
        return True
    try:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=roots.decode())
        await writer.start_tls(context, server_hostname=node.id, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S)
    except ssl.SSLCertVerificationError as error:
        return error.verify_code not in _VALIDITY_ERRORS
    except OSError, ValueError:
        pass  # A new gateway closes connections until it has its certificate.
    finally:
        writer.transport.abort()
    return False
