"""Handles Raft membership changes on the leader: adding members, removing members, and transferring leadership.

Changes run one at a time, in order of arrival. A joining node receives the log as a non-voter, and counts toward the
quorum only after it has caught up. A member is removed only if the remaining members have a quorum.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from swarmbus.kit.bus.requests import resolve_future
from swarmbus.kit.errors import Details, FailedPrecondition, InvalidArgument, Problem, SwarmError, Unavailable
from swarmbus.kit.messages import store
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.status.node_status_messages import DUPLICATE_NODE_HINT, TWO_MACHINES
from swarmbus.raft.core.members import MemberRecord, MembershipChange, MembershipChangeKind, quorum_size
from swarmbus.raft.member.proposing import NO_QUORUM_MESSAGE
from swarmbus.raft.shell.links import PeerConnections
from swarmbus.raft.shell.run_loop import Driver

LEADER_RESTORED_MESSAGE = (
    "the only manager was restored to an earlier state after this host started to join it: stop this node, "
    "move its raft directory aside, and start it again"
)


class MembershipController:
    def __init__(
        self, driver: Driver, links: PeerConnections, *, join_timeout_s: float, refresh_links: Callable[[], None]
    ) -> None:
        self._driver = driver
        self._member = driver.member
        self._links = links
        self._join_timeout_s = join_timeout_s
        self._refresh_links = refresh_links
        """Updates the links to match the current members and observers."""
        self._change_lock = asyncio.Lock()

    async def add_or_update_member(self, record: MemberRecord, *, is_older: bool = False) -> bool:
        """Add a node as a member, or update its address or certificate. Idempotent.

        Returns False if the node must rejoin with a new incarnation (membership ID). This happens in two cases:

        - The node was removed and should be a member again. Members that were offline still list its old incarnation as
          removed, and wouldn't follow it as a leader.
        - The node has stale state (``is_older``). It is removed here, whatever its recorded incarnation, so that no
          member relies on its earlier messages, such as a vote that a candidate still holds. The node acknowledges
          nothing until it has a new incarnation.
        """
        _validate_member_record(record)
        async with self._change_lock:
            self._require_leadership()
            if self._member.peers.has_duplicate_member(record.node_id, self._member.clock.monotonic()):
                # Reject the request. Otherwise, the two hosts that run as this node would keep replacing each other.
                raise FailedPrecondition(f"{TWO_MACHINES}: {DUPLICATE_NODE_HINT}")
            if record.node_id in self._member.stale_recovery.ahead:
                raise FailedPrecondition(LEADER_RESTORED_MESSAGE)
            known = self._member.log.membership.latest.members.get(record.node_id)
            if known is not None and is_older:
                await self._commit_membership_change(MembershipChangeKind.REMOVE, known)
                return False
            if known is not None and known.incarnation == record.incarnation:
                if known != record:
                    await self._commit_membership_change(MembershipChangeKind.UPDATE, record)
                return True
            gone = self._member.log.membership.latest.removed.get(record.node_id)
            if gone is not None and (is_older or gone.incarnation == record.incarnation):
                if gone.may_return and self._wants_manager_role(record.node_id):
                    return False
                raise FailedPrecondition(
                    "this manager was removed: move its raft directory aside so that it can join again"
                )
            if is_older:
                return False
            await self._links.check_reachable(record)
            if known is not None:
                await self._commit_membership_change(MembershipChangeKind.REMOVE, known)
            await self._catch_up_and_add_voter(record)
            return True

    async def remove_member(self, node_id: NodeId) -> None:
        """Remove a member. To remove itself, the leader transfers leadership and redirects the caller to the new
        leader.
        """
        async with self._change_lock:
            self._require_leadership()
            known = self._member.log.membership.latest.members.get(node_id)
            if known is None:
                return
            if node_id == self._member.me:
                if len(self._member.member_ids) == 1:
                    raise FailedPrecondition("the last manager cannot be removed")
                await self.transfer_leadership_and_wait(None)
                raise self._member.make_not_leader_error()
            await self._commit_membership_change(MembershipChangeKind.REMOVE, known)

    async def transfer_leadership_and_wait(self, to: NodeId | None) -> None:
        """Transfer leadership, and wait until another member is the leader."""
        if to is not None and to not in self._member.member_ids:
            raise FailedPrecondition(f"{to} is not a manager of this cluster")
        if to == self._member.me:
            self._require_leadership()
            return
        target = self._member.proposing.transfer_leadership(to)
        self._driver.wake()
        try:
            async with asyncio.timeout(store.TRANSFER.timeout_s / 2):
                while self._member.is_leader or self._member.leader is None:
                    await self._driver.turned.wait()
        except TimeoutError:
            raise Unavailable(
                f"leadership transfer failed: manager {target} did not take over", Details(retry_ms=500)
            ) from None

    def members(self) -> tuple[MemberRecord, ...]:
        return tuple(record for _, record in sorted(self._member.log.membership.latest.members.items()))

    async def _catch_up_and_add_voter(self, record: MemberRecord) -> None:
        """Replicate the log to a joining node, and add the node as a voter once it has applied all existing entries.

        A node whose release can't apply the log exits. If it were already a voter, that could cost a small cluster its
        quorum.
        """
        member, joiner = self._member, record.node_id
        last = member.log.entries.last_index
        member.add_observer(record)
        self._refresh_links()
        try:
            async with asyncio.timeout(self._join_timeout_s):
                while (
                    not (can_vote := self._is_ready_to_vote(joiner))
                    or member.agreement.get_peer_applied_index(joiner) < last
                ):
                    if can_vote:
                        # Request a Hello, which reports the joining node's applied index.
                        member.send_hello(joiner, wants_reply=True)
                    await self._driver.turned.wait()
                    self._require_leadership()
            await self._commit_membership_change(MembershipChangeKind.ADD, record)
        except TimeoutError:
            behind = max(0, member.commit_index - member.agreement.get_peer_applied_index(joiner))
            raise Unavailable(
                f"the new manager is still {behind} Raft log entries behind the leader: try again",
                Details(retry_ms=1000),
            ) from None
        finally:
            member.drop_observer(joiner)
            self._refresh_links()

    def _is_ready_to_vote(self, joiner: NodeId) -> bool:
        """Return whether a joining node is ready to vote.

        It must be connected and have the latest membership entry, so that it can respond to every member's vote
        request.
        """
        member = self._member
        # A voter with an empty log knows no other member. If the leader fails at that point, the others may need a vote
        # that it can't cast, and the cluster stays without a leader.
        return member.is_connected_to(joiner) and member.has_caught_up(joiner, member.log.membership.last_index)

    async def _commit_membership_change(self, kind: MembershipChangeKind, record: MemberRecord) -> None:
        """Commit one change, after the previous change has completed and the leader is ready."""
        if kind is MembershipChangeKind.REMOVE:
            await self._verify_remaining_quorum(record.node_id)
        change = MembershipChange(kind=kind, member=record)
        while True:
            outcome: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._member.proposing.change_members(change, partial(resolve_future, outcome))
            # Wake the loop only if the change was accepted. Otherwise, each retry would trigger another retry without
            # any delay.
            if not outcome.done():
                self._driver.wake()
            try:
                return await outcome
            except SwarmError as error:
                if not error.details.retry_ms:
                    raise
            await self._driver.turned.wait()

    async def _verify_remaining_quorum(self, leaving: NodeId) -> None:
        """Verify that a quorum of the members that would remain responds right now. Raises Unavailable otherwise.

        The recorded reachability isn't enough, because a member whose host has just failed still counts as reachable.
        Removing another member at that point could cost the cluster its quorum permanently.
        """
        member, requested_at = self._member, self._member.clock.monotonic()
        remaining = member.member_ids - {leaving}
        for peer in remaining - {member.me}:
            member.send_hello(peer, wants_reply=True)

        def quorum_responded() -> bool:
            responded = [
                peer for peer in remaining if peer == member.me or member.peers.last_contact_at(peer) >= requested_at
            ]
            return len(responded) >= quorum_size(len(remaining))

        try:
            async with asyncio.timeout(member.timing.quorum_timeout_s):
                await self._driver.until(quorum_responded)
        except TimeoutError:
            raise Unavailable(NO_QUORUM_MESSAGE) from None

    def _wants_manager_role(self, node_id: NodeId) -> bool:
        node = self._member.machine.state.nodes.get(node_id)
        return node is not None and node.spec.desired_role is Role.MANAGER

    def _require_leadership(self) -> None:
        if not self._member.is_leader:
            raise self._member.make_not_leader_error()


def _validate_member_record(record: MemberRecord) -> None:
    problems = [
        Problem(path=path, reason="is missing")
        for path, value in (
            ("caller", record.node_id),
            ("raft_addr", record.raft_addr),
            ("certificate", record.certificate),
            ("incarnation", record.incarnation),
        )
        if not value
    ]
    if problems:
        raise InvalidArgument.of(tuple(problems))
