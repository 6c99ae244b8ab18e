"""Defines what the core reads about the backups of local volumes, for listings, remedies, and node removal."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import ClassVar

from msgspec import Struct

from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.status.remedy import Remedy
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.state.view import StoreView


class Recovery(Struct, frozen=True, kw_only=True):
    """Whether a protected volume can be restored."""

    job_name: str
    has_data: bool
    is_unreachable: bool


class VolumeOwner(Struct, frozen=True, kw_only=True):
    """Describes a local volume that a feature recovers in its own way, instead of with ``volume restore``."""

    remedy: Remedy
    """What to do if the volume is permanently lost, starting with a verb."""
    backed_up_by: str = ""
    """The service that backs up the volume continuously, if any."""
    is_replicated: bool = False
    """Whether other running tasks have the current data, so that an old copy of this volume is of no use."""


class VolumeProtection:
    """The state of the backups. At most one feature provides it, and the defaults describe a cluster without any."""

    def add_status(self, view: StoreView, entries: Iterable[LocalVolumeEntry]) -> Iterable[LocalVolumeEntry]:
        return entries

    def find_problems(self, view: StoreView) -> Iterable[VolumeProblem]:
        return ()

    def find_recovery(self, view: StoreView, key: VolumeKey) -> Recovery | None:
        """Return None if nothing backs up the volume."""
        return None

    def describe_data_on_node(self, view: StoreView, node_id: NodeId) -> str:
        """Describe the backups that would be lost with a node, with a remedy. Any text blocks the node's removal."""
        return ""

    def diagnose_node(self, view: StoreView, node_id: NodeId) -> Iterable[Issue]:
        """Return findings about the backups that are unreachable because of a node."""
        return ()


class VolumeProtectionPart(FeaturePart, frozen=True, kw_only=True):
    """The part of a feature that backs up or recovers local volumes."""

    MODULE: ClassVar[str] = "volume_protection"

    volume_protection: VolumeProtection | None = None
    find_volume_owner: Callable[[StoreView, VolumeKey], VolumeOwner | None] = lambda view, key: None
    """Returns a local volume's owner and its recovery steps, if the volume belongs to one of the feature's objects."""


def find_volume_owner(view: StoreView, key: VolumeKey) -> VolumeOwner | None:
    return next(filter(None, (part.find_volume_owner(view, key) for part in load_parts(VolumeProtectionPart))), None)


@cache
def get_volume_protection() -> VolumeProtection:
    provided = [
        part.volume_protection for part in load_parts(VolumeProtectionPart) if part.volume_protection is not None
    ]
    assert len(provided) <= 1, "at most one feature protects volumes"
    return provided[0] if provided else VolumeProtection()
