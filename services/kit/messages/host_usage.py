"""Messages for the resource usage of whole hosts, which nodes report in heartbeats and only the leader retains.

Part of the control API.
"""

from __future__ import annotations

from swarmbus.kit.messages.method import declare_user_list
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.status.disk_space import are_inodes_exhausted, are_inodes_low, is_disk_full, is_disk_low
from swarmbus.kit.model.value import Value


class HostUsage(Value):
    """The resource usage of all processes on a host, including those that aren't tasks."""

    cpus: int
    busy_millicpus: int
    """The average CPU usage since the previous sample. 1000 is one fully used CPU."""
    memory_bytes: int
    used_memory_bytes: int
    """The memory that isn't available to new processes. Caches that the kernel can reclaim don't count."""
    available_memory_bytes: int = 0
    """The memory that a new task can use, within the limits of the node's own cgroups."""


class DiskCategory(Value):
    """The space that one kind of data takes on a disk."""

    kind: str
    used_bytes: int
    freeable_bytes: int

    @property
    def label(self) -> str:
        return self.kind.replace("_", " ")


class DiskUsage(Value):
    """The capacity of one of a node's disks."""

    path: str
    """A directory on the disk that the node uses."""
    size_bytes: int
    free_bytes: int
    inodes: int = 0
    """0 if the file system has no limit, or the node doesn't report it."""
    free_inodes: int = 0
    reserved_bytes: int = 0
    """Unused space that only root can use."""
    categories: tuple[DiskCategory, ...] = ()
    """The usage by type. A heartbeat has this only for a low disk."""

    @property
    def is_low(self) -> bool:
        return is_disk_low(self.size_bytes, self.free_bytes) or are_inodes_low(self.inodes, self.free_inodes)

    def is_full(self, *, was_full: bool = False) -> bool:
        lacks_inodes = are_inodes_exhausted(self.inodes, self.free_inodes, was_full=was_full)
        return lacks_inodes or is_disk_full(self.size_bytes, self.free_bytes, was_full=was_full)


class TaskUsage(Value):
    """The total resource usage of a node's running tasks."""

    cpu_cores: float
    memory_bytes: int


class NodeUsage(Value):
    """The usage that a node last reported."""

    node_id: NodeId
    host: HostUsage
    tasks: TaskUsage | None = None
    """None if the node doesn't report the usage of its tasks."""
    disks: tuple[DiskUsage, ...] = ()


class NodeUsageRequest(Value):
    """Request the CPU, memory, and disk usage of each node's host."""


class NodeUsageList(Value):
    """The usage of each connected node."""

    nodes: tuple[NodeUsage, ...] = ()


NODE_USAGE = declare_user_list("control.node_usage", NodeUsageRequest, NodeUsageList)
