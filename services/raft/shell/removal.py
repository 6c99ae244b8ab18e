"""Compares memberships with other managers, and permanently stops this member once one proves its removal.

``core/removal.py`` decides what counts as proof. A member compares on every new link, and after a rejection. It also
contacts the managers that wouldn't contact it or that can't, because their keys are revoked.

Invariant: a removal is on disk before anything else reacts to it, and only a new incarnation or a forced new cluster
ends it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec

from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.errors import DataLoss, SwarmError, Unimplemented
from swarmbus.kit.lifecycle.app import Node
from swarmbus.kit.messages import consensus
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.files import DurableFileSystem
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.raft.core.members import MemberRecord, MembershipConfiguration
from swarmbus.raft.core.removal import (
    Removal,
    build_evidence,
    find_removal,
    is_forced_from_copy,
    list_dropped_members,
    list_survivors,
)
from swarmbus.raft.member.encrypted_files import RECOVERY_HINT
from swarmbus.raft.shell.links import PeerConnections
from swarmbus.raft.shell.run_loop import Driver

STARTUP_HOLD_S = 2.0
"""After a start, a member doesn't campaign until it has compared with every other member, or this time has passed."""
REJECTED_HOLD_S = 20.0
"""The same limit if a member rejects this node's key, which gives that member time to send its membership.

The rejection itself proves nothing, because it isn't authenticated.
"""
RETRY_S = 1.0
"""The delay before a manager that didn't respond is contacted again."""
REPEAT_S = 60.0
"""The delay before a manager that responded is contacted again."""
LINEAGE = "lineage"
"""The file that has the store's lineage, unless that is empty."""


class _StoredRemoval(msgspec.Struct, frozen=True):
    """The content of the file that is named after the kind of removal."""

    incarnation: str
    evidence: MembershipConfiguration


class RemovalDetector:
    def __init__(
        self,
        driver: Driver,
        links: PeerConnections,
        node: Node,
        tasks: TaskOwner,
        directory: Path,
        disk: DurableFileSystem,
    ) -> None:
        """Load an earlier removal. Raises DataLoss if its file is corrupt."""
        self._driver = driver
        self._member = member = driver.member
        self._links = links
        self._node = node
        self._tasks = tasks
        self._directory = directory
        self._disk = disk
        self._log = Log("raft")
        self._started_at = member.clock.monotonic()
        self._compared: set[NodeId] = {member.me}
        self._comparing: set[NodeId] = set()
        self._contact_at: dict[tuple[NodeId, str], float] = {}
        """When to contact each unlinked manager next, by node ID and address."""
        self._copies: set[tuple[str, int]] = set()
        """The incarnations and forced counts of the clusters that are known to be forced from a copy of a disk."""
        self._proof = MembershipConfiguration()
        if len(member.member_ids) > 1:
            member.campaign_held_until = self._started_at + STARTUP_HOLD_S
        for removal in Removal:
            stored = _load_removal(directory / removal)
            if stored and (removal is Removal.SUPERSEDED or stored.incarnation == member.record.incarnation):
                self._stop_member(removal, stored.evidence)

    async def serve(self, _context: Context, request: consensus.Membership) -> consensus.Membership:
        await self._apply_evidence(request)
        return self._encode_evidence()

    def compare_with(self, peer: NodeId, *, reports_removal: bool = False) -> None:
        """Start a comparison with a linked peer. ``reports_removal`` is whether it rejected this member as removed."""
        connection = self._links.get_connection(peer)
        if connection is not None and peer not in self._comparing:
            self._comparing.add(peer)
            self._tasks.spawn(f"compare {peer}", self._compare_on_link(peer, connection, reports_removal))

    def on_key_rejected(self, peer: NodeId) -> None:
        if self._member.campaign_held_until and peer in self._member.member_ids:
            self._member.campaign_held_until = self._started_at + REJECTED_HOLD_S

    async def run(self) -> None:
        """Contact the managers that no link reaches, for as long as there are any."""
        if self._member.removal is not None:
            # A crash may have prevented the report. The supervisor's list may also be newer, so it takes precedence.
            await self._report_managers(self._node.facts.managers)
        while True:
            await self._driver.until(lambda: bool(self._list_due_contacts()))
            for record in self._list_due_contacts():
                self._contact_at[record.node_id, record.raft_addr] = float("inf")
                self._tasks.spawn(f"contact {record.node_id}", self._contact(record))

    async def record_lineage(self) -> None:
        """Keep the store's lineage in a plain file, with which the supervisor decides whether to delete the store."""
        log, stored = self._member.log, ""

        def has_changed() -> bool:
            return log.membership.latest.lineage != stored

        while True:
            await self._driver.until(has_changed)
            stored = log.membership.latest.lineage
            self._disk.write_atomic(self._directory / LINEAGE, stored.encode())

    def _list_due_contacts(self) -> list[MemberRecord]:
        member, now = self._member, self._member.clock.monotonic()
        latest = member.log.membership.latest
        if member.removal is Removal.SUPERSEDED:
            records = member.other_members
        elif member.is_member:
            # The agent reports the managers of the cluster that it reached, which this member's log may not list.
            records = [_to_record(peer) for peer in self._node.facts.managers if peer.node_id not in latest.members]
            if member.is_leader:
                records += [record for record in list_dropped_members(latest) if self._may_still_run(record.node_id)]
        else:
            return []
        return [record for record in records if self._contact_at.get((record.node_id, record.raft_addr), now) <= now]

    def _may_still_run(self, node_id: NodeId) -> bool:
        """Return whether a dropped member is still a node, or was removed and has a certificate that peers accept."""
        state = self._member.machine.state
        if state.cluster is None or node_id in state.nodes:
            return True
        return any(each.node_id == node_id for each in state.cluster.revoked)

    async def _contact(self, record: MemberRecord) -> None:
        delay_s = RETRY_S
        with suppress(SwarmError):  # The host of a dropped member is usually down.
            connection = await self._links.dial(record)
            try:
                with suppress(Unimplemented):  # 0.5.0 can't compare memberships.
                    await self._compare(connection)
                delay_s = REPEAT_S
            finally:
                await connection.close()
        self._contact_at[record.node_id, record.raft_addr] = self._member.clock.monotonic() + delay_s

    async def _compare_on_link(self, peer: NodeId, connection: Connection, reports_removal: bool) -> None:
        member = self._member
        try:
            await self._compare(connection)
        except Unimplemented:  # Up to 0.5.0, a manager reports a removal without evidence.
            if reports_removal and peer in member.member_ids and not member.expelled:
                member.expelled = True
                await self._node.report_managers(tuple(each.peer for each in member.other_members))
        except SwarmError as error:  # The next link or rejection repeats the comparison.
            self._log.debug("failed to compare memberships", peer=peer, reason=str(error))
            return
        finally:
            self._comparing.discard(peer)
        self._compared.add(peer)
        if member.member_ids <= self._compared:
            member.campaign_held_until = 0.0
        self._driver.wake()

    async def _compare(self, connection: Connection) -> None:
        await self._apply_evidence(await connection.call(consensus.COMPARE_MEMBERSHIP, self._encode_evidence()))

    def _encode_evidence(self) -> consensus.Membership:
        member, history = self._member, self._member.log.membership
        evidence = self._proof
        if member.removal is None:
            evidence = build_evidence(history.latest, history.get_configuration_at(member.commit_index))
        return consensus.Membership(configuration=msgspec.msgpack.encode(evidence))

    async def _apply_evidence(self, message: consensus.Membership) -> None:
        member = self._member
        try:
            theirs = msgspec.msgpack.decode(message.configuration, type=MembershipConfiguration)
        except msgspec.MsgspecError as error:
            self._log.warning("failed to decode another manager's membership", reason=str(error))
            return
        removal = find_removal(member.record, member.log.membership.latest, theirs, had_leader=member.had_leader)
        if removal is None or member.removal is not None:
            return
        if removal is Removal.SUPERSEDED:
            member.removal_checks += 1
            self._tasks.spawn("check survivors", self._check_survivors(theirs, had_leader=member.had_leader))
        else:
            await self._record_removal(removal, theirs)

    async def _check_survivors(self, theirs: MembershipConfiguration, *, had_leader: bool) -> None:
        """Accept a forced new cluster, unless the manager that it continues from still belongs to this one."""
        member, history = self._member, self._member.log.membership
        try:
            survivors = list_survivors(member.record, history.latest, theirs)
            if any(await asyncio.gather(*(self._was_copied(each, theirs.forced_count) for each in survivors))):
                self._log.warning("ignoring a cluster that was forced from a copy of a running manager's store")
            elif member.removal is None and (
                removal := find_removal(member.record, history.latest, theirs, had_leader=had_leader)
            ):
                await self._record_removal(removal, theirs)
        finally:
            member.removal_checks -= 1
            self._driver.wake()

    async def _was_copied(self, survivor: MemberRecord, forced_count: int) -> bool:
        """Query a survivor at its recorded address. If it doesn't respond, its last response applies."""
        key = (survivor.incarnation, forced_count)
        with suppress(SwarmError, msgspec.MsgspecError):
            connection = await self._links.dial(survivor)
            try:
                reply = await connection.call(consensus.COMPARE_MEMBERSHIP, self._encode_evidence())
            finally:
                await connection.close()
            response = msgspec.msgpack.decode(reply.configuration, type=MembershipConfiguration)
            (self._copies.add if is_forced_from_copy(survivor, response, forced_count) else self._copies.discard)(key)
        return key in self._copies

    async def _record_removal(self, removal: Removal, theirs: MembershipConfiguration) -> None:
        member = self._member
        stored = _StoredRemoval(member.record.incarnation, theirs)
        try:
            self._disk.write_atomic(self._directory / removal, msgspec.json.encode(stored))
        except OSError as error:  # Stop anyway. After a restart, the member compares again before it campaigns.
            self._log.error("failed to record this manager's removal", cause=str(error))
        self._stop_member(removal, theirs)
        await self._report_managers(() if removal is Removal.SUPERSEDED else self._node.facts.managers)

    def _stop_member(self, removal: Removal, proof: MembershipConfiguration) -> None:
        self._proof = proof
        self._member.stop_participating(removal)
        self._driver.wake()
        if removal is Removal.SUPERSEDED:
            self._log.error("a new cluster was forced without this manager", remedy=consensus.SUPERSEDED_REMEDY)
        else:
            self._log.info("this manager was removed from the Raft group")

    async def _report_managers(self, known: tuple[ManagerPeer, ...]) -> None:
        """Direct this node's agent to the cluster that removed this member, and to the ``known`` managers."""
        peers = {peer.node_id: peer for peer in (*(each.peer for each in self._proof.members.values()), *known)}
        peers.pop(self._member.me, None)
        await self._node.report_managers(tuple(peers.values()))


def _load_removal(path: Path) -> _StoredRemoval | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=_StoredRemoval)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DataLoss(f"{path} is corrupt ({error}); {RECOVERY_HINT}") from None


def _to_record(peer: ManagerPeer) -> MemberRecord:
    raft_addr = str(derive_node_ports(peer.addr).raft)
    return MemberRecord(node_id=peer.node_id, raft_addr=raft_addr, certificate=peer.certificate)
