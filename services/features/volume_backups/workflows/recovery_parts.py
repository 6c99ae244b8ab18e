"""Defines the parts through which features restore their data from a cluster's destination, and locate it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import ClassVar, Protocol

from swarmbus.features.volume_backups.core.data_items import DataItem, RecoveredItem, RecoverySource
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Object
from swarmbus.operations.context import Context


class ListItems(Protocol):
    async def __call__(
        self, context: Context, objects: Sequence[Object], sources: Sequence[RecoverySource], at: float | None
    ) -> Sequence[DataItem]:
        """Return the items of a saved state, each with its newest copy at or before ``at``.

        This writes nothing to the sources, and needs no restored object. If the storage is unreachable or rejects the
        credentials, it raises a SwarmError, and doesn't select an older source.
        """


class RecoverItem(Protocol):
    async def __call__(
        self, context: Context, item: DataItem, objects: Sequence[Object], node_id: NodeId, *, is_rehearsal: bool
    ) -> RecoveredItem:
        """Restore an item that has no problem on a node. Raises a SwarmError.

        The caller has restored the images and every object but the services. In ``objects``, the item's services are
        already adapted to this cluster. A call can be repeated after a failure or a crash at any point.
        """


class DataRecoveryPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "data_recovery"

    kind: str
    list_items: ListItems
    recover_item: RecoverItem


class ClusterSourcesPart(FeaturePart, frozen=True, kw_only=True):
    """The part of the feature that stores the cluster's destination."""

    MODULE: ClassVar[str] = "cluster_sources"

    fetch_sources: Callable[[Context], Awaitable[Sequence[RecoverySource]]]


async def fetch_cluster_sources(context: Context) -> list[RecoverySource]:
    """Return the backups of this cluster and its predecessors, or none without a destination or the admin role."""
    return [each for part in load_parts(ClusterSourcesPart) for each in await part.fetch_sources(context)]
