"""Registers this member with the cluster: joins it, and keeps its address and certificate up to date."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import cycle

from swarmbus.kit.bus.identity import load_identity
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.errors import InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import store
from swarmbus.kit.messages.supervise import Facts
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.log import Log
from swarmbus.raft.core.members import MemberRecord
from swarmbus.raft.core.removal import Removal
from swarmbus.raft.core.schema_compatibility import Vocabulary, compress_schema_names
from swarmbus.raft.shell.links import PeerConnections
from swarmbus.raft.shell.membership import MembershipController
from swarmbus.raft.shell.run_loop import Driver

SEARCH_TIMEOUT_S = 10.0
"""How long to try the manager addresses from the Raft log, or those from the supervisor, before switching to the other
list.
"""
REGISTER_TIMEOUT_S = 5.0
"""How long to wait for the entry that registers this member before sending another request to the leader."""
CATCH_UP_TIMEOUT_S = 1.0
"""How long a member with stale state may take to catch up before it rejoins as a new member.

It can catch up without rejoining if there is an election in which every member votes.
"""


def build_local_member_record(
    facts: Facts, *, incarnation: str, listen_remote_api: str, vocabulary: Vocabulary
) -> MemberRecord:
    mine = next((peer.certificate for peer in facts.managers if peer.node_id == facts.node_id), b"")
    remote = derive_node_ports(facts.remote_addr or listen_remote_api)
    return MemberRecord(
        node_id=facts.node_id,
        incarnation=incarnation,
        raft_addr=str(remote.raft),
        remote_addr=str(remote.remote),
        certificate=mine or load_identity(facts.certificates_dir, secret=facts.node_secret).certificate,
        vocabulary=compress_schema_names(vocabulary),
    )


class MemberRegistration:
    def __init__(
        self,
        runtime: AppDependencies,
        driver: Driver,
        roster: MembershipController,
        links: PeerConnections,
        *,
        record: Callable[[], MemberRecord],
        introduced: Callable[[], Iterable[MemberRecord]],
        change_incarnation: Callable[[], None],
    ) -> None:
        """The callbacks provide access to this member's identity and its peers.

        ``record`` returns this member's current membership record. ``introduced`` returns the members that recently
        announced their address. ``change_incarnation`` gives this member a new incarnation (membership ID).
        """
        self._runtime = runtime
        self._driver = driver
        self._member = driver.member
        self._roster = roster
        self._links = links
        self._record = record
        self._introduced = introduced
        self._change_incarnation = change_incarnation
        self._log = Log("raft")

    async def keep_member_record_updated(self) -> None:
        self._member.record = self._record()
        async for _ in self._runtime.node.changes():
            self._member.record = self._record()
            self._driver.wake()

    async def run(self) -> None:
        """Join the cluster, rejoin after a removal, and register address or certificate changes, even during a join."""
        while self._may_register:
            await self._register()
            await self._driver.until(lambda: not self._is_registered)

    def other_managers(self, *, by_log: bool) -> list[ManagerPeer]:
        """Return the other managers that are known from the Raft log, the supervisor, or their own announcements.

        If a manager is in both the log and the supervisor's list, ``by_log`` selects the log's address. Announcements
        are included because all managers in those two lists may have been replaced. They have the lowest priority,
        because an announcement may be old and have an outdated certificate.
        """
        from_supervisor = self._runtime.node.facts.managers
        logged = [record.peer for record in self._member.log.membership.latest.members.values()]
        announced = [record.peer for record in self._introduced()]
        known = {
            peer.node_id: peer
            for peer in (*announced, *((*from_supervisor, *logged) if by_log else (*logged, *from_supervisor)))
        }
        known.pop(self._member.me, None)
        return list(known.values())

    @property
    def _may_register(self) -> bool:
        """Whether this member's log can be part of the cluster. Only the old cluster would accept a superseded one."""
        return self._member.removal is not Removal.SUPERSEDED

    @property
    def _is_registered(self) -> bool:
        """Whether this member's current record is committed, and this member is the leader or has one.

        An uncommitted record isn't enough: if the leader that wrote it failed, it may exist only in this log. A leader
        is required because this member may have been removed. It gets no notice of that if all the members that its log
        lists are gone.
        """
        member = self._member
        known = member.log.membership.get_configuration_at(member.commit_index).members.get(member.me)
        return known == member.record and member.state_name in {"leader", "follower"}

    async def _wait_until_registered(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + REGISTER_TIMEOUT_S
        async with asyncio.timeout_at(deadline) as limit:
            while not self._is_registered:
                # Shorten the wait if the other members report in the meantime that this member has stale state.
                if self._member.is_stale:
                    deadline = min(deadline, loop.time() + CATCH_UP_TIMEOUT_S)
                    limit.reschedule(deadline)
                await self._driver.turned.wait()

    async def _register(self) -> None:
        member = self._member
        if member.state_name != "removed" and member.log.membership.latest.members.get(member.me) == member.record:
            with suppress(TimeoutError):
                await self._wait_until_registered()
        if self._is_registered:
            return
        link = ManagerLink(self._runtime.bus, (), rng=self._runtime.rng)
        back_off, last_reason = BackOff(first_s=0.05), ""
        # Alternate between the manager addresses from the supervisor and those in the Raft log, because either list may
        # be outdated if a manager moved. The log isn't updated until this node is a member, and the supervisor learns
        # addresses only from managers that it can reach.
        sources = cycle((False, True))
        try:
            while self._may_register and not self._is_registered:
                link.set_managers(self.other_managers(by_log=next(sources)))
                try:
                    await self._try_to_register(link)
                except InvalidArgument:
                    raise
                except (SwarmError, TimeoutError) as error:
                    if str(error) != last_reason:
                        last_reason = str(error)
                        self._log.info("this manager is not registered as a Raft member yet", reason=last_reason)
                    # After Unavailable, don't back off here: the link decides which manager to try next, and when.
                    if not isinstance(error, Unavailable):
                        await back_off.wait()
        finally:
            await link.close()

    async def _try_to_register(self, link: ManagerLink) -> None:
        if self._member.is_leader:
            await self._roster.add_or_update_member(self._member.record)
        elif not await self._request_join(link) or self._member.is_stale:
            # A member with stale Raft state rejoins under a new incarnation ID even if the leader accepted its request.
            self._rejoin_with_new_incarnation()
            return
        await self._wait_until_registered()

    def _rejoin_with_new_incarnation(self) -> None:
        """Switch to a new incarnation (membership ID), which is required after a removal. The log remains valid."""
        if not self._may_register:  # The removal was proven during the request.
            return
        self._change_incarnation()
        self._member.change_incarnation(self._record())
        for peer in self._links.connected_peer_ids:
            self._member.send_introduction(peer)
        self._log.info("rejoining the Raft group as a new member after removal")

    async def _request_join(self, link: ManagerLink) -> bool:
        """Send a join request to the leader. Return False if the leader requires a new incarnation."""
        connection = await link.wait_for_connection(timeout_s=SEARCH_TIMEOUT_S)
        if not self._may_register:
            return False
        record = self._member.record
        request = store.JoinRequest(
            raft_addr=record.raft_addr,
            remote_addr=record.remote_addr,
            certificate=record.certificate,
            incarnation=record.incarnation,
            vocabulary=record.vocabulary,
            is_older=self._member.is_stale or self._member.removal is not None,
        )
        try:
            reply = await connection.call(store.JOIN, request)
        except SwarmError as error:
            await link.report(connection, error)
            raise
        link.record_success()
        if not reply.must_rejoin:
            self._log.info("joined the Raft group", members=len(reply.members))
        return not reply.must_rejoin
