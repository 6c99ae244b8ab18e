"""Determines a cluster volume's next driver operation, and the volume's state after each one."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.storage.volumes import AccessScope, Publication, PublicationState, VolumeInfo


class Create(Struct, frozen=True):
    """Create the volume."""


class Attach(Struct, frozen=True):
    """Make the volume available to a node."""

    node: NodeId


class Detach(Struct, frozen=True):
    """Detach the volume from a node, after the node has unpublished (unmounted) it."""

    node: NodeId


class Delete(Struct, frozen=True):
    """Delete the volume, then remove it from the store."""


VolumeStep = Create | Attach | Detach | Delete


def next_driver_operation(volume: Volume) -> VolumeStep | None:
    """Return the next operation. Detaching comes first, because a volume may support only one node at a time."""
    for publication in volume.publications:
        if publication.state is PublicationState.PENDING_UNPUBLISH:
            return Detach(publication.node_id)
    if volume.pending_delete:
        return None if volume.publications else Delete()
    if volume.info is None:
        return Create()
    single = volume.spec.access_mode.scope is AccessScope.SINGLE_NODE
    if single and any(publication.state is not PublicationState.PENDING_PUBLISH for publication in volume.publications):
        return None
    for publication in volume.publications:
        if publication.state is PublicationState.PENDING_PUBLISH:
            return Attach(publication.node_id)
    return None


def mark_volume_created(volume: Volume, info: VolumeInfo) -> Volume:
    return replace(volume, info=info, message="")


def mark_volume_attached(volume: Volume, node: NodeId, context: dict[str, str]) -> Volume:
    return _update_node_publication(
        volume, node, lambda p: replace(p, state=PublicationState.PUBLISHED, context=context, message="")
    )


def mark_volume_detached(volume: Volume, node: NodeId) -> Volume:
    remaining = tuple(publication for publication in volume.publications if publication.node_id != node)
    return replace(volume, publications=remaining, message="")


def record_operation_failure(volume: Volume, step: VolumeStep, reason: str) -> Volume:
    match step:
        case Attach(node) | Detach(node):
            return _update_node_publication(volume, node, lambda publication: replace(publication, message=reason))
        case Create() | Delete():
            return replace(volume, message=reason)


def _update_node_publication(volume: Volume, node: NodeId, change: Callable[[Publication], Publication]) -> Volume:
    fresh = tuple(change(p) if p.node_id == node else p for p in volume.publications)
    return replace(volume, publications=fresh)
