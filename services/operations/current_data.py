"""Finds out which data a service uses now, for the rollbacks that a release or a command plans."""

from __future__ import annotations

from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.rollback_data import CurrentMounts, find_current_data, list_gained_mounts
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.admin_only import describe_operator_access
from swarmbus.operations.context import Context


async def fetch_current_data(context: Context, service: Service, restored: ServiceSpec) -> CurrentMounts:
    """Return the data that a service uses now, for a rollback to ``restored``."""
    if not service.spec.task.container.mounts:
        return CurrentMounts(service.spec)
    found = await context.client.tasks.list_with_specs(Filters(service_ids=(service.id,)))
    current = find_current_data(service, found.tasks, {each.version: each for each in found.specs}.get)
    # The leader checks an operator's own writes. An admin's write must not give an operator's code other volumes.
    if (
        list_gained_mounts(restored, current.spec)
        and await context.is_admin()
        and await describe_operator_access(context, get_stack_name(service))
    ):
        return current._replace(is_fixed=True)
    return current
