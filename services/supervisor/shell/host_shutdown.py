"""Detects whether tasks will keep running after the node's processes stop.

Tasks don't keep running if the host is shutting down or the node runs in its own container.
"""

from __future__ import annotations

import os
from pathlib import Path

from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.host import system_commands
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed
from swarmbus.kit.runtime.log import Log

_SYSTEMD = Path("/run/systemd/system")
_INIT_COMM = Path("/proc/1/comm")
_CONTAINER_INITS = frozenset({"docker-init", "podman-init", "catatonit", "tini", "dumb-init"})
"""Init programs that exit, and so stop their container, when their single command exits."""


async def tasks_keep_running() -> bool:
    """Return whether tasks keep running after this process exits."""
    if os.getpid() == 1 or _read_init_process_name() in _CONTAINER_INITS:
        return False
    return not (_has_systemd() and await _is_host_shutting_down())


def _has_systemd() -> bool:
    return _SYSTEMD.exists()


def _read_init_process_name() -> str:
    return read_text_or_empty(_INIT_COMM).strip()


async def _is_host_shutting_down() -> bool:
    try:
        state = await system_commands.run("systemctl", "show", "--property=SystemState", "--value")
    except SystemCommandFailed as error:
        Log("surroundings").warning("failed to determine whether the host is shutting down", cause=str(error))
        return False
    return state.strip() == "stopping"
