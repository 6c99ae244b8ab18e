"""Maintains one connection to the managers. Used by the agent and the gateway.

``ManagerLink`` selects a manager by weight, follows redirects to the leader, and backs off while attempts fail. Only
the results of calls show whether a manager is usable, so the caller must report them. Get a connection with
``wait_for_connection``. Then call ``record_success`` after a successful call, or ``report`` after a SwarmError.

Invariants:
- There is at most one connection at a time.
- There is a delay between two consecutive attempts, unless the second one follows a redirect from the first.
- The nodes of a large cluster reconnect at random times, so that their handshakes don't overload a new leader.
  Attempts that fail after the handshake don't raise their rate.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable

from msgspec.structs import replace

from swarmbus.kit.bus.api import Bus
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.manager_selection import FAILED, SUCCEEDED, WeightedManagerSelector
from swarmbus.kit.bus.ports import get_remote_address
from swarmbus.kit.errors import DeadlineExceeded, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.log import Log

BACK_OFF_FIRST_S = 0.1
BACK_OFF_MAX_S = 8.0
FAILURES_AFTER_RESPONSE = 3
"""When a manager responds, the count of consecutive failures is capped at this value, to shorten the backoff."""
DIAL_TIMEOUT_S = 5.0
PAUSES_PER_FAILOVER = 4
"""After a leader change, the nodes of a large cluster reconnect within this many of their pauses between pings."""

_log = Log("managers")


class ManagerLink:
    def __init__(
        self, bus: Bus, managers: Iterable[ManagerPeer], *, rng: random.Random, takes_turns: bool = False
    ) -> None:
        """``takes_turns`` spreads a large cluster's reconnections. It isn't for a link that a user's request waits for."""
        self._takes_turns = takes_turns
        self.problem: SwarmError | None = None
        """The most recent error, or None after a success."""
        self._bus = bus
        self._rng = rng
        self._remotes = WeightedManagerSelector(managers)
        self._lock = asyncio.Lock()
        self._connection: Connection | None = None
        self._peer: ManagerPeer | None = None
        self._leader: ManagerPeer | None = None
        self._last: NodeId | None = None
        self._unresponsive: set[NodeId] = set()
        """The managers that haven't responded since the last success. Cleared when no other manager is left to try."""
        self._failures = 0
        self._failed_at = 0.0
        self._pause_s = 0.0
        """The longest recent ping pause. It grows with the number of nodes that may be reconnecting."""
        self._is_second_chance = False
        self._turn_at = 0.0
        """The earliest time for the next attempt in a large cluster."""
        self._skipped_backoff = False
        """Whether the last attempt followed a redirect without a delay."""
        self._changed = asyncio.Event()
        self._closed = False

    @property
    def managers(self) -> tuple[ManagerPeer, ...]:
        return self._remotes.peers

    @property
    def pause_s(self) -> float:
        """The pause between pings, which grows with the cluster's size. It is known while nodes reconnect too."""
        return max(self._pause_s, 0.0 if self._connection is None else self._connection.pause_s)

    def set_managers(self, managers: Iterable[ManagerPeer]) -> None:
        """Replace the set of known managers. An open connection isn't affected."""
        self._remotes.replace(managers)
        self._changed.set()

    async def wait_for_connection(self, *, timeout_s: float | None = None) -> Connection:
        """Return a working connection, waiting if necessary. After ``timeout_s``, raise the most recent error.

        If a manager rejects this node, Unauthenticated is raised immediately, and the next call tries another manager.
        """
        assert not self._closed, "the link is closed"
        try:
            async with asyncio.timeout(timeout_s), self._lock:
                return await self._get_connection()
        except TimeoutError:
            raise self.problem or DeadlineExceeded(f"no manager responded within {timeout_s} s") from None

    def record_success(self) -> None:
        """Record a successful call, which raises the manager's weight and resets the backoff."""
        self._failures = 0
        self._skipped_backoff = False
        self._unresponsive.clear()
        self.problem = None
        if self._peer is not None:
            self._remotes.record_attempt(self._peer.node_id, SUCCEEDED)

    def record_response(self) -> None:
        """Record that a manager responded, even with a rejection, which shortens the following backoff delays."""
        self._failures = min(self._failures, FAILURES_AFTER_RESPONSE)

    async def report(self, connection: Connection, error: SwarmError) -> None:
        """Record a failed call. After Unavailable, switch to another manager, or to the leader if the error names it.

        Other errors are ignored, as are reports about a connection that was already replaced.
        """
        if not isinstance(error, Unavailable) or self._peer is None or connection is not self._connection:
            return
        leader = self._get_leader_from_error(error)
        if leader is not None and leader.node_id != self._peer.node_id:
            self._leader = leader
            self._count_failure()
        else:
            self._record_manager_failure(self._peer, error)
        await self._disconnect()

    def _get_leader_from_error(self, error: SwarmError) -> ManagerPeer | None:
        """Return the leader that an error names, even if it wasn't known before."""
        details = error.details
        if details.leader_certificate:
            return ManagerPeer(
                node_id=NodeId(details.leader), addr=details.leader_addr, certificate=details.leader_certificate
            )
        known = self._remotes.find(node_id=details.leader, addr=details.leader_addr)
        if known is None or not details.leader_addr:
            return known
        return replace(known, addr=details.leader_addr)  # The leader's address may have changed.

    async def close(self) -> None:
        """Close the link. Idempotent."""
        self._closed = True
        await self._disconnect()

    async def _get_connection(self) -> Connection:
        while True:
            if self._connection is not None and self._peer is not None:
                if self._connection.lost is None:
                    return self._connection
                self._record_manager_failure(self._peer, self._connection.lost)
                await self._disconnect()
            await self._try_connect()

    async def _try_connect(self) -> None:
        await self._wait_for_backoff()
        leader, self._leader = self._leader, None
        peer = leader or self._select_manager()
        if peer is None:
            self._count_failure()
            self.problem = Unavailable("no manager is known: this node has no manager address")
            return
        try:
            address = get_remote_address(peer)
            self._connection = await self._bus.dial(address, timeout_s=DIAL_TIMEOUT_S)
        except SwarmError as error:
            self._record_manager_failure(peer, error)
            if isinstance(error, Unauthenticated):
                raise
            return
        self._peer = peer
        _log.debug("connected to manager", manager=peer.node_id, addr=peer.addr)

    def _select_manager(self) -> ManagerPeer | None:
        """Select a manager to connect to.

        Unresponsive managers are tried last, and the manager that failed most recently is avoided if there is an
        alternative.
        """
        last = () if self._last is None else (self._last,)
        peer = self._remotes.select_manager(self._rng, {*self._unresponsive, *last})
        if peer is None:
            self._unresponsive.clear()
            peer = self._remotes.select_manager(self._rng, last)
        return peer or self._remotes.select_manager(self._rng)

    def _record_manager_failure(self, peer: ManagerPeer, error: SwarmError) -> None:
        self.problem = error
        self._count_failure()
        self._last = peer.node_id
        if isinstance(error, Unauthenticated):
            # A manager that rejects this node is reachable, so raise its weight. A removed node then detects its
            # removal quickly instead of retrying managers that are down.
            self._remotes.record_attempt(peer.node_id, SUCCEEDED)
        else:
            self._unresponsive.add(peer.node_id)
            self._remotes.record_attempt(peer.node_id, FAILED)
        _log.debug(
            "failed to establish a session with manager", manager=peer.node_id, addr=peer.addr, reason=str(error)
        )

    def _count_failure(self) -> None:
        self._failures += 1
        self._failed_at = asyncio.get_running_loop().time()
        if self._takes_turns:
            self._choose_turn(0.0 if self._connection is None else self._connection.pause_s)

    def _choose_turn(self, own_pause_s: float) -> None:
        """Choose the time of the next attempt. A turn includes a redirect, and the managers that can't be reached."""
        is_unreachable = self._connection is None and len(self._unresponsive) + 1 < len(self.managers)
        is_first, is_redirect = self._failures == 1, self._leader is not None
        if is_first and self._failed_at > self._turn_at + 2 * PAUSES_PER_FAILOVER * self._pause_s:
            self._pause_s = 0.0  # Until all nodes have reconnected, a new leader requests too short a pause.
        is_new_pause = is_first or own_pause_s > self._pause_s + 1
        self._pause_s = max(self._pause_s, own_pause_s)
        round_s, was_second_chance = PAUSES_PER_FAILOVER * self._pause_s, self._is_second_chance
        self._is_second_chance = is_first and bool(round_s) and not is_redirect
        if not round_s:
            return
        if self._is_second_chance:  # Only this connection may have failed, so try the same manager again, and sooner.
            self._leader, self._turn_at = self._peer, self._failed_at + self._rng.uniform(0, self._pause_s)
        elif is_new_pause or was_second_chance or (self._connection is None and not is_unreachable):
            self._turn_at = self._failed_at + self._rng.uniform(0, round_s)
        elif own_pause_s or not (is_redirect or is_unreachable):
            self._turn_at = self._failed_at + round_s  # A random delay would be half as long, and double the load.

    async def _wait_for_backoff(self) -> None:
        """Wait for the backoff delay since the last failure, or until the set of managers changes.

        A redirect to the leader is followed immediately, unless the previous attempt also skipped its delay. Time that
        has already passed counts toward the delay.
        """
        if (wait_s := self._turn_at - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(wait_s)
        self._skipped_backoff = self._leader is not None and not self._skipped_backoff
        if self._failures == 0 or self._skipped_backoff:
            return
        longest_s = back_off_s(self._failures + 1, first_s=BACK_OFF_FIRST_S, max_s=BACK_OFF_MAX_S)
        ends = self._failed_at + self._rng.uniform(BACK_OFF_FIRST_S, longest_s)
        self._changed.clear()
        try:
            async with asyncio.timeout_at(ends):
                await self._changed.wait()
        except TimeoutError:
            return

    async def _disconnect(self) -> None:
        connection, self._connection, self._peer = self._connection, None, None
        if connection is not None:
            await connection.close()
