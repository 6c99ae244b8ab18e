"""Cluster volumes: storage that a volume driver creates once and attaches to the nodes whose tasks mount it.

A task requests one with a mount of type ``cluster``, whose source is a volume name or ``group:<name>``. The scheduler
chooses the volume (``Task.volumes``). The dispatcher's volume loop creates it, publishes it to the task's node, and
unpublishes it (``Publication``). The node's agent stages and publishes it locally. See
docs/reference/driver-protocols.md for the driver protocol.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum

from swarmbus.kit.model.ids import NodeId, SecretId, VolumeId
from swarmbus.kit.model.specs import Annotations, DriverConfig
from swarmbus.kit.model.value import Value

GROUP = "group:"
"""Prefix of a group name in a mount's source."""


class AccessScope(StrEnum):
    """How many nodes can use a volume at the same time."""

    SINGLE_NODE = "single"
    MULTI_NODE = "multi"


class AccessSharing(StrEnum):
    """How tasks can share a volume."""

    NONE = "none"
    """One task at a time."""
    READ_ONLY = "readonly"
    """Any number of read-only tasks."""
    ONE_WRITER = "onewriter"
    """Any number of tasks, of which one can write."""
    ALL = "all"


class VolumeAvailability(StrEnum):
    """Whether tasks may use a volume."""

    ACTIVE = "active"
    PAUSE = "pause"
    """No new tasks can use the volume."""
    DRAIN = "drain"
    """No tasks can use the volume, and those that use it are stopped."""


class PublicationState(IntEnum):
    """The progress of publishing a volume to a node, or of unpublishing it."""

    PENDING_PUBLISH = 0
    """The driver must make the volume available to the node."""
    PUBLISHED = 1
    """The node can use the volume."""
    PENDING_NODE_UNPUBLISH = 2
    """The node must unmount the volume."""
    PENDING_UNPUBLISH = 3
    """The driver must detach the volume from the node. The publication is then removed."""


class AccessMode(Value):
    """How a volume may be used."""

    scope: AccessScope = AccessScope.SINGLE_NODE
    sharing: AccessSharing = AccessSharing.NONE
    block: bool = False
    """Whether the volume is a block device instead of a file system."""
    fs_type: str = ""
    mount_flags: tuple[str, ...] = ()


class VolumeSecret(Value):
    """A secret that is passed to the driver under a key."""

    key: str
    secret_id: SecretId


class Topology(Value):
    """A topology domain, such as ``region: r1`` with ``rack: 7``."""

    segments: dict[str, str] = {}


class TopologyRequirement(Value):
    """The required and preferred topologies in which a volume is accessible."""

    requisite: tuple[Topology, ...] = ()
    preferred: tuple[Topology, ...] = ()


class CapacityRange(Value):
    """A volume's minimum and maximum size. 0 means no limit."""

    required_bytes: int = 0
    limit_bytes: int = 0


class VolumeSpec(Value):
    """The desired state of a cluster volume. Only its labels and availability can change."""

    annotations: Annotations
    group: str = ""
    """Volumes in the same group are interchangeable."""
    driver: DriverConfig
    access_mode: AccessMode = AccessMode()
    secrets: tuple[VolumeSecret, ...] = ()
    accessibility: TopologyRequirement = TopologyRequirement()
    capacity: CapacityRange = CapacityRange()
    availability: VolumeAvailability = VolumeAvailability.ACTIVE


class VolumeInfo(Value):
    """The driver's response after it created the volume."""

    volume_id: str
    """The driver's ID for the volume."""
    capacity_bytes: int = 0
    context: dict[str, str] = {}
    """Passed to the driver on the node."""
    accessible_topology: tuple[Topology, ...] = ()
    """The volume is accessible on nodes that match all segments of one entry. Empty means all nodes."""


class Publication(Value):
    """The state of a cluster volume on one node that it is published to."""

    node_id: NodeId
    state: PublicationState = PublicationState.PENDING_PUBLISH
    context: dict[str, str] = {}
    """Passed from the driver's controller to the driver on the node."""
    message: str = ""
    """The last error."""
    driver_node_id: str = ""
    """The driver's ID for the node. Stored here because the node might be removed before the volume is unpublished."""


class VolumeDriverNode(Value):
    """A volume driver that the agent found on its node."""

    name: str
    node_id: str = ""
    """The driver's ID for the node."""
    volumes_max: int = 0
    """The maximum number of the driver's volumes on this node. 0 means unlimited."""
    topology: Topology = Topology()


class VolumeUse(Value):
    """The volume that was chosen for one of a task's mounts."""

    volume_id: VolumeId
    source: str
    """The mount's source, as the user specified it."""
    target: str
