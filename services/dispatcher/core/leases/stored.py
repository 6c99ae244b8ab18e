"""Reads and builds the stored part of a service's lease: its holder and its record.

Each service has one resource, which exists from the first acquisition or write until the service is removed and the
lease is free. It is separate from the service, because a change of the service's version would make a user's concurrent
update fail.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.kit.messages.leases import ServiceLease
from swarmbus.kit.model.extensions import LEASES_KIND
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Object, Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.leases import get_lease_duration_s, get_lease_scope
from swarmbus.kit.state.view import StoreView


class StoredLease(Value):
    service_name: str = ""
    """In lowercase. A new service with this name waits for the holder of a removed one."""
    scope: str | None = ""
    """None if the service no longer has a lease."""
    holder_id: str = ""
    holder_slot: int = 0
    """The slot of the holder, or of the scope's last holder."""
    duration_s: float = 0.0
    """The duration in the holder's spec, which can differ from the service's during an update."""
    is_locked_out: bool = False
    """Whether the holder predates the scope or a forced recovery. It can't renew, but its lease must still expire."""
    lease_number: int = 0
    timer_id: str = ""
    """The timer, in one leader's memory, that decides when the holder's lease expires (see ``keeper.py``)."""
    record: str = ""
    record_version: int = 0
    forced_count: int = 0
    """The number of times that a new cluster had been forced when a keeper last wrote this."""


LEASES: Final = RecordKind(LEASES_KIND, "the lease and the record of each service", StoredLease)
_LOST_WRITES_MAX: Final = 1 << 32


def read_lease(view: StoreView, service: Service) -> StoredLease:
    """Return a service's lease as it applies now, even if a new scope or the holder's exit isn't stored in it yet."""
    scope = get_lease_scope(service.spec.task)
    lease = replace(LEASES.read(view, service.id) or StoredLease(scope=scope), service_name=service.name.lower())
    if lease.scope != scope:
        # The version grows, so that a write that was based on the earlier record fails.
        lease = replace(lease, scope=scope, record="", record_version=lease.record_version + 1)
        lease = replace(lease, holder_slot=0, is_locked_out=bool(lease.holder_id))
    return _without_exited_holder(view, lease)


def read_removed_lease(view: StoreView, service_id: ServiceId) -> StoredLease:
    """Return the lease of a removed service. Its holder can't renew it, but may still run."""
    return _without_exited_holder(view, LEASES.read(view, service_id) or StoredLease())


def _without_exited_holder(view: StoreView, lease: StoredLease) -> StoredLease:
    holder = view.tasks.get(TaskId(lease.holder_id))
    return without_holder(lease) if holder is not None and has_exited(holder) else lease


def after_forced_recovery(lease: StoredLease, forced_count: int) -> StoredLease:
    """Return a lease without the facts that writes lost in a forced recovery may have changed.

    The stored holder may have been replaced since, so it must acquire the lease again. The counters skip every value
    that a task may have seen.
    """
    return replace(
        lease,
        holder_slot=0,
        is_locked_out=bool(lease.holder_id),
        lease_number=lease.lease_number + _LOST_WRITES_MAX,
        record="",
        record_version=lease.record_version + _LOST_WRITES_MAX,
        forced_count=forced_count,
    )


def without_holder(lease: StoredLease) -> StoredLease:
    return replace(lease, holder_id="", duration_s=0.0, is_locked_out=False, timer_id="")


def has_exited(task: Task) -> bool:
    """Return whether a task's node has reported its exit. An orphaned task may still run on an unreachable node."""
    return task.status.state.terminal and task.status.state is not TaskState.ORPHANED


def find_lease_holder(view: StoreView, service: Service) -> Task | None:
    """Return the task that holds a service's lease, even if the lease has expired or the task is being stopped.

    The result changes only with the service, that task, or an object for which ``get_leased_service_id`` is the service.
    """
    if LEASES.find(view, service.id) is None:
        return None
    lease = read_lease(view, service)
    task = view.tasks.get(TaskId(lease.holder_id))
    return None if task is None or lease.is_locked_out or task.status.state.terminal else task


def get_leased_service_id(obj: Object) -> ServiceId | None:
    """Return the service whose lease an object stores, or None for any other object."""
    return ServiceId(key) if (key := LEASES.get_key(obj)) else None


def describe_lease(view: StoreView, service: Service) -> ServiceLease:
    """Return the summary of a service's lease that every user who can see the service may read."""
    lease, holder = read_lease(view, service), find_lease_holder(view, service)
    return ServiceLease(
        service_id=service.id,
        duration_s=get_lease_duration_s(service.spec.task),
        scope=lease.scope or "",
        holder_id=None if holder is None else holder.id,
        holder_node_id=None if holder is None else holder.node_id,
        holder_slot=0 if holder is None else holder.slot,
        last_holder_slot=lease.holder_slot,
        lease_number=lease.lease_number,
    )
