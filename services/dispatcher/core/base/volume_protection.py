"""Defines what the core reads about the backups of local volumes, for listings, remedies, and node removal."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.status.remedy import Remedy
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.view import StoreView


class Recovery(FrozenStruct):
    """Whether a protected volume can be restored."""

    job_name: str
    has_data: bool
    is_unreachable: bool


class VolumeOwner(FrozenStruct):
    """Describes a local volume that a feature recovers in its own way, instead of with ``volume restore``."""

    remedy: Remedy
    """What to do if the volume is permanently lost, starting with a verb."""
    backed_up_by: str = ""
    """The service that backs up the volume continuously, if any."""
    is_replicated: bool = False
    """Whether other running tasks have the current data, so that an old copy of this volume is of no use."""


class VolumeProtection(FrozenStruct):
    """The state of the backups. The defaults describe a cluster without any."""

    add_status: Callable[[StoreView, Iterable[LocalVolumeEntry]], Iterable[LocalVolumeEntry]] = lambda view, each: each
    find_problems: Callable[[StoreView], Iterable[VolumeProblem]] = lambda view: ()
    find_recovery: Callable[[StoreView, VolumeKey], Recovery | None] = lambda view, key: None
    """Returns None if nothing backs up the volume."""
    describe_data_on_node: Callable[[StoreView, NodeId], str] = lambda view, node_id: ""
    """Describes the backups that would be lost with a node, with a remedy. Any text blocks the node's removal."""
    diagnose_node: Callable[[StoreView, NodeId], Iterable[Issue]] = lambda view, node_id: ()
    """Returns findings about the backups that are unreachable because of a node."""
