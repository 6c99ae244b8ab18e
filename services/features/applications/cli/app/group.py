"""``swarmctl app``: manages deployed applications."""

from __future__ import annotations

from swarmbus.features.applications.cli.app import info, processes, promote

COMMANDS = (
    *info.COMMANDS,
    *processes.COMMANDS,
    *promote.COMMANDS,
)
