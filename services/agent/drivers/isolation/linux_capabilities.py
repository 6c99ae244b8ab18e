"""Linux capabilities and protected kernel paths for tasks that don't run in an engine: the oci driver and sandboxes."""

from __future__ import annotations

from typing import Final

from swarmbus.agent.drivers.api import Rejected
from swarmbus.kit.model.specs import ContainerSpec

_DEFAULT_CAPABILITIES: Final = (
    "CHOWN", "DAC_OVERRIDE", "FSETID", "FOWNER", "MKNOD", "NET_RAW", "SETGID", "SETUID", "SETFCAP", "SETPCAP",
    "NET_BIND_SERVICE", "SYS_CHROOT", "KILL", "AUDIT_WRITE",
)  # fmt: skip  # several items per line
"""A container's default capabilities. They match the defaults of other container engines."""
MASKED: Final = (
    "/proc/acpi", "/proc/asound", "/proc/kcore", "/proc/keys", "/proc/latency_stats", "/proc/timer_list",
    "/proc/timer_stats", "/proc/sched_debug", "/proc/scsi", "/sys/firmware",
)  # fmt: skip  # several items per line
"""Paths that are hidden from the task."""
READ_ONLY: Final = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")
"""Paths that are read-only, because write access to them gives control of the node."""


def effective_capabilities(container: ContainerSpec) -> list[str]:
    """Return the sorted capabilities of a task that runs as root, with the CAP_ prefix. Raises Rejected."""
    added, dropped = (
        set(map(_add_cap_prefix, container.capability_add)),
        set(map(_add_cap_prefix, container.capability_drop)),
    )
    start = set() if "CAP_ALL" in dropped else set(map(_add_cap_prefix, _DEFAULT_CAPABILITIES))
    if "CAP_ALL" in added:
        raise Rejected("container.capability_add: ALL is not supported by this driver: list the capabilities")
    return sorted((start - dropped) | added)


def _add_cap_prefix(name: str) -> str:
    upper = name.upper()
    return upper if upper.startswith("CAP_") else f"CAP_{upper}"
