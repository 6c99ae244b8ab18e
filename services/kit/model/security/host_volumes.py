"""Host volumes: named volumes whose data is somewhere else on the host or its network.

A mount by name alone reaches that data, so it gives as much access as a bind mount. A host volume is a Docker volume
with a ``device`` or another volume driver, or a volume whose directory is a symbolic link or a mount point.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.typed_data.node_reports import HOST_VOLUMES
from swarmbus.kit.model.typed_data.report_types import HostVolumeReport


def build_host_volume_report(volumes: Collection[VolumeKey], mounted: Collection[VolumeKey]) -> HostVolumeReport:
    """Return the report of all of a node's host volumes. If there are too many, the ``mounted`` ones take priority."""
    return HostVolumeReport(volumes=tuple(sorted(volumes, key=lambda key: (key not in mounted, key))), is_complete=True)


def list_host_volumes(nodes: Iterable[Node]) -> frozenset[VolumeKey]:
    """Return the volume names that are host volumes on any node."""
    return frozenset(*HOST_VOLUMES.read(node).volumes for node in nodes)


def reports_host_volumes(node: Node) -> bool:
    return HOST_VOLUMES.read(node).is_complete
