"""Serves user requests. Reads wait for a sufficiently current state, and writes are validated and proposed to the
store.

Two kinds of requests are serialized, because each could be valid alone but not in combination:

- Requests that remove or rotate a secret or config don't overlap with requests that refer to one. Otherwise, both could
  pass validation, and a new service could refer to a removed secret. Referring requests run concurrently with each
  other. A removal or rotation waits for them, and then runs exclusively.
- Requests that change or remove nodes run one at a time. Two concurrent drains or demotions could each preserve a
  quorum alone, but break it together. A feature can add its own methods to these.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Protocol, cast
from weakref import WeakValueDictionary

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult, conflict_to_user_error
from swarmbus.dispatcher.core.control.apps import check_not_app_config
from swarmbus.dispatcher.core.control.certificate_orders import with_default_acme_server
from swarmbus.dispatcher.core.control.filters import with_indexed_filters
from swarmbus.dispatcher.core.control.quotas import check_write_within_quota, is_subject_to_quota
from swarmbus.dispatcher.core.control.released_ports import track_released_ports
from swarmbus.dispatcher.core.control.stack_labels import check_stack_label
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.local_volumes.writers import check_one_writer, may_add_writer
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.planning.rejected_writes import why_too_large
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.safe_mode import SafeModeStatus
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.sessions.image_copies import ImageCopies
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.kit.bus.api import Caller, Context
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, Unauthenticated
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import (
    apps,
    backup,
    control,
    diagnosis,
    images,
    issues,
    registry_logins,
    releases,
    secrets_configs,
    sign_ins,
    stored_operations,
    volumes,
)
from swarmbus.kit.messages.consensus import build_superseded_error
from swarmbus.kit.messages.host_usage import NodeUsage
from swarmbus.kit.messages.idempotency import ATTEMPTS_MAX, Identity, OutcomeReply, OutcomeRequest
from swarmbus.kit.messages.method import Call, Empty
from swarmbus.kit.messages.methods_part import list_feature_methods
from swarmbus.kit.messages.secrets_configs import ACCESS_WAIT_S
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.objects import LocalVolume, Object
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, with_meta
from swarmbus.kit.state.transaction import CONCURRENT_WRITE_CONFLICTS, Op, TxResult
from swarmbus.kit.store.client import StoreClient

SLICE_S = 0.004
"""How long a list request runs before it yields to other work. The current batch is finished first."""

_SERVICE_UPDATES = (control.UPDATE_SERVICE.name, *(x.call.name for x in list_feature_methods() if x.writes_services))
_REFERENCING_METHODS = frozenset(
    {control.CREATE_SERVICE.name, *_SERVICE_UPDATES, volumes.CREATE_VOLUME.name, backup.RESTORE.name}
)
_ACCESS_METHODS = frozenset({*_SERVICE_UPDATES, secrets_configs.ROTATE_SECRET.name})
"""The methods that can revoke the access of a port's clients, and so reply only after gateways have the change."""
_LOGIN_METHODS = (registry_logins.SET_LOGIN.name, registry_logins.REMOVE_LOGIN.name)
_EXCLUSIVE_METHODS = frozenset(
    {
        *_LOGIN_METHODS,
        secrets_configs.REMOVE_SECRET.name,
        secrets_configs.REMOVE_CONFIG.name,
        secrets_configs.ROTATE_SECRET.name,
        secrets_configs.ROTATE_CONFIG.name,
    }
)
_SERIALIZED_METHODS = frozenset(
    {
        control.UPDATE_NODE.name,
        control.REMOVE_NODE.name,
        control.LEAVE.name,
        apps.UPDATE_APP.name,
        stored_operations.START_OPERATION.name,
        releases.START_RELEASE.name,  # Two releases that start concurrently would get the same number.
        releases.SAVE_BUILD.name,  # Concurrent records could exceed the stack's limit.
    }
    | {each.call.name for each in list_feature_methods() if each.is_serialized}
)
_SELF_AUTHORIZING_METHODS = frozenset(
    {
        apps.UPDATE_APP.name,
        images.OPEN_STACK_STORE.name,
        *_LOGIN_METHODS,
        *(each.name for each in sign_ins.USER_METHODS),
        stored_operations.START_OPERATION.name,
        stored_operations.CANCEL_OPERATION.name,
        releases.START_RELEASE.name,
        releases.REPORT_REJECTION.name,
        releases.SAVE_BUILD.name,
    }
    | {each.call.name for each in list_feature_methods() if each.is_self_authorizing}
)
"""The methods that write only system objects, whose names and types the caller can't choose."""
_EXPLAINING_SAFE_MODE = frozenset({diagnosis.WHY.name, issues.LIST_ISSUES.name})


class LeaderStateProvider(Protocol):
    """The leadership state that request handlers need."""

    feature_memory: dict[type, object]
    """See ``IssueContext.feature_memory``."""

    @property
    def raft(self) -> RaftStatus | None:
        """The latest Raft status."""

    async def ensure_leader(self, remaining_s: float | None = None) -> object:
        """Return as soon as this manager is the leader.

        Raises Unavailable, which names the leader, if another manager is the leader. If there is no leader, it raises
        before ``remaining_s`` expires.
        """

    def safe_mode(self) -> SafeModeStatus | None:
        """Return the safe mode status, or None if this manager isn't in safe mode."""

    def planner_state(self) -> tuple[PlannerView, SchedulerState | None]:
        """Return the control loops' view of the store, and the scheduler's state.

        Only the leader has scheduler state.
        """

    def request_volume_removal(self, volume: LocalVolume) -> None:
        """Request that a node remove a local volume. Raises Unavailable if this manager isn't the leader."""

    def get_image_copies(self) -> ImageCopies | None:
        """Return the nodes that have each uploaded image. Only the leader has them."""

    async def wait_for_access_change(self, changed: Object, within_s: float) -> None:
        """Wait until gateways enforce a service's access controls or a secret's passwords. Raises FailedPrecondition."""

    def list_node_usage(self) -> tuple[NodeUsage, ...]:
        """Return the CPU and memory usage of the nodes. Only the leader has it."""

    def build_issue_context(self) -> IssueContext:
        """Return the input for detecting and explaining issues."""


def empty_reply(_: object) -> Empty:
    return Empty()


class RequestProcessor:
    def __init__(
        self,
        table: Table,
        runtime: AppDependencies,
        store: StoreClient,
        state: StoreState,
        reads: ReadBarrier,
        leader: LeaderStateProvider,
    ) -> None:
        self.table = table
        self.runtime = runtime
        self.state = state
        self.leader = leader
        self._store = store
        self._reads = reads
        self._exclusive_lock = asyncio.Lock()
        self._node_lock = asyncio.Lock()
        self._admission_lock = asyncio.Lock()
        self._user_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._unsettled: Identity | None = None
        self._referencing_count = 0
        self._no_references = asyncio.Event()
        self._no_references.set()

    def now(self) -> float:
        return self.runtime.clock.wall()

    @property
    def has_outdated_manager(self) -> bool:
        return self.leader.raft is not None and any(member.is_outdated for member in self.leader.raft.members)

    # -- handler registration

    def read[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], query: Callable[[RequestT], ReplyT]
    ) -> None:
        """Register a read method that queries the state."""

        async def handle(context: Context, request: RequestT) -> ReplyT:
            await self.readable(stale=getattr(request, "stale", False), remaining_s=context.remaining_s)
            self._check_safe_mode(method.name)
            return query(with_indexed_filters(request))

        self.table.on_call(method, handle)

    def check[RequestT: Value, ReplyT: Value](
        self,
        method: Call[RequestT, ReplyT],
        start: Callable[[RequestT, User | None], Slices[ReplyT]],
        queue: str = "",
    ) -> None:
        """Register a method that checks a plan. After each time slice, it leaves as much time for other work.

        Without a ``queue`` of its own, it waits with the user's writes.
        """

        async def handle(context: Context, request: RequestT) -> ReplyT:
            async with self._get_user_lock(context, queue):
                await self.readable(stale=False, remaining_s=context.remaining_s)
                self._check_safe_mode(method.name)
                clock = asyncio.get_running_loop().time
                work, since = start(request, find_user(self.state, context.caller.addr)), clock()
                while True:
                    try:
                        next(work)
                    except StopIteration as done:
                        return cast("ReplyT", done.value)
                    if (busy_s := clock() - since) >= SLICE_S:
                        await asyncio.sleep(busy_s)
                        since = clock()

        self.table.on_call(method, handle)

    def list[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], query: Callable[[RequestT], Iterable[ReplyT]]
    ) -> None:
        """Register a list method that streams its results in batches, and yields to other work between them."""

        async def handle(context: Context, request: RequestT) -> AsyncIterator[ReplyT]:
            await self.readable(stale=getattr(request, "stale", False), remaining_s=context.remaining_s)
            self._check_safe_mode(method.name)
            clock = asyncio.get_running_loop().time
            until = clock() + SLICE_S
            for batch in query(with_indexed_filters(request)):
                yield batch
                if clock() >= until:
                    await asyncio.sleep(0)
                    until = clock() + SLICE_S

        self.table.on_list(method, handle)

    def write[RequestT: Value, ReplyT: Value](
        self,
        method: Call[RequestT, ReplyT],
        evaluate: Callable[[RequestT], RequestResult],
        reply: Callable[[Any], ReplyT],
        prepare: Callable[[RequestT], Awaitable[None]] | None = None,
    ) -> None:
        """Register a write method. ``prepare`` runs before the caller's permissions are checked, and may only wait.

        ``evaluate`` returns the writes, and ``reply`` builds the reply from the resulting object.
        """

        async def handle(context: Context, request: RequestT) -> ReplyT:
            if prepare is not None:
                await prepare(request)
            return reply(await self.change(context, lambda: evaluate(self._complete(context, request)), request))

        self.table.on_call(method, handle)

    def create[RequestT: Value, ReplyT: Value](
        self,
        method: Call[RequestT, ReplyT],
        evaluate: Callable[[RequestT, str], RequestResult],
        reply: Callable[[Any], ReplyT],
    ) -> None:
        """Register a write method that creates an object. ``evaluate`` receives a new ID for it."""
        noun = method.name.rpartition("_")[2]

        async def handle(context: Context, request: RequestT) -> ReplyT:
            fresh_id = self.runtime.ids.new(noun)
            complete = partial(self._complete, context, request)
            return reply(await self.change(context, lambda: evaluate(complete(), fresh_id), request))

        self.table.on_call(method, handle)

    # -- request handling

    def _check_safe_mode(self, method: str) -> None:
        """In safe mode, reject a read method that made the dispatcher fail.

        Dashboards repeat their reads, and would otherwise make the dispatcher fail again.
        """
        status = self.leader.safe_mode()
        if status is None or method in _EXPLAINING_SAFE_MODE:
            return
        if any(failure.method == method for failure in status.failures):
            raise FailedPrecondition(f"{method} is disabled in safe mode: run `swarmctl why` for details")

    async def readable(self, *, stale: bool, remaining_s: float | None = None) -> None:
        """Wait until the local state is current enough to read. A ``stale`` read waits only for the initial state."""
        if stale:
            self.reject_if_superseded()
            await self._reads.wait_for_initial_sync(remaining_s)
        else:
            await self.leader.ensure_leader(remaining_s)
            await self._reads.fresh()

    def reject_if_superseded(self) -> None:
        """Raise Unavailable if the local state belongs to a cluster that a forced new cluster replaced."""
        if self.leader.raft is not None and self.leader.raft.is_superseded:
            raise build_superseded_error()

    def permissions(self, context: Context) -> PermissionCheck:
        """Return the permission check for a caller in the current state."""
        return PermissionCheck(find_user(self.state, context.caller.addr), self.state)

    def _complete[RequestT: Value](self, context: Context, request: RequestT) -> RequestT:
        return self.permissions(context).complete(request)

    async def change(self, context: Context, evaluate: Callable[[], RequestResult], request: object = None) -> Object:
        """Commit a request's writes if its caller may make them, and return the resulting object."""

        def evaluate_and_authorize() -> RequestResult:
            if context.method in _SELF_AUTHORIZING_METHODS:
                return evaluate()
            result = with_default_acme_server(self.state, self.permissions(context).evaluate(evaluate, request))
            return track_released_ports(self.state, request, result, self.now())

        started_at = self.runtime.clock.monotonic()
        async with self._get_user_lock(context), self._lock_conflicting_requests(context.method):
            changed = await self._commit_with_retries(context, evaluate_and_authorize)
        if context.method in _ACCESS_METHODS:
            # Reply before the caller's deadline, because a timeout wouldn't show that the write succeeded.
            within_s = (context.remaining_s or math.inf) * 0.8 - (self.runtime.clock.monotonic() - started_at)
            await self.leader.wait_for_access_change(changed, min(within_s, ACCESS_WAIT_S))
        return changed

    async def change_with_result[ExtraT](
        self, context: Context, evaluate: Callable[[], tuple[RequestResult, ExtraT]]
    ) -> tuple[Object, ExtraT]:
        """Like ``change``, but also return an extra value from the last attempt of ``evaluate``."""
        extras: list[ExtraT] = []

        def evaluate_and_capture() -> RequestResult:
            result, extra = evaluate()
            extras[:] = [extra]
            return result

        return await self.change(context, evaluate_and_capture), extras[0]

    async def commit(self, ops: Sequence[Op], cause: str) -> bool:
        """Store the leader's own writes. Return False if a concurrent write conflicted with them."""
        if not ops:
            return True
        if too_large := why_too_large(ops):
            raise InvalidArgument(too_large)
        result = await self._store.propose(ops, raise_conflict=False, cause=cause)
        await self._reads.reached(result.version)
        return result.conflict is None

    async def get_write_outcome(self, context: Context, request: OutcomeRequest) -> OutcomeReply:
        """Report whether a write request was applied, for a client that lost the reply."""
        await self.leader.ensure_leader(context.remaining_s)
        tried = (request.order_id.identity(attempt) for attempt in range(ATTEMPTS_MAX))
        version = await self._store.settle(tried, within_s=request.within_s)
        return OutcomeReply(is_done=None if version is None else version > 0, version=version or 0)

    async def _commit_with_retries(self, context: Context, evaluate: Callable[[], RequestResult]) -> Object:
        for attempt in range(ATTEMPTS_MAX):
            await self.leader.ensure_leader(context.remaining_s)
            user = find_user(self.state, context.caller.addr)
            async with AsyncExitStack() as locks:
                if user is not None:
                    await locks.enter_async_context(self._lock_admission())
                outcome = await self._compute_writes(evaluate)
                assert outcome.obj is not None
                if not outcome.ops:
                    return outcome.obj
                if too_large := why_too_large(outcome.ops):
                    raise InvalidArgument(too_large)
                check_stack_label(self.state, outcome.obj)
                check_not_app_config(outcome.obj)
                identity = None if context.order_id is None else context.order_id.identity(attempt)
                if user is not None or is_subject_to_quota(self.state, outcome) or may_add_writer(outcome.obj):
                    if user is None:
                        await locks.enter_async_context(self._lock_admission())
                    check_write_within_quota(self.state, outcome, user)
                    check_one_writer(self.state, outcome.obj)
                    identity = identity or Identity(client=f"quota/{self.runtime.ids.new('request')}", sequence=0)
                    self._unsettled = identity
                result = await self._propose(context, outcome, identity)
                if self._unsettled == identity:
                    self._unsettled = None
            if result.conflict is None:
                return self._get_object_as_written(outcome.obj, result.version)
            if result.conflict.reason not in CONCURRENT_WRITE_CONFLICTS:
                raise conflict_to_user_error(result.conflict, self.state, outcome.obj)
        raise FailedPrecondition("the update conflicted with other writes because the object keeps changing: try again")

    async def _propose(self, context: Context, outcome: RequestResult, identity: Identity | None) -> TxResult:
        """Store the writes, and wait until the state reflects the result."""
        result = await self._store.propose(
            outcome.ops,
            raise_conflict=False,
            actor=describe_caller(context.caller),
            cause=context.method,
            identity=identity,
        )
        await self._reads.reached(result.version)
        return result

    def _get_user_lock(self, context: Context, queue: str = "") -> asyncio.Lock:
        """Return a lock that keeps a user's queued requests from delaying other users. Admins never wait for theirs."""
        with suppress(Unauthenticated):  # The state may not be loaded yet. The leader looks up the user again.
            if (user := find_user(self.state, context.caller.addr)) is not None:
                return self._user_locks.setdefault(f"{user.name} {queue}", asyncio.Lock())
        return asyncio.Lock()

    @asynccontextmanager
    async def _lock_admission(self) -> AsyncIterator[None]:
        """Admit one request at a time, so that two requests can't both use the same free quota, hostname, or volume.

        A request that is canceled or times out can leave its transaction in flight. The next request first resolves
        that transaction's outcome, so that it has either taken effect or never will.
        """
        async with self._admission_lock:
            if self._unsettled is not None:
                await self._store.settle((self._unsettled,), within_s=0.0)
                self._unsettled = None
            await self._reads.fresh()
            yield

    async def _compute_writes(self, evaluate: Callable[[], RequestResult]) -> RequestResult:
        """Return a request's writes.

        If the request is rejected or changes nothing, evaluate it again after a linearizable read. Such a result never
        goes through Raft, so it could otherwise come from the stale state of a manager that has lost leadership without
        detecting it.
        """
        try:
            outcome = evaluate()
        except SwarmError:
            outcome = RequestResult()
        if not outcome.ops:
            await self._reads.fresh()
            outcome = evaluate()
        return outcome

    def _get_object_as_written(self, obj: Object, version: int) -> Object:
        """Return an object as this request wrote it, ignoring later changes."""
        stored = self.state.get(TABLE_OF[type(obj)], obj.id)
        if stored is None or stored.meta.version <= version:
            return stored or obj
        return with_meta(obj, replace(stored.meta, version=version))

    @asynccontextmanager
    async def _lock_conflicting_requests(self, method: str) -> AsyncIterator[None]:
        """Wait until a request can be evaluated, and block conflicting requests until its writes are stored."""
        if method in _EXCLUSIVE_METHODS:
            async with self._exclusive_lock:
                await self._no_references.wait()
                yield
        elif method in _REFERENCING_METHODS:
            async with self._exclusive_lock:
                self._referencing_count += 1
                self._no_references.clear()
            try:
                yield
            finally:
                self._referencing_count -= 1
                if not self._referencing_count:
                    self._no_references.set()
        elif method in _SERIALIZED_METHODS:
            async with self._node_lock:
                yield
        else:
            yield


def describe_caller(caller: Caller) -> str:
    """Describe the caller, for the event log."""
    if caller.addr.startswith("uid:"):
        user, node = caller.addr.removeprefix("uid:"), caller.node_id or "this node"
        return (
            f"user {user} on {node}" if caller.account in {"", "root"} else f"user {user} ({caller.account}) on {node}"
        )
    return f"{caller.role or 'unknown caller'} {caller.node_id}".strip() + (
        f" from {caller.addr}" if caller.addr else ""
    )
