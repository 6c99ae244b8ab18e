"""Decides when a stack expires, and converts a stack with a TTL to a preview."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model import parsing
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.retained_objects import outlives_stack
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.workloads.stack_expiry import (
    StackEnd,
    expires_with_stack,
)
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.operations.stacks import list_stack_expiries
from swarmbus.releases.workflows.previews.previews import convert_to_preview, find_preview_volumes
from swarmbus.spec.stack.file import StackFile


async def with_expiry(context: Context, file: StackFile, ttl: str | None) -> tuple[StackFile, StackEnd | None]:
    """Return the file to deploy and the stack's expiry.

    Raises FailedPrecondition if a permanent stack is given a TTL.
    """
    known = (await list_stack_expiries(context)).get(file.name)
    if ttl is None:
        if known is None:
            return file, None
        remark = f"{file.name} was due to expire on {known.time}; deploying it without --ttl makes it permanent"
        return replace(file, remarks=(*file.remarks, remark)), None
    ttl_s = parsing.parse_duration_s(ttl, "--ttl")
    if ttl_s <= 0:
        raise InvalidArgument.at("--ttl", "must be greater than 0", ttl, "use a duration such as 3d")
    services = await context.client.services.list()
    own = [each for each in services if get_stack_name(each) == file.name]
    expiring = [each.spec.annotations for each in own if not outlives_stack(each.spec.annotations)]
    if own and (known is None or not all(expires_with_stack(each.labels, file.name) for each in expiring)):
        raise FailedPrecondition(
            f"stack {file.name} is permanent, and --ttl would make it expire",
            hint=f"give the preview its own name: --name {file.name}-copy --ttl {ttl}",
        )
    existing_volumes = [get_volume_key(each.held) for each in await list_local_volumes(context.client)]
    # Use the later of the cluster's time and the local time, so that one wrong clock can't shorten the TTL.
    now = max(await fetch_cluster_time(context), context.clock.wall())
    expiry = StackEnd(stack=file.name, at=now + ttl_s, volumes=find_preview_volumes(file, existing_volumes, known))
    others = [each for each in services if get_stack_name(each) != file.name]
    return convert_to_preview(file, others, existing_volumes, expiry), expiry
