"""Builds services with a lease, and their stored leases, for tests without agents."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.leases.stored import LEASES, read_lease, without_holder
from swarmbus.kit.model.objects import Extension, Resource, Service, Task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.leases import LEASE_LABEL, LEASE_SCOPE_LABEL, get_lease_duration_s
from swarmbus.kit.state.view import StoreView


def with_lease(spec: ServiceSpec, duration: str = "10s", scope: str = "") -> ServiceSpec:
    """Return a spec with a lease."""
    container = spec.task.container
    labels = {**container.labels, LEASE_LABEL: duration, LEASE_SCOPE_LABEL: scope}
    return replace(spec, task=replace(spec.task, container=replace(container, labels=labels)))


def build_lease_objects(view: StoreView, service: Service, holder: Task | None) -> tuple[Extension | Resource, ...]:
    """Return the objects to create or update, in order, so that a task holds the lease, or so that it is free."""
    lease = without_holder(read_lease(view, service))
    if holder is not None:
        lease = replace(lease, holder_id=holder.id, holder_slot=holder.slot, lease_number=lease.lease_number + 1)
        lease = replace(lease, duration_s=get_lease_duration_s(service.spec.task))
    return LEASES.build(view, service.id, lease)
