"""The types of node reports."""

from __future__ import annotations

from enum import StrEnum

from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.value import Value


class NodeCapability(StrEnum):
    """A function that depends on a node's host or release. The values are stored."""

    OVERLAY = "Overlay/swarmbus"
    """The node supports overlay networks. The cluster can't use a Docker engine's own overlay plugin."""
    CONFINEMENT = "Isolation/confined"
    """The node can confine native processes."""
    RUNTIMES = "Image/runtimes"
    """The node can install runtime images."""
    TASK_FIREWALL = "Firewall/task-ports"
    """The node blocks direct connections to the ports of its tasks."""
    RESTORE_TESTS = "RestoreTest/original"
    """The agent reads ``ORIGINAL_TASK``."""
    TASK_OPTIONS = "Gateway/task-options"
    """The gateway supports ``Route.task_options``."""
    PRIVILEGED = "Isolation/privileged"
    """The agent reads ``ContainerSpec.privileged``."""
    SECRET_VARIABLES = "Isolation/secret-variables"
    """The agent reads ``SECRET_VARIABLES_LABEL``."""
    LEASES = "Task/leases"
    """The node supports leases and their routes."""
    TASK_SOCKET = "Gateway/task-socket"
    """The gateway supports ``IngressConfig.task_socket``."""


class HostVolumeReport(Value, frozen=True, kw_only=True):
    volumes: tuple[VolumeKey, ...] = ()
    """In order of priority, because a long list is truncated when it is stored. The order isn't stored."""
    is_complete: bool = False
    """Whether the node has no other host volumes."""
