"""Handles the leader's write requests: transactions, membership changes, and leadership transfers.

Each request gets exactly one response. This is normally its outcome. If leadership is lost first, it is an error that
states whether the request might have taken effect.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from swarmbus.kit.errors import Details, InvalidArgument, Problem, ResourceExhausted, SwarmError, Unavailable
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.log import Log as Report
from swarmbus.kit.state.transaction import BYTES_MAX, OPS_MAX, Transaction, TxResult
from swarmbus.raft.core import messages
from swarmbus.raft.core.commands import encode_membership, encode_transactions
from swarmbus.raft.core.members import MembershipChange, MembershipChangeKind, can_remove_member
from swarmbus.raft.core.queue import IN_FLIGHT_MAX, ProposalQueue, estimate_transaction_size
from swarmbus.raft.core.schema_compatibility import SchemaCompatibility
from swarmbus.raft.core.state_machine import Outcome
from swarmbus.raft.member.context import MemberContext

Done = Callable[[TxResult | SwarmError], None]
Changed = Callable[[SwarmError | None], None]
RETRY_MS = 100
NO_QUORUM_MESSAGE = "removing this member would leave the remaining members without a quorum"


class ProposalHandler:
    def __init__(self, member: MemberContext, versions: SchemaCompatibility) -> None:
        self._member = member
        self._versions = versions
        self._report = Report("member")
        self._queue = ProposalQueue()
        self._waiting: dict[tuple[str, int], list[Done]] = {}
        self._change: tuple[MembershipChange, Changed] | None = None
        self._target: tuple[NodeId, float] | None = None
        """The target and deadline of a leadership transfer. New transactions wait until the transfer finishes."""

    @property
    def can_append(self) -> bool:
        """True if queued transactions can be appended now."""
        return bool(len(self._queue)) and self._is_append_allowed

    @property
    def is_transferring_leadership(self) -> bool:
        return self._target is not None

    def propose(self, transaction: Transaction, done: Done) -> None:
        """Propose a transaction.

        ``done`` is called exactly once, either now or in a later iteration of the member's loop.
        """
        key = (transaction.client, transaction.sequence)
        known = self._member.machine.state.sessions.get_stored_result(*key)
        waiting = self._waiting.get(key)
        # Return the stored result of a committed transaction even on a follower, so that a client that lost its leader
        # can retry on any member.
        if known is not None:
            done(known)
        elif not self._member.is_leader:
            done(self._member.make_not_leader_error())
        elif waiting is not None:
            waiting.append(done)
        else:
            rejection = self._enqueue(transaction)
            if rejection is None:
                self._waiting[key] = [done]
            else:
                done(rejection)

    def _enqueue(self, transaction: Transaction) -> TxResult | SwarmError | None:
        """Queue a transaction for appending, or return the reason that it's rejected."""
        size = estimate_transaction_size(transaction)
        if size > BYTES_MAX or len(transaction.ops) > OPS_MAX:
            return _make_too_large_error(transaction, size)
        conflict = self._versions.check_members_support(transaction)
        if conflict is not None:
            return TxResult(version=self._member.machine.state.version, conflict=conflict)
        if not self._queue.put(transaction, size):
            return ResourceExhausted("too many transactions are waiting to be committed", Details(retry_ms=RETRY_MS))
        return None

    def deliver_outcomes(self, outcomes: Sequence[Outcome]) -> None:
        if not self._waiting:
            return
        for client, sequence, result in outcomes:
            for done in self._waiting.pop((client, sequence), ()):
                done(result)

    def change_members(self, change: MembershipChange, done: Changed) -> None:
        """Change the membership with one log entry.

        Only one change runs at a time (hazard H3), and only after the leader has committed an entry in its own term.
        """
        latest = self._member.log.membership.latest
        error = self._check_membership_change(change)
        if error is not None or latest.with_change(change) == latest:
            done(error)
            return
        self._change = (change, done)
        self._member.consensus.enqueue_command(encode_membership(change))

    def on_membership_change_applied(self, change: MembershipChange) -> None:
        self._report.info("membership changed", kind=change.kind.value, member=change.member.node_id)
        if self._change is not None and self._change[0] == change:
            _, done = self._change
            self._change = None
            done(None)

    def transfer_leadership(self, to: NodeId | None) -> NodeId:
        """Start a leadership transfer. The default target is the reachable member with the most up-to-date log."""
        member = self._member
        if not member.is_leader:
            raise member.make_not_leader_error()
        candidates = [
            peer for peer in member.other_member_ids if member.counts_toward_quorum(peer) and to in (None, peer)
        ]
        if not candidates:
            raise Unavailable("no other Raft member is reachable to take over leadership")
        target = max(candidates, key=member.consensus.match_index)
        self._target = (target, member.clock.monotonic() + member.timing.election_timeout_max_s * 2)
        return target

    def turn(self, now: float) -> None:
        if self._target is not None:
            self._continue_leadership_transfer(*self._target, now)
        if self.can_append:
            self._member.consensus.enqueue_command(encode_transactions(self._queue.next_batch()))

    def on_leadership_lost(self) -> None:
        """Fail all pending requests after losing leadership.

        Requests that were already appended to the log might still be committed. Those that were only queued definitely
        weren't executed.
        """
        self._target = None
        self._member.consensus.clear_commands()
        queued = {(transaction.client, transaction.sequence) for transaction in self._queue.clear()}
        waiting, self._waiting = self._waiting, {}
        for key, callbacks in waiting.items():
            for done in callbacks:
                done(self._member.make_not_leader_error(maybe_executed=key not in queued))
        if self._change is not None:
            _, changed = self._change
            self._change = None
            changed(self._member.make_not_leader_error(maybe_executed=True))

    @property
    def _is_append_allowed(self) -> bool:
        in_flight = self._member.log.entries.last_index - self._member.commit_index
        return self._member.is_leader and self._target is None and in_flight < IN_FLIGHT_MAX

    def _continue_leadership_transfer(self, target: NodeId, deadline: float, now: float) -> None:
        member = self._member
        if not member.is_leader or now > deadline:
            self._target = None
        elif member.consensus.match_index(target) == member.log.entries.last_index:
            member.outbox.hold_until_log_synced(target, messages.TimeoutNow(member.term))

    def _check_membership_change(self, change: MembershipChange) -> SwarmError | None:
        member = self._member
        if not member.is_leader:
            return member.make_not_leader_error()
        pending = self._change is not None or member.log.membership.last_index > member.commit_index
        if pending or not member.ready:
            return Unavailable("another membership change is in progress", Details(retry_ms=RETRY_MS))
        if change.kind is MembershipChangeKind.ADD and not self._should_become_voter(change.member.node_id):
            return Unavailable("this node's desired role is not manager")
        if change.kind is not MembershipChangeKind.REMOVE:
            return None
        leaving = change.member.node_id
        if leaving == member.me:
            return Unavailable("a leader cannot remove itself: transfer leadership first")
        if not can_remove_member(
            member.member_ids, frozenset(filter(member.counts_toward_quorum, member.member_ids)), leaving
        ):
            return Unavailable(NO_QUORUM_MESSAGE)
        return None

    def _should_become_voter(self, joiner: NodeId) -> bool:
        """Return whether a joining node should still become a voter, which requires that its desired role is manager.

        If a node became a voter and then stopped permanently, a small group of managers would lose its quorum.
        """
        state = self._member.machine.state
        node = state.nodes.get(joiner)
        return state.cluster is None if node is None else node.spec.desired_role is Role.MANAGER


def _make_too_large_error(transaction: Transaction, size: int) -> InvalidArgument:
    problems = []
    if len(transaction.ops) > OPS_MAX:
        problems.append(Problem(path="ops", reason=f"more than {OPS_MAX} operations", value=str(len(transaction.ops))))
    if size > BYTES_MAX:
        problems.append(Problem(path="ops", reason=f"more than {BYTES_MAX} bytes", value=str(size)))
    return InvalidArgument.of(tuple(problems))
