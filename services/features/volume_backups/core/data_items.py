"""Defines the pieces of data that a recovery restores. Checkpoints store these values, which contain no secret."""

from __future__ import annotations

from enum import StrEnum
from typing import Self

from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.value import Value


class RecoverySource(Value):
    """One cluster's backups. A sequence of sources has a cluster, and then its predecessors, newest first."""

    destination: ClusterDestination
    until: float | None = None
    """The time up to which the snapshots count, or None if all do."""
    chosen: tuple[str, ...] = ()
    """The prefixes of the IDs of snapshots that the user has chosen over all later ones of their repositories."""

    def limit_time(self, at: float | None) -> float | None:
        """Return the latest time that a request for ``at`` may use in this source, or None for any time."""
        return min((each for each in (at, self.until) if each is not None), default=None)


class ProblemKind(StrEnum):
    NO_COPY = "no-copy"
    """No source has a copy at or before the requested time."""
    UNREADABLE = "unreadable"
    """The item's repository is damaged."""


class ItemProblem(Value):
    """The reason that an item can't be restored."""

    kind: ProblemKind
    text: str
    """A clause that names the item."""
    remedy: Remedy = NO_REMEDY
    fallback_id: str = ""
    """The older snapshot that the user can choose instead."""


class DamagedSnapshot(FailedPrecondition):
    """The requested snapshot can't be read, but an older one can."""

    fallback_id = ""

    def with_fallback(self, snapshot_id: str) -> Self:
        self.fallback_id = snapshot_id
        return self


class DataItem(Value):
    """A volume or a database, with either its selected copy or a problem."""

    kind: str
    """``volume`` or ``database``, which selects the workflow that restores it."""
    name: str
    """Unique within the kind."""
    service_ids: tuple[ServiceId, ...] = ()
    """The services that ``recover_item`` restores itself."""
    volumes: tuple[VolumeKey, ...] = ()
    source: RecoverySource | None = None
    snapshot_id: str = ""
    required_bytes: int = 0
    as_of: float = 0.0
    problem: ItemProblem | None = None
    details: str = ""
    """Anything else that the part has selected, in its own format."""


class RecoveredItem(Value):
    as_of: float
    """The time of the restored data, or 0 if it didn't come from a copy."""
    warnings: tuple[str, ...] = ()
    inconsistency: str = ""
    """The reason that the restored data may be corrupt."""
    remedy: str = ""
