"""Forwards API requests without decoding them, either to a local process or to the leader through its gateway.

The API listeners call the proxy after they have authorized the caller.

Invariants:

- Every attempt finishes by the caller's deadline. If the leader that it was sent to is replaced, it finishes shortly
  afterward.
- An outgoing request carries only the caller identity that this gateway attached to it.
- Only ``core.forwarding`` decides what to do after a failure.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from swarmbus.gateway.core.authorization.role_permissions import CHECKED_BY_LEADER
from swarmbus.gateway.core.forwarding import (
    FailedAttempt,
    ForwardToLeader,
    RequestOrigin,
    WaitForLeaderChange,
    decide_retry_action,
)
from swarmbus.gateway.core.user_shares import UserShares
from swarmbus.gateway.shell.leadership import RaftLeaderTracker
from swarmbus.kit.bus.api import Bus, Meta
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.flow_control import Inbox
from swarmbus.kit.bus.ports import get_remote_address
from swarmbus.kit.bus.reconnect import SharedConnection
from swarmbus.kit.errors import NO_DETAILS, Details, SwarmError, Unavailable, with_maybe_executed
from swarmbus.kit.messages.method import USER, Owner
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.security.sign_ins import UserSession
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log

LEADER_GRACE_S = 0.25
"""The grace period in which a replaced leader may still respond to requests in progress."""
LOCAL_TIMEOUT_S = 3.0
"""How long the dispatcher on a Raft follower may take to respond before it is considered hung.

A follower's dispatcher responds from its own state, so it doesn't wait for other nodes.
"""
BYPASS_S = 10.0
"""How long requests bypass a hung local dispatcher."""
DEADLINE_MARGIN_S = 0.1
"""How long before the caller's deadline the proxy stops retrying, so that the caller receives the actual error.

A caller that times out can't determine whether its request ran.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxiedApiRequest:
    name: str
    owner: Owner
    origin: RequestOrigin
    needs_leader: bool
    may_repeat: bool
    """Whether the request is safe to run twice."""
    body: bytes = field(repr=False)
    meta: Meta
    """The request's metadata, including the caller identity that this gateway attached."""
    deadline: float
    """The deadline on the monotonic clock. For a stream, it applies only until the first item."""
    user: User | None = None
    """The authenticated user, if the caller is a user of the remote API and not a node."""
    credential: bytes = field(default=b"", repr=False)
    """The key or token digest that the user presented."""
    session: UserSession | None = None


class ApiProxy:
    def __init__(
        self,
        bus: Bus,
        clock: Clock,
        node_id: str,
        owners: dict[Owner, SharedConnection],
        leadership: RaftLeaderTracker,
        *,
        sessions: SharedConnection,
    ) -> None:
        """``sessions`` is the dispatcher connection for nodes' requests, whose capacity users' streams can't take."""
        self.shares = UserShares()
        self._sessions = sessions
        self._bus = bus
        self._clock = clock
        self.node_id = node_id
        self._owners = owners
        self._leadership = leadership
        self._leaders: dict[NodeId, tuple[ManagerPeer, SharedConnection]] = {}
        self.local_timeout_s = LOCAL_TIMEOUT_S
        self._bypass_until = 0.0
        """The time until which the local dispatcher is bypassed, because it recently hung."""
        self._in_flight: dict[_RequestState, None] = {}
        self._streams: dict[_RequestState, Inbox[bytes]] = {}
        self._leadership.on_change = self._on_leadership_change
        self._log = Log("proxy")

    async def call(self, request: ProxiedApiRequest) -> bytes:
        """Return the reply body. Raises the SwarmError to send to the caller."""
        state = _RequestState(self, request)
        while True:
            try:
                return await self._await_response(state, self._send(state, request))
            except SwarmError as error:
                await state.prepare_retry_or_raise(error)

    async def _send(self, state: _RequestState, request: ProxiedApiRequest) -> bytes:
        connection = await state.get_connection()
        return await connection.call_raw(
            request.name, request.body, timeout_s=self.seconds_until_deadline(request), meta=state.meta
        )

    async def parts(self, request: ProxiedApiRequest) -> AsyncGenerator[bytes]:
        """Yield the parts of a reply. After the first part, a failure is passed to the caller, which must retry."""
        state = _RequestState(self, request)
        has_started = False
        while True:
            try:
                connection = await self._await_response(state, state.get_connection())
                async with connection.open_raw(
                    request.name, request.body, timeout_s=self.seconds_until_deadline(request), meta=state.meta
                ) as parts:
                    while (part := await self._await_response(state, anext(parts, None))) is not None:
                        has_started = True
                        yield part
                    return
            except SwarmError as error:
                if has_started:
                    raise self._add_leader_to_error(error) from error
                await state.prepare_retry_or_raise(error)

    async def _await_response[ResultT](self, state: _RequestState, response: Awaitable[ResultT]) -> ResultT:
        """Wait for another process to respond.

        Stop waiting if the manager that the request was sent to loses leadership, because that manager may be hung or
        partitioned.
        """
        try:
            async with asyncio.timeout(state.local_timeout_s) as state.scope:
                if state.has_leader_changed():  # The leader changed while the caller was processing part of the reply.
                    state.scope.reschedule(asyncio.get_running_loop().time() + LEADER_GRACE_S)
                self._in_flight[state] = None
                try:
                    return await response
                finally:
                    del self._in_flight[state]
        except TimeoutError:
            if state.local_timeout_s is not None:
                self._bypass_hung_dispatcher()
            raise state.unresponsive_error() from None

    def get_leader_if_local_hung(self, request: ProxiedApiRequest) -> ManagerPeer | None:
        """Return the leader if a request should bypass the hung local dispatcher, or None."""
        if request.owner is not Owner.DISPATCHER or request.origin is not RequestOrigin.USER:
            return None
        if self.leader in {None, self.node_id} or self._clock.monotonic() >= self._bypass_until:
            return None
        return self._leadership.peer(self.leader or "", "")

    def _on_leadership_change(self) -> None:
        """Handle a possible leadership change. Requests sent to a former leader fail after ``LEADER_GRACE_S``."""
        until = asyncio.get_running_loop().time() + LEADER_GRACE_S
        for state in self._in_flight:
            if state.has_leader_changed() and state.scope is not None and state.scope.when() is None:
                state.scope.reschedule(until)
        if any(state.has_leader_changed() for state in self._streams):
            asyncio.get_running_loop().call_at(until, self._close_former_leader_streams)

    def _close_former_leader_streams(self) -> None:
        """Close the streams that require the leader and are still connected to a former leader.

        A former leader closes these streams itself, unless it is hung or partitioned.
        """
        replaced = [state for state in self._streams if state.needs_leader and state.has_leader_changed()]
        for state in replaced:
            self._streams[state].end(state.unresponsive_error())
        if any(state.is_local for state in replaced):
            self._bypass_hung_dispatcher()

    def _bypass_hung_dispatcher(self) -> None:
        """Redirect users and their streams to the leader, because the local dispatcher is hung."""
        self._bypass_until = self._clock.monotonic() + BYPASS_S
        for state, stream in self._streams.items():
            if state.local_timeout_s is not None:
                stream.end(state.unresponsive_error())

    async def feed(self, request: ProxiedApiRequest) -> AsyncGenerator[bytes]:
        """Yield the bodies of a stream's items. After the first item, an error closes the stream."""
        state = _RequestState(self, request)
        has_started = False
        while True:
            try:
                connection = await state.get_connection()
                async with connection.open_raw(request.name, request.body, meta=state.meta) as items:
                    self._streams[state] = items
                    try:
                        async for item in items:
                            has_started = True
                            yield item
                    finally:
                        del self._streams[state]
                    return
            except SwarmError as error:
                if has_started:
                    raise self._add_leader_to_error(error) from error
                await state.prepare_retry_or_raise(error)

    def end_streams(self, find_error: Callable[[ProxiedApiRequest], SwarmError | None]) -> None:
        """Close each open stream for whose request the function returns an error."""
        for state, stream in self._streams.items():
            if (error := find_error(state.request)) is not None:
                stream.end(error)

    async def close(self) -> None:
        await self._sessions.close()
        for _, shared in self._leaders.values():
            await shared.close()

    def seconds_until_deadline(self, request: ProxiedApiRequest) -> float:
        return request.deadline - self._clock.monotonic()

    async def choose_retry_target(
        self, request: ProxiedApiRequest, attempt: FailedAttempt
    ) -> tuple[ManagerPeer | None, int]:
        """Return the leader to try next (None for the local process) and the new attempt count.

        Raises the error for the caller if the request must not be retried.

        The attempt count resets after a leadership change. The new leader's other processes are ready a few
        milliseconds after its raft process, so the first attempt may fail. Without the reset, the attempts made while
        there was no leader would then cause a long backoff.
        """
        step = decide_retry_action(attempt, origin=request.origin, may_repeat=request.may_repeat, local_id=self.node_id)
        if isinstance(step, ForwardToLeader):
            leader = self._leadership.peer(step.node_id, step.addr)
            if leader is not None:
                return leader, attempt.number
            self._log.debug("cannot forward request: no connection to the leader", leader=step.node_id)
            step = WaitForLeaderChange(at_most_s=0.2)
        left_s = self.seconds_until_deadline(request) - DEADLINE_MARGIN_S
        if not isinstance(step, WaitForLeaderChange) or left_s <= 0:
            raise self._add_leader_to_error(attempt.error)
        changed = await self._leadership.wait_for_change(min(step.at_most_s, left_s))
        return None, 0 if changed else attempt.number

    def _add_leader_to_error(self, error: SwarmError) -> SwarmError:
        """Add the leader's address and certificate to an error.

        A node that was offline needs them, because it may not have the address of any current manager.
        """
        details = error.details
        leader = self._leadership.peer(NodeId(details.leader), details.leader_addr) if details.leader else None
        if leader is None:
            return error
        return type(error)(
            error.message, replace(details, leader_addr=leader.addr, leader_certificate=leader.certificate)
        )

    @property
    def leader(self) -> NodeId | None:
        return self._leadership.leader

    async def connect_local(self, request: ProxiedApiRequest) -> Connection:
        """Return a connection to one of this node's processes."""
        is_session = request.owner is Owner.DISPATCHER and request.origin is RequestOrigin.NODE
        return await (self._sessions if is_session else self._owners[request.owner]).get_connection()

    async def connect_to_leader(self, leader: ManagerPeer) -> Connection:
        """Return the connection to a leader's gateway.

        The connection is kept open after a leadership change or certificate renewal, so that requests in progress can
        finish.
        """
        known, shared = self._leaders.get(leader.node_id, (leader, None))
        if shared is None or known.addr != leader.addr:
            if shared is not None:
                await shared.close()
            shared = SharedConnection(lambda: self._dial_leader(leader.node_id))
        self._leaders[leader.node_id] = (leader, shared)
        return await shared.get_connection()

    async def _dial_leader(self, node_id: NodeId) -> Connection:
        leader, _ = self._leaders[node_id]
        return await self._bus.dial(get_remote_address(leader), timeout_s=2.0)


class _RequestState:
    """The forwarding state of one request."""

    def __init__(self, proxy: ApiProxy, request: ProxiedApiRequest) -> None:
        self._proxy = proxy
        self._request = request
        self._leader: ManagerPeer | None = proxy.get_leader_if_local_hung(request)
        self._attempts = 0
        self._was_sent = False
        """Whether the current attempt may have reached its destination."""
        self._maybe_executed = False
        """Whether any attempt may have been executed.

        If so, later errors must not report the request as not executed.
        """
        self._initial_leader = proxy.leader
        """The leader at the start of the current attempt."""
        self.scope: asyncio.Timeout | None = None
        """The timeout that cancels the current attempt."""

    @property
    def request(self) -> ProxiedApiRequest:
        return self._request

    @property
    def destination(self) -> str:
        return self._destination_node or self._request.owner.value

    @property
    def needs_leader(self) -> bool:
        return self._request.needs_leader

    @property
    def is_local(self) -> bool:
        """Whether the current attempt goes to the local dispatcher."""
        return self._leader is None and self._request.owner is Owner.DISPATCHER

    @property
    def local_timeout_s(self) -> float | None:
        """The timeout for the local dispatcher while this node is a follower, or None."""
        is_users = self.is_local and self._request.origin is RequestOrigin.USER
        return self._proxy.local_timeout_s if is_users and self._is_follower else None

    @property
    def _is_follower(self) -> bool:
        """Whether another manager is the leader."""
        return self._proxy.leader not in {None, self._proxy.node_id}

    def has_leader_changed(self) -> bool:
        """Return whether this attempt's destination has been replaced as the leader.

        This is the case if another manager leads now, and either the destination or no known manager led when the
        attempt started.
        """
        destination = self._destination_node or self._proxy.node_id
        return self._initial_leader in {None, destination} and self._proxy.leader not in {None, destination}

    def unresponsive_error(self) -> Unavailable:
        details = Details(maybe_executed=self._was_sent, leader=self._proxy.leader or "")
        return Unavailable(f"{self.destination} is not responding, and another manager leads", details)

    @property
    def meta(self) -> Meta:
        """The metadata of the current attempt.

        A request that the leader must judge is forwarded with the user role, so that it doesn't run with an admin's
        permissions.
        """
        meta, user, caller = self._request.meta, self._request.user, self._request.meta.caller
        needs_check = user is not None and user.role is not UserRole.ADMIN and self._request.name in CHECKED_BY_LEADER
        if needs_check and caller is not None and self._leader is not None:
            caller = replace(caller, role=USER)
        return Meta(
            caller=caller,
            forwarded=meta.forwarded or self._leader is not None,
            cause=meta.cause,
            request_id=meta.request_id,
        )

    async def get_connection(self) -> Connection:
        """Return the connection for the next attempt.

        A failure raises Unavailable, and means that the request wasn't sent.
        """
        self._was_sent = False
        try:
            if self._leader is None:
                connection = await self._proxy.connect_local(self._request)
            else:
                connection = await self._proxy.connect_to_leader(self._leader)
        except SwarmError as error:
            details = (
                Details(leader=self._proxy.leader or "") if self._leader is None and self._is_follower else NO_DETAILS
            )
            raise Unavailable(f"{self.destination} cannot be reached: {error}", details) from error
        self._was_sent = True
        return connection

    async def prepare_retry_or_raise(self, error: SwarmError) -> None:
        """Prepare the next attempt, or raise the error for the caller."""
        self._attempts += 1
        self._maybe_executed = self._maybe_executed or error.details.maybe_executed
        if self._maybe_executed:
            error = with_maybe_executed(error)
        attempt = FailedAttempt(number=self._attempts, forwarded_to=self._destination_node, error=error)
        leader, self._attempts = await self._proxy.choose_retry_target(self._request, attempt)
        self._leader = leader or self._proxy.get_leader_if_local_hung(self._request)
        self._initial_leader = self._proxy.leader

    @property
    def _destination_node(self) -> str:
        return self._leader.node_id if self._leader is not None else ""
