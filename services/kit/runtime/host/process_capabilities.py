"""Checks this process's Linux capabilities.

In a container or a restricted systemd unit, root can lack some or all of them.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_STATUS: Final = Path("/proc/self/status")
_NUMBERS: Final = {
    "CHOWN": 0,
    "KILL": 5,
    "SETGID": 6,
    "SETUID": 7,
    "NET_ADMIN": 12,
    "SYS_ADMIN": 21,
    "SYS_RESOURCE": 24,
}
"""Capability numbers from linux/capability.h."""
OTHER_USERS: Final = ("CHOWN", "KILL", "SETGID", "SETUID")
"""Required to give files to another user, run a process as that user, and stop it."""
NETWORKS: Final = ("NET_ADMIN", "SYS_ADMIN")
"""Required to create network namespaces and their devices."""
MOUNTS: Final = ("SYS_ADMIN",)
RAISE_LIMITS: Final = ("SYS_RESOURCE",)
"""Required to give a child process higher resource limits than this process has."""


def find_missing_capabilities(wanted: Iterable[str], status: Path = _STATUS) -> tuple[str, ...]:
    """Return the capabilities in ``wanted`` that this process doesn't have."""
    lines = status.read_text(errors="replace").splitlines()
    held = next((int(line.split()[1], 16) for line in lines if line.startswith("CapEff:")), 0)
    return tuple(name for name in wanted if not held >> _NUMBERS[name] & 1)


def can_switch_users() -> bool:
    """Return whether this process can run tasks as other users.

    If not, they run as its own user, as on a rootless node.
    """
    return os.geteuid() == 0 and not find_missing_capabilities(OTHER_USERS)
