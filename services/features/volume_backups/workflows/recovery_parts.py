"""Defines the part through which commands locate the cluster's destination."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import ClassVar

from swarmbus.features.volume_backups.core.data_items import RecoverySource
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.operations.context import Context


class ClusterSourcesPart(FeaturePart, frozen=True, kw_only=True):
    """The part of the feature that stores the cluster's destination."""

    MODULE: ClassVar[str] = "cluster_sources"

    fetch_sources: Callable[[Context], Awaitable[Sequence[RecoverySource]]]


async def fetch_cluster_sources(context: Context) -> list[RecoverySource]:
    """Return the backups of this cluster and its predecessors, or none without a destination or the admin role."""
    return [each for part in load_parts(ClusterSourcesPart) for each in await part.fetch_sources(context)]
