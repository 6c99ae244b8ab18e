"""Lists the subcommands that this feature adds to ``swarmctl backup``."""

from __future__ import annotations

from swarmbus.features.recovery.cli import enable, recover, store_commands

COMMANDS = (*enable.COMMANDS, recover.RECOVER, *store_commands.COMMANDS)
