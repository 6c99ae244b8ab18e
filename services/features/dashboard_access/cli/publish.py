"""``swarmctl dashboard publish`` and ``unpublish``: serve the dashboard at a host name."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import Command

COMMANDS: tuple[Command, ...] = ()
