"""Maintains one connection to each other member, and reconnects if it fails or stops responding.

Invariant: a link belongs to the node whose certificate authenticated at the other end, regardless of the address.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.kit.bus.api import Bus, RemoteAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.errors import Distrusted, FailedPrecondition, SwarmError, Unauthenticated
from swarmbus.kit.messages.consensus import NOT_A_MEMBER, RAFT, NotAMember, RaftMessage
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.raft.core.members import MemberRecord

DIAL_TIMEOUT_S = 2.0
BACK_OFF_MAX_S = 0.5
CERTIFICATE_GRACE_S = 366 * 24 * 3600.0
"""How long an expired certificate is still accepted between members, which identify each other by key.

If the certificates expire while all managers are down, the managers must form a quorum before any of them can renew its
certificate.
"""

PeerCallback = Callable[[NodeId], None]


class _PeerConnection(Struct):
    record: MemberRecord
    task: asyncio.Task[None] | None = None
    connection: Connection | None = None


class PeerConnections:
    def __init__(
        self,
        bus: Bus,
        tasks: TaskOwner,
        *,
        on_up: PeerCallback,
        on_down: PeerCallback,
        on_rejected: PeerCallback,
        other_addresses: Callable[[NodeId], tuple[str, ...]],
    ) -> None:
        """``other_addresses`` returns addresses to try if a node doesn't respond at its recorded address.

        The node may have moved while there was no leader to record the change.
        """
        self._bus = bus
        self._tasks = tasks
        self._on_up = on_up
        self._on_down = on_down
        self._on_rejected = on_rejected
        self._other_addresses = other_addresses
        self._links: dict[NodeId, _PeerConnection] = {}
        self._log = Log("links")

    def set_members(self, records: Mapping[NodeId, MemberRecord]) -> None:
        """Maintain links to exactly these members."""
        for node_id in [node_id for node_id in self._links if node_id not in records]:
            gone = self._links.pop(node_id)
            assert gone.task is not None, "every link has a task"
            gone.task.cancel()
        for node_id, record in sorted(records.items()):
            link = self._links.get(node_id)
            if link is not None and link.record.raft_addr == record.raft_addr:
                link.record = record  # Keep the connection open, because a renewed certificate has the same key.
                continue
            if link is not None:
                assert link.task is not None, "every link has a task"
                link.task.cancel()
            link = self._links[node_id] = _PeerConnection(record)
            link.task = self._tasks.spawn(f"link {node_id}", self._run_reconnect_loop(link))

    def send(self, node_id: NodeId, data: bytes) -> bool:
        """Send a Raft message. Return False if there is no link or its queue is full."""
        connection = self.get_connection(node_id)
        return connection is not None and connection.cast(RAFT, RaftMessage(message=data))

    def send_rejection(self, node_id: NodeId, reason: str, *, removed: bool) -> bool:
        """Notify a node that it isn't a member."""
        connection = self.get_connection(node_id)
        return connection is not None and connection.cast(NOT_A_MEMBER, NotAMember(reason=reason, removed=removed))

    def get_connection(self, node_id: NodeId) -> Connection | None:
        link = self._links.get(node_id)
        if link is None or link.connection is None or link.connection.lost is not None:
            return None
        return link.connection

    @property
    def connected_peer_ids(self) -> list[NodeId]:
        return [node_id for node_id in sorted(self._links) if self.get_connection(node_id) is not None]

    async def force_reconnect(self, node_id: NodeId) -> None:
        """Close the connection to an unresponsive peer, so that it is reopened."""
        connection = self.get_connection(node_id)
        if connection is not None:
            self._log.info("raft peer stopped responding", peer=node_id)
            await connection.close()

    async def check_reachable(self, record: MemberRecord) -> None:
        """Verify that a joining node is reachable at its advertised address. Raises FailedPrecondition."""
        try:
            connection = await self.dial(record)
        except SwarmError as error:
            raise FailedPrecondition(
                f"could not connect to prospective new cluster member using its advertised address {record.raft_addr}: {error}"
            ) from error
        await connection.close()

    async def _run_reconnect_loop(self, link: _PeerConnection) -> None:
        back_off = BackOff(max_s=BACK_OFF_MAX_S)
        reported, failures = "", 0
        while True:
            addresses = (link.record.raft_addr, *self._other_addresses(link.record.node_id))
            try:
                connection = await self.dial(replace(link.record, raft_addr=addresses[failures % len(addresses)]))
            except SwarmError as error:
                failures += 1
                if isinstance(error, Unauthenticated) and not isinstance(error, Distrusted):
                    self._on_rejected(link.record.node_id)
                if str(error) != reported:
                    reported = str(error)
                    self._log.debug("failed to connect to raft peer", peer=link.record.node_id, reason=reported)
                await back_off.wait()
                continue
            back_off.reset()
            reported = ""
            await self._use_connection_until_lost(link, connection)

    async def _use_connection_until_lost(self, link: _PeerConnection, connection: Connection) -> None:
        peer = link.record.node_id
        try:
            if self._links.get(peer) is not link:
                return
            link.connection = connection
            self._on_up(peer)
            error = await connection.wait_lost()
            self._log.debug("lost connection to raft peer", peer=peer, reason=str(error))
        finally:
            if link.connection is connection:
                link.connection = None
                self._on_down(peer)
            await connection.close()

    async def dial(self, record: MemberRecord) -> Connection:
        """Open a connection that isn't a link. The caller closes it."""
        host, port = parse_address(record.raft_addr, path="raft_addr")
        address = RemoteAddress(host=host, port=port, certificate=record.certificate, grace_s=CERTIFICATE_GRACE_S)
        connection = await self._bus.dial(address, timeout_s=DIAL_TIMEOUT_S)
        if connection.peer.node_id != record.node_id:
            await connection.close()
            raise Unauthenticated(
                f"the Raft peer at {record.raft_addr} is node {connection.peer.node_id}, not {record.node_id}"
            )
        return connection
