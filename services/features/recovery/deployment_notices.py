"""Suggests cluster backups after a stack's first deployment with data."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.features.recovery.records import ENABLE_COMMAND, Mode
from swarmbus.features.recovery.workflows.report import fetch_report
from swarmbus.features.volume_backups.system_tasks import Backup
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.operations.context import Context


async def suggest_backups(context: Context, stack: str, earlier: Sequence[Service]) -> None:
    before = [each for each in earlier if get_stack_name(each) == stack]
    # An application's setup creates its database before the first deployment.
    if any(map(_has_data, before)) and not all(get_data_store_name(each.spec.annotations) for each in before):
        return
    after = await context.client.services.list(Filters(labels={STACK_LABEL: stack}))
    if not any(map(_has_data, after)) or (any(map(_has_data, before)) and len(after) <= len(before)):
        return
    if (await fetch_report(context)).mode != Mode.DISABLED:
        return
    kinds = (classify_system_task(each.spec) for each in after)
    if any(isinstance(each, Backup) and len(each.destination) == 1 for each in kinds):  # It has a remote copy.
        return
    where = "on the same disk" if len(await context.list_nodes()) == 1 else "only on the cluster's own disks"
    context.output.print_to_stderr(f"the data of {stack} and any backups are {where}: run `{ENABLE_COMMAND}`")


def _has_data(service: Service) -> bool:
    return any(not each.is_optional for each in list_slot_volume_mounts(service.spec, service.id, 1))
