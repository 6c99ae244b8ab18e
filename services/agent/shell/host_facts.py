"""Reads the facts about the host that a node's description includes."""

from __future__ import annotations

import os
import platform
import socket
from pathlib import Path

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.core.node_description import HostFacts
from swarmbus.kit.runtime.host.address_monitor import read_routes

NANO = 1_000_000_000
_CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def read_host_facts(settings: AgentSettings) -> HostFacts:
    """Return the host's name, platform, CPUs, and memory, with overrides from the settings."""
    library, version = platform.libc_ver()
    return HostFacts(
        hostname=settings.hostname or socket.gethostname(),
        architecture=platform.machine(),
        os=platform.system(),
        nano_cpus=settings.nano_cpus or len(os.sched_getaffinity(0)) * NANO,
        memory_bytes=settings.memory_bytes or _read_memory_capacity(),
        glibc=version if library == "glibc" else "",
        routes=read_routes(),
    )


def _read_memory_capacity() -> int:
    """Return the host's memory, or the enclosing cgroup's limit if that is lower."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for name in _CGROUP_LIMITS:
        path = Path(name)
        text = path.read_text(encoding="ascii").strip() if path.exists() else ""
        if text.isdecimal():
            memory = min(memory, int(text))
    return memory
