"""``swarmctl app``: manages deployed applications."""

from __future__ import annotations

from swarmbus.features.applications.cli.app import info

COMMANDS = (*info.COMMANDS,)
