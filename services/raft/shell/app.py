"""The Raft process: recovers its state, bootstraps or joins a cluster, serves requests, and drives the member."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from swarmbus.kit.bus.api import Caller, Context, Listener
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import DataLoss, SwarmError, Unauthenticated
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import consensus, store
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.files import REAL_DISK, DurableFileSystem, FileLock, make_directory
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.raft.config import RaftSettings
from swarmbus.raft.core.members import MemberRecord
from swarmbus.raft.core.removal import Removal
from swarmbus.raft.core.schema_compatibility import Vocabulary, collect_supported_schema_names
from swarmbus.raft.member.handshake_counters import CounterFile
from swarmbus.raft.member.member import Member
from swarmbus.raft.member.pysyncobj_adapter import RaftTimeouts
from swarmbus.raft.shell import recovery
from swarmbus.raft.shell.compaction import LogCompactor
from swarmbus.raft.shell.keys import DataKeyFile, sync_key_file_with_autolock
from swarmbus.raft.shell.links import CERTIFICATE_GRACE_S, PeerConnections
from swarmbus.raft.shell.membership import MembershipController
from swarmbus.raft.shell.registration import MemberRegistration, build_local_member_record
from swarmbus.raft.shell.removal import RemovalDetector
from swarmbus.raft.shell.run_loop import Driver
from swarmbus.raft.shell.service import StoreService
from swarmbus.raft.shell.transfer import SnapshotTransfer
from swarmbus.raft.shell.watchdog import DispatcherWatchdog

DATA_KEY_FILE = "data.key"
TRANSFER_TIMEOUT_S = 2.0
"""Maximum time that a stopping leader waits for a leadership transfer."""
INTRODUCED_LINK_S = 10.0
"""How long to keep a link to an unknown node that introduced itself, after its last message."""
REJECTION_LINK_S = 10.0
"""How long to keep a link to an unknown peer, to notify it that it isn't a member."""


class RaftApp:
    def __init__(
        self,
        settings: RaftSettings,
        runtime: AppDependencies,
        *,
        disk: DurableFileSystem = REAL_DISK,
        vocabulary: Vocabulary | None = None,
    ) -> None:
        self._disk = disk
        self._vocabulary = collect_supported_schema_names() if vocabulary is None else vocabulary
        self._settings = settings
        self._runtime = runtime
        self._log = Log("raft")
        self._directory: Path = settings.state_dir / "raft"
        self._tasks = TaskOwner("raft")
        self._lock = FileLock(self._directory / "lock", "raft")
        self._listeners: list[Listener] = []
        self._unknown_peers: dict[NodeId, tuple[MemberRecord, float]] = {}
        self._introduced: dict[NodeId, MemberRecord] = {}
        self._rejections: dict[NodeId, str] = {}
        """The last rejection reason from each member."""
        self._recovered: recovery.Recovered | None = None

    # -- startup and shutdown

    async def start(self) -> None:
        make_directory(self._directory)
        self._lock.acquire()
        entropy = partial(self._runtime.ids.generate_secret, "raft")
        unlock_keys = self._runtime.node.facts.unlock_keys
        keys = self._keys = DataKeyFile(self._directory / DATA_KEY_FILE, entropy, self._disk, unlock_keys=unlock_keys)
        recovered = self._recovered = recovery.recover_raft_state(self._directory, keys, entropy, self._disk)
        incarnation = recovery.IncarnationId(self._directory, recovered.log, self._runtime.node.facts.node_id, entropy)
        record = self._build_local_member_record(incarnation)
        self._bootstrap_or_force_cluster(recovered, incarnation, record)
        incarnation.store(self._disk)
        self._build_components(recovered, incarnation, record)
        await self._listen()
        self._tasks.spawn("turns", self.driver.run())
        self._tasks.spawn("links", self._maintain_peer_connections())
        self._tasks.spawn("hello", self._send_hellos())
        self._tasks.spawn("snapshots", self._compaction.run())
        self._tasks.spawn("fetch", self._transfer.run())
        self._tasks.spawn("own record", self._registration.keep_member_record_updated())
        self._tasks.spawn("registration", self._registration.run())
        self._tasks.spawn("removal", self._removal.run())
        self._tasks.spawn("lineage", self._removal.record_lineage())
        self._tasks.spawn("lock", sync_key_file_with_autolock(keys, self.snapshots, self.driver, self._runtime.node))
        self._log.info(
            "Raft store started", members=len(self.member.member_ids), index=recovered.log.entries.last_index
        )

    async def serve(self) -> None:
        raise await self._tasks.failed()

    async def stop(self) -> None:
        """Transfer leadership if there is another member, and then close."""
        if self._listeners and self.driver.is_running and self.member.is_leader and len(self.member.member_ids) > 1:
            try:
                async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                    await self.roster.transfer_leadership_and_wait(None)
            except (SwarmError, TimeoutError) as error:
                self._log.info("failed to transfer leadership", reason=str(error))
        for listener in self._listeners:
            await listener.close()
        await self._tasks.close()
        if self._listeners:
            self._transfer.drop_incoming()
        if self._recovered is not None:
            self._recovered.log.close()
        self._lock.release()

    # -- constructing the components

    def _build_local_member_record(self, incarnation: recovery.IncarnationId) -> MemberRecord:
        return build_local_member_record(
            self._runtime.node.facts,
            incarnation=incarnation.value,
            listen_remote_api=self._settings.listen_remote_api,
            vocabulary=self._vocabulary,
        )

    def _bootstrap_or_force_cluster(
        self, recovered: recovery.Recovered, incarnation: recovery.IncarnationId, record: MemberRecord
    ) -> None:
        """Bootstrap a cluster or force a new one, if requested. A joining node only waits for the log."""
        force = self._settings.force_new_cluster
        if not force:
            recovery.rearm_force_new_cluster(self._directory)
        others = [peer for peer in self._runtime.node.facts.managers if peer.node_id != record.node_id]
        fresh = not len(recovered.log.entries) and not recovered.snapshot_index
        if incarnation.log_is_lost and (fresh if force else not others):
            raise DataLoss(recovery.lost_log_message(self._directory, recovered.snapshot_index))
        if incarnation.log_is_lost:
            self._log.warning("Raft log is lost, starting with a new log", snapshot=recovered.snapshot_index)
            # Store this member's new incarnation ID before creating the new log. Otherwise, after a crash, the new log
            # could be mistaken for the log that was lost.
            incarnation.store(self._disk)
            recovered.reset_log_to_snapshot()
        if fresh and force:
            # A supervisor keeps the option after a demotion. This process's next start must not apply it to the new log.
            self._disk.write_atomic(self._directory / recovery.FORCED, b"")
        if fresh and not others:
            recovery.bootstrap_cluster(recovered.log, record)
        elif not fresh and force:
            if recovery.force_new_cluster(self._directory, recovered.log, record, self._disk):
                self._log.warning("forced a new cluster from this manager's state")
            else:
                remedy = f"to force one again, stop the node, remove {self._directory / recovery.FORCED} and start it"
                self._log.warning("ignoring --force-new-cluster because it was already applied", remedy=remedy)

    def _build_components(
        self, recovered: recovery.Recovered, incarnation: recovery.IncarnationId, record: MemberRecord
    ) -> None:
        settings = self._settings
        timing = RaftTimeouts(
            election_timeout_min_s=settings.election_timeout_s,
            election_timeout_max_s=settings.election_timeout_s * 2,
            heartbeat_s=settings.effective_heartbeat_interval_s,
            quorum_timeout_s=max(settings.quorum_timeout_s, settings.election_timeout_s * 2),
        )
        self.member = Member(
            record=record,
            run=self._runtime.ids.new("run"),
            counter_file=CounterFile(self._directory, record.incarnation, self._disk),
            log=recovered.log,
            machine=recovered.machine,
            timing=timing,
            clock=self._runtime.clock,
            post=self._send_to_peer,
        )
        self.driver = Driver(self.member, heartbeat_s=settings.effective_heartbeat_interval_s)
        self._links = PeerConnections(
            self._runtime.bus,
            self._tasks,
            on_up=self._on_peer_connected,
            on_down=self._on_peer_disconnected,
            on_rejected=self._on_key_rejected,
            other_addresses=self._get_alternate_peer_addresses,
        )
        self._removal = RemovalDetector(
            self.driver, self._links, self._runtime.node, self._tasks, self._directory, self._disk
        )
        self.roster = MembershipController(
            self.driver,
            self._links,
            join_timeout_s=settings.join_timeout_s,
            refresh_links=self._refresh_peer_connections,
        )
        self._registration = MemberRegistration(
            self._runtime,
            self.driver,
            self.roster,
            self._links,
            record=partial(self._build_local_member_record, incarnation),
            introduced=lambda: tuple(self._introduced.values()),
            change_incarnation=partial(incarnation.change, self._disk),
        )
        self.snapshots = recovered.snapshots
        self._transfer = SnapshotTransfer(self.driver, self._links, self.snapshots)
        self._compaction = LogCompactor(
            self.driver,
            self.snapshots,
            self._keys,
            last_index=recovered.snapshot_index,
            log_bytes=settings.snapshot_log_bytes,
            log_needed_from=self._transfer.log_needed_from,
        )
        self.member.receiving.on_behind = self._transfer.request_fetch
        self.member.receiving.on_unknown_peer = self._send_rejection
        self.member.receiving.on_introduced = self._on_peer_introduced
        if self.member.member_ids == {self.member.me}:
            self.member.consensus.expire_election_timer()

    async def _listen(self) -> None:
        inside = Table(trusted=True)
        service = StoreService(
            self.driver, self.roster, self._runtime.clock, recovery.read_forced_time(self._directory)
        )
        service.register(inside)
        watchdog = DispatcherWatchdog(self.driver, self._runtime.clock, timeout_s=self._settings.dispatcher_silence_s)
        inside.on_cast(store.ALIVE, watchdog.record_heartbeat)
        self._tasks.spawn("watchdog", watchdog.watch())
        self._tasks.spawn("audit log", service.audit.run())
        self._tasks.spawn("version times", service.version_times.run())
        among_members = Table()
        among_members.on_cast(consensus.RAFT, self._handle_raft_message)
        among_members.on_cast(consensus.NOT_A_MEMBER, self._receive_rejection)
        among_members.on_call(consensus.COMPARE_MEMBERSHIP, self._removal.serve)
        among_members.on_feed(consensus.SNAPSHOT, self._transfer.serve)
        bus, listen = self._runtime.bus, self._settings.listen_address
        port = await bus.listen_remote(listen.host, listen.port, among_members, grace_s=CERTIFICATE_GRACE_S)
        self._listeners.append(port)
        self._tasks.spawn("revocations", self._reject_removed_nodes(port))
        self._listeners.append(await bus.listen_local(self._settings.socket("raft"), inside))

    # -- peers

    def _handle_raft_message(self, context: Context, message: consensus.RaftMessage) -> None:
        if self._is_demoted(context.peer):
            self._send_rejection(NodeId(context.peer.node_id), "it is not a manager")
        elif self.member.receive(NodeId(context.peer.node_id), message.message):
            self.driver.wake()
        else:
            self.driver.reschedule()

    def _is_demoted(self, peer: Caller) -> bool:
        """Return whether a peer is a former manager that still presents its old manager certificate.

        This applies to a non-member whose certificate predates its demotion or its removal from the cluster. A newer
        certificate means that the node was promoted again. This member might not know that yet, and the node could even
        be the leader by now.

        A removed node never returns with the same ID. It is looked up in the Raft membership, which records removals
        for longer than the cluster records revoked keys.
        """
        node_id, nodes = NodeId(peer.node_id), self.member.machine.state.nodes
        if node_id in self.member.member_ids or self.member.me not in nodes:
            return False
        node = nodes.get(node_id)
        if node is None:
            return node_id in self.member.log.membership.latest.removed
        if node.role is Role.MANAGER:
            return False
        try:
            return peer.certified_at <= Identity.not_before_of(node.certificate.certificate)
        except Unauthenticated:  # The store has no certificate for this node to compare with.
            return False

    def _receive_rejection(self, context: Context, rejection: consensus.NotAMember) -> None:
        peer = NodeId(context.peer.node_id)
        if self._rejections.get(peer) != rejection.reason:
            self._rejections[peer] = rejection.reason
            self._log.warning("another manager rejected this node as a Raft member", peer=peer, reason=rejection.reason)
        if rejection.removed and self.member.removal is None:
            self._removal.compare_with(peer, reports_removal=True)

    def _on_key_rejected(self, peer: NodeId) -> None:
        self._removal.on_key_rejected(peer)

    def _send_to_peer(self, peer: NodeId, data: bytes) -> bool:
        return self._links.send(peer, data)

    def _on_peer_connected(self, peer: NodeId) -> None:
        self.member.on_peer_connected(peer)
        self._removal.compare_with(peer)
        self.driver.wake()

    def _on_peer_disconnected(self, peer: NodeId) -> None:
        self.member.on_peer_disconnected(peer)
        self.driver.reschedule()

    def _on_peer_introduced(self, record: MemberRecord) -> None:
        self._introduced[record.node_id] = record
        self._refresh_peer_connections()

    def _get_alternate_peer_addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return the address that a node introduced itself with, and the addresses that the supervisor has for it."""
        introduced = self._introduced.get(node_id)
        addresses = [] if introduced is None else [introduced.raft_addr]
        known = [peer.addr for peer in self._runtime.node.facts.managers if peer.node_id == node_id]
        return (*addresses, *(str(derive_node_ports(addr).raft) for addr in known))

    def _send_rejection(self, node_id: NodeId, reason: str) -> None:
        """Notify a peer, over a temporary connection, that it was rejected.

        This is possible only if its address is known.
        """
        configuration = self.member.log.membership.latest
        record = configuration.removed.get(node_id) or configuration.members.get(node_id)
        if record is not None and node_id not in self._unknown_peers:
            self._unknown_peers[node_id] = (record, self._runtime.clock.monotonic() + REJECTION_LINK_S)
            self._refresh_peer_connections()
        self._links.send_rejection(node_id, reason, removed=node_id in configuration.removed)

    def _refresh_peer_connections(self) -> None:
        member = self.member
        now = self._runtime.clock.monotonic()
        self._unknown_peers = {peer: known for peer, known in self._unknown_peers.items() if known[1] > now}
        wanted = {peer: record for peer, (record, _) in self._unknown_peers.items()}
        wanted |= member.observers
        wanted |= member.log.membership.latest.members
        self._introduced = {
            peer: record
            for peer, record in self._introduced.items()
            if now - member.peers.last_contact_at(peer) < INTRODUCED_LINK_S
        }
        wanted |= {
            peer: record
            for peer, record in self._introduced.items()
            if peer not in wanted or peer == member.consensus.leader
        }
        wanted.pop(member.me, None)
        self._links.set_members({} if member.removal is Removal.SUPERSEDED else wanted)

    async def _maintain_peer_connections(self) -> None:
        while True:
            self._refresh_peer_connections()
            await self.driver.status_changed.wait()

    async def _send_hellos(self) -> None:
        """Periodically send a hello to all members, and reconnect links whose peer is unresponsive."""
        clock, greeted_at = self._runtime.clock, float("-inf")

        def is_due() -> bool:
            return clock.monotonic() - greeted_at >= self.member.timing.hello_interval_s

        while True:
            await self.driver.until(is_due)
            greeted_at = clock.monotonic()
            self.member.keep_in_touch(self._links.connected_peer_ids)
            for peer in self.member.find_unresponsive_peers():
                await self._links.force_reconnect(peer)
            self._refresh_peer_connections()
            self.member.check_state_divergence()

    async def _reject_removed_nodes(self, port: Listener) -> None:
        """Disconnect and block nodes as soon as this member's state shows that they were removed from the cluster."""
        revoked: set[bytes] = set()
        while True:
            cluster = self.member.machine.state.cluster
            if cluster is not None:
                for node in cluster.revoked:
                    if node.public_key not in revoked:
                        revoked.add(node.public_key)
                        port.revoke(node.public_key)
                        self._log.info("public key revoked, peers that use it are blocked", removed=node.node_id)
            await self.driver.cluster_changed.wait()
