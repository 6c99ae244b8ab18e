"""Decides the lease requests of tasks for one leadership term. ``shell/leases.py`` calls it.

The store has a lease's holder. Its expiry is a *timer* in this object, which a renewal restarts without a write. The
stored lease names the one timer that counts, and every write is a compare-and-swap on the stored lease.

Why two tasks never hold a lease at the same time, whatever happens to the leaders:

1. A timer starts only when its keeper sees the timer's ID in the store, so after the write with that ID was committed.
   An ID is never used twice.
2. A takeover is proposed only if the stored timer is this keeper's own, and has expired. A new leader therefore first
   *claims* the lease, by storing a new timer ID, and then waits for a full duration.
3. A renewal without a write is acknowledged only if the stored timer is this keeper's own, in a linearizable read that
   started after the request arrived. A deposed leader can't complete that read without seeing its successor's claim.

Suppose that a renewal was sent at time S and acknowledged. If it was a write, every timer that can count from then on
starts after S (1). Otherwise, it restarted the stored timer after S, and any other timer is committed after the read
(3), so it also starts after S (1). In both cases, no takeover is proposed after the renewal until S plus the duration
(2). That leaves takeovers and releases that were proposed earlier, and may be committed at any time:

4. If another keeper proposed one, it was based on that keeper's timer, which has been replaced, so it fails.
5. If this keeper proposed one, the timer is *contested*, and a renewal must store a new timer. Only one of the two
   writes succeeds. This also covers a proposal whose outcome is unknown.

The lease of a removed service stays in the store until its holder exits or its timer expires, and no service with the
same name acquires a lease until then. A write is acknowledged only if its service still exists afterward.

The argument needs no Raft term and no synchronized clocks. It needs only that the leader's clock is less than
``CLOCK_RATE_MARGIN`` faster than the holder's. A frozen leader's timers run late, which is safe.
"""

from __future__ import annotations

from typing import Final, assert_never

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.dispatcher.core.leases.stored import (
    LEASES,
    StoredLease,
    after_forced_recovery,
    get_leased_service_id,
    read_lease,
    read_removed_lease,
    without_holder,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound, ResourceExhausted
from swarmbus.kit.messages.leases import TaskLeaseReply
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active, is_task_on_node
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.token_bucket import TokenBucket
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.leases import (
    LISTED_TASKS_MAX,
    LeaseAction,
    LeaseReply,
    LeaseRequest,
    LeaseTask,
    get_lease_duration_s,
    get_lease_scope,
    measure_record_bytes,
)
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import Op, build_write_op
from swarmbus.kit.state.view import StoreView

CLOCK_RATE_MARGIN: Final = 0.05
TICK_S: Final = 0.5
PAUSE_S: Final = 1.5
"""A longer gap between two inputs counts only as this long. A frozen leader couldn't receive renewals, so the holders
get the rest of their time after it resumes.
"""
WRITES_PER_S: Final = 5.0
WRITES_BURST: Final = 50
"""The limit on a service's record writes, and separately on its acquisitions. Renewals and releases have none."""
WRITE_UNIT_BYTES: Final = 8 << 10
"""A larger record makes a request count as several. No limit is shared, so a flood can't delay another service."""


class LeaseCall(FrozenStruct):
    node_id: NodeId
    """The authenticated caller."""
    task_id: TaskId
    request: LeaseRequest
    release_ticket: str = ""


class LeaseDecision(FrozenStruct):
    """Commit ``ops``, if any, and then send ``reply``. After a conflict, or without a reply, decide again."""

    ops: tuple[Op, ...] = ()
    reply: TaskLeaseReply | None = None


class _Timer(Struct, kw_only=True):
    id: str
    started_at: float
    renewals: int = 0
    is_contested: bool = False

    @property
    def release_ticket(self) -> str:
        return f"{self.id}/{self.renewals}"


class _Note(FrozenStruct):
    text: str | None
    last_request_at: float


class _Caller(FrozenStruct):
    service: Service
    task: Task
    duration_s: float


class _ServiceMemory(Struct, kw_only=True):
    notes: dict[TaskId, _Note] = field(default_factory=dict)
    budgets: dict[LeaseAction, TokenBucket] = field(default_factory=dict)


class LeaseKeeper:
    def __init__(self, keeper_id: str, view: StoreView, now: float, forced_count: int) -> None:
        """``keeper_id`` must be unique among all terms of all managers. Every ``now`` is in monotonic seconds."""
        self._prefix = f"{keeper_id}/"
        self._forced_count = forced_count
        self._timer_count = 0
        self._stored = set(filter(None, map(get_leased_service_id, view.resources.values())))
        self._timers: dict[ServiceId, _Timer] = {}
        self._services: dict[ServiceId, _ServiceMemory] = {}
        self._last_input_at = now
        self._time_s = 0.0
        """The time since the term started, without pauses. It never runs faster than the clock."""

    @property
    def needs_ticks(self) -> bool:
        return bool(self._stored or self._services)

    def on_store_event(self, view: StoreView, event: ObjectChangeEvent, now: float) -> None:
        """Process a change that the view already includes."""
        obj = event.object
        if isinstance(obj, Task):
            if event.new is None and obj.service_id in self._services:
                self._services[obj.service_id].notes.pop(obj.id, None)
        elif isinstance(obj, Service):
            if event.new is None:
                self._services.pop(obj.id, None)
        elif (service_id := get_leased_service_id(obj)) is not None:
            self._advance_time(now)
            if event.new is None:
                self._stored.discard(service_id)
                self._timers.pop(service_id, None)
            else:
                self._stored.add(service_id)
                self._find_timer(service_id, LEASES.read(view, service_id) or StoredLease())

    def tick(self, view: StoreView, now: float) -> dict[ServiceId, tuple[Op, ...]]:
        """Return the writes to propose. Call this when the term starts, and every ``TICK_S`` while ``needs_ticks``."""
        self._advance_time(now)
        claims: dict[ServiceId, tuple[Op, ...]] = {}
        for service_id in sorted(self._stored & view.services.keys()):
            lease = self._read_lease(view, view.services[service_id])
            if lease.holder_id and self._find_timer(service_id, lease) is None:
                claims[service_id] = _build_ops(view, service_id, self._with_new_timer(lease))
            elif lease.forced_count != (LEASES.read(view, service_id) or lease).forced_count:
                claims[service_id] = _build_ops(view, service_id, lease)
        for service_id, lease in self._list_removed_leases(view).items():
            if self._find_timer(service_id, lease) is None:
                claims[service_id] = _build_ops(view, service_id, self._with_new_timer(lease))
            elif self._is_expired(service_id, lease):
                claims[service_id] = _build_ops(view, service_id, without_holder(lease))
        return claims

    def _list_removed_leases(self, view: StoreView) -> dict[ServiceId, StoredLease]:
        """Return the leases of removed services that still have a holder."""
        leases = {each: read_removed_lease(view, each) for each in sorted(self._stored) if each not in view.services}
        return {service_id: lease for service_id, lease in leases.items() if lease.holder_id}

    def decide(self, view: StoreView, call: LeaseCall, now: float) -> LeaseDecision:
        """Decide a request. ``view`` must include everything that was committed before the request arrived.

        Raises NotFound, FailedPrecondition, or ResourceExhausted.
        """
        self._advance_time(now)
        caller, request = _find_caller(view, call), call.request
        notes = self._services.setdefault(caller.service.id, _ServiceMemory()).notes
        known = notes.get(caller.task.id)
        text = known.text if request.note is None and known is not None else request.note
        notes[caller.task.id] = _Note(text=text, last_request_at=self._time_s)
        lease = self._read_lease(view, caller.service)
        is_holder = lease.holder_id == caller.task.id and not lease.is_locked_out
        match request.action:
            case LeaseAction.READ:
                return self._reply(view, caller, lease, is_done=True)
            case LeaseAction.WRITE:
                return self._write_record(view, caller, lease, request)
            case LeaseAction.ACQUIRE:
                return self._renew(view, caller, lease) if is_holder else self._acquire(view, caller, lease)
            case LeaseAction.RENEW if is_holder:
                return self._renew(view, caller, lease)
            case LeaseAction.RELEASE if is_holder:
                return self._release(view, caller, lease, call.release_ticket)
            case LeaseAction.RENEW | LeaseAction.RELEASE:
                return self._reply(view, caller, lease, is_done=False)
            case _:
                assert_never(request.action)

    def check_caller(self, view: StoreView, call: LeaseCall) -> None:
        """Raise NotFound if a request's service was removed, which may have happened before its write."""
        task = view.tasks.get(call.task_id)
        if task is None or task.service_id not in view.services:
            raise NotFound(f"task {call.task_id} or its service was removed")

    def _read_lease(self, view: StoreView, service: Service) -> StoredLease:
        lease = read_lease(view, service)
        if lease.forced_count == self._forced_count:
            return lease
        if LEASES.find(view, service.id) is None:
            return replace(lease, forced_count=self._forced_count)
        return after_forced_recovery(lease, self._forced_count)

    # -- actions

    def _renew(self, view: StoreView, caller: _Caller, lease: StoredLease) -> LeaseDecision:
        timer = self._find_timer(caller.service.id, lease)
        if timer is None or timer.is_contested:
            return self._store(view, caller, self._with_new_timer(lease))
        timer.started_at = self._time_s
        timer.renewals += 1
        return self._reply(view, caller, lease, is_done=True)

    def _acquire(self, view: StoreView, caller: _Caller, lease: StoredLease) -> LeaseDecision:
        task, timer = caller.task, self._find_timer(caller.service.id, lease)
        is_available = lease.holder_id in {"", task.id} or self._is_expired(caller.service.id, lease)
        is_inherited = any(each.service_name == lease.service_name for each in self._list_removed_leases(view).values())
        if not is_available or is_inherited or not is_task_active(task):
            return self._reply(view, caller, lease, is_done=False)
        # The acquisition rewrites the record, and so does its release, which is never rejected.
        self._spend_budget(caller, LeaseAction.ACQUIRE, 2 * measure_record_bytes(lease.record))
        if timer is not None:
            timer.is_contested = True
        acquired = replace(
            without_holder(lease),
            holder_id=task.id,
            holder_slot=task.slot,
            duration_s=caller.duration_s,
            lease_number=lease.lease_number + 1,
        )
        return self._store(view, caller, self._with_new_timer(acquired))

    def _release(self, view: StoreView, caller: _Caller, lease: StoredLease, ticket: str) -> LeaseDecision:
        timer = self._find_timer(caller.service.id, lease)
        if timer is None:  # Only the timer's keeper knows whether the lease was renewed since the ticket was issued.
            return LeaseDecision(ops=_build_ops(view, caller.service.id, self._with_new_timer(lease)))
        if ticket != timer.release_ticket:
            reply = self._build_reply(view, caller, lease, is_done=False)
            return LeaseDecision(reply=TaskLeaseReply(reply=reply, release_ticket=timer.release_ticket))
        timer.is_contested = True
        return self._store(view, caller, without_holder(lease))

    def _write_record(
        self, view: StoreView, caller: _Caller, lease: StoredLease, request: LeaseRequest
    ) -> LeaseDecision:
        if request.record_version != lease.record_version:
            return self._reply(view, caller, lease, is_done=False)
        self._spend_budget(caller, LeaseAction.WRITE, measure_record_bytes(request.record))
        return self._store(view, caller, replace(lease, record=request.record, record_version=lease.record_version + 1))

    def _spend_budget(self, caller: _Caller, action: LeaseAction, size_bytes: int) -> None:
        budgets = self._services[caller.service.id].budgets
        cost = max(1.0, size_bytes / WRITE_UNIT_BYTES)
        if budgets.setdefault(action, TokenBucket(WRITES_PER_S, WRITES_BURST)).take(self._time_s, cost):
            raise ResourceExhausted(
                f"the tasks of service {caller.service.name} sent more than {WRITES_PER_S:g} {action} requests per "
                "second, or fewer with a large record: try again later"
            )

    # -- timers

    def _advance_time(self, now: float) -> None:
        gap_s, self._last_input_at = now - self._last_input_at, now
        self._time_s += min(gap_s, PAUSE_S) if self.needs_ticks else gap_s

    def _with_new_timer(self, lease: StoredLease) -> StoredLease:
        self._timer_count += 1
        return replace(lease, timer_id=f"{self._prefix}{self._timer_count}")

    def _find_timer(self, service_id: ServiceId, lease: StoredLease) -> _Timer | None:
        """Return the timer of a committed lease if it is this keeper's. It starts when it is first seen."""
        if not lease.timer_id.startswith(self._prefix):
            return None
        timer = self._timers.get(service_id)
        if timer is None or timer.id != lease.timer_id:
            timer = self._timers[service_id] = _Timer(id=lease.timer_id, started_at=self._time_s)
        return timer

    def _is_expired(self, service_id: ServiceId, lease: StoredLease) -> bool:
        timer = self._timers.get(service_id)
        if timer is None or timer.id != lease.timer_id:
            return False
        return self._time_s - timer.started_at > lease.duration_s * (1 + CLOCK_RATE_MARGIN)

    # -- replies

    def _store(self, view: StoreView, caller: _Caller, lease: StoredLease) -> LeaseDecision:
        return replace(self._reply(view, caller, lease, is_done=True), ops=_build_ops(view, caller.service.id, lease))

    def _reply(self, view: StoreView, caller: _Caller, lease: StoredLease, *, is_done: bool) -> LeaseDecision:
        return LeaseDecision(reply=TaskLeaseReply(reply=self._build_reply(view, caller, lease, is_done=is_done)))

    def _build_reply(self, view: StoreView, caller: _Caller, lease: StoredLease, *, is_done: bool) -> LeaseReply:
        tasks = self._list_tasks(view, caller.service, lease.scope)
        return LeaseReply(
            is_done=is_done,
            task_id=caller.task.id,
            duration_s=caller.duration_s,
            holder_id="" if lease.is_locked_out else lease.holder_id,
            holder_slot=lease.holder_slot,
            is_expired=not lease.is_locked_out and self._is_expired(caller.service.id, lease),
            lease_number=lease.lease_number,
            record=lease.record,
            record_version=lease.record_version,
            tasks=tuple(tasks[:LISTED_TASKS_MAX]),
            has_all_notes=self._time_s >= caller.duration_s and len(tasks) <= LISTED_TASKS_MAX,
        )

    def _list_tasks(self, view: StoreView, service: Service, scope: str | None) -> list[LeaseTask]:
        notes, versions = self._services[service.id].notes, view.get_spec_versions(service.id)
        durations = {
            number: get_lease_duration_s(each.task)
            for number, each in versions.items()
            if get_lease_scope(each.task) == scope
        }
        found: list[LeaseTask] = []
        for task in view.tasks_of_service(service.id).values():
            if task.spec_version in durations and is_task_on_node(task):
                note, since = notes.get(task.id), self._time_s - durations[task.spec_version]
                text = note.text if note is not None and note.last_request_at >= since else None
                found.append(
                    LeaseTask(task_id=task.id, slot=task.slot, is_stopping=not is_task_active(task), note=text)
                )
        return sorted(found, key=lambda each: (each.slot, each.task_id))


def _find_caller(view: StoreView, call: LeaseCall) -> _Caller:
    task = view.tasks.get(call.task_id)
    service = None if task is None else view.services.get(task.service_id)
    if task is None or service is None or task.node_id != call.node_id:
        raise NotFound(f"task {call.task_id} is not assigned to this node, or its service was removed")
    template = view.spec(service.id, task.spec_version)
    if template is None or not (duration_s := get_lease_duration_s(template.task)):
        raise FailedPrecondition(f"task {task.id} has no lease")
    if task.status.state.terminal:
        raise FailedPrecondition(f"task {task.id} cannot use its lease, because it has terminated or is orphaned")
    if get_lease_scope(template.task) != get_lease_scope(service.spec.task):
        raise FailedPrecondition(
            f"task {task.id} is locked out, because service {service.name} has another lease scope"
        )
    return _Caller(service=service, task=task, duration_s=duration_s)


def _build_ops(view: StoreView, service_id: ServiceId, lease: StoredLease) -> tuple[Op, ...]:
    return tuple(map(build_write_op, LEASES.build(view, service_id, lease)))
