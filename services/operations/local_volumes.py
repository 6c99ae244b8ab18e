"""Finds and describes local volumes, for the volume workflows and for ``swarmctl volume``."""

from __future__ import annotations

from contextlib import suppress

from swarmbus.client.client import Client
from swarmbus.kit.errors import FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import LocalVolumeEntry
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.status.volume_availability import (
    Nodes,
    describe_unavailability,
    get_node_display_name,
    get_volume_node_name,
)
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, get_volume_reference_names
from swarmbus.kit.model.syntax.time_format import format_size, format_time_ago
from swarmbus.operations.context import Context


async def get_pinned_volume_key(context: Context, name: str) -> VolumeKey:
    """Return the key of the pinned volume with this name. Raises NotFound, or FailedPrecondition if it isn't pinned."""
    found = await context.client.volumes.list_local(Filters(names=(name,)))
    keys = {get_volume_key(entry.volume.held) for entry in found}
    if not keys:
        raise NotFound(f"no node has a volume {name!r}: run `swarmctl volume ls` to list volumes")
    if len(keys) > 1:
        raise FailedPrecondition(
            f"both a Docker volume and a node volume are named {name!r}: specify docker/{name} or node/{name}"
        )
    if not any(entry.volume.kept for entry in found):
        raise FailedPrecondition(
            f"volume {name} is not pinned to a node: run `swarmctl volume pin {name} NODE` to select the copy to use"
        )
    return keys.pop()


async def list_volume_copies(context: Context, key: VolumeKey) -> tuple[LocalVolumeEntry, ...]:
    """Return the copies of a volume on all nodes."""
    return await context.client.volumes.list_local(Filters(names=(get_volume_reference_names(key)[1],)))


async def find_pinned_copy(context: Context, key: VolumeKey) -> LocalVolume | None:
    return next((each.volume for each in await list_volume_copies(context, key) if each.volume.kept), None)


def format_unavailable_suffix(volume: LocalVolume, nodes: Nodes) -> str:
    """Return the reason that a volume is unavailable, as a suffix for its node's name."""
    return f" ({reason})" if (reason := describe_unavailability(volume, nodes)) else ""


def format_removal_prompt(entry: LocalVolumeEntry, nodes: Nodes, now: float) -> str:
    """Return the confirmation prompt for removing a volume, which describes the data that will be lost."""
    held, moved_to = entry.volume.held, entry.volume.moved_to
    details = [format_size(held.size_bytes)] if held.size_bytes else []
    if held.written_at:
        details += [f"last written {format_time_ago(held.written_at, now)}"]
    if held.made_at and not held.written_at:
        details += [f"created {format_time_ago(held.made_at, now)}"]
    if moved_to:
        details += [f"an old copy: the data was moved to {get_node_display_name(moved_to, nodes)}"]
    if entry.volume.kept and entry.used_by:
        details += [f"used by {', '.join(entry.used_by)}"]
    suffix = f" ({', '.join(details)})" if details else ""
    return f"Remove {held.name} from {get_volume_node_name(entry.volume, nodes)}{suffix}? This cannot be undone [y/N] "


async def list_local_volumes(client: Client) -> tuple[LocalVolume, ...]:
    """Return the cluster's local volumes."""
    return tuple(each.volume for each in await client.volumes.list_local())


async def list_visible_volumes(client: Client) -> tuple[LocalVolume, ...]:
    """Like ``list_local_volumes``, but empty for a user who may not list them."""
    with suppress(PermissionDenied):
        return await list_local_volumes(client)
    return ()
