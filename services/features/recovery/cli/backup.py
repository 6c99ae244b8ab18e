"""Lists the subcommands that this feature adds to ``swarmctl backup``."""

from __future__ import annotations

COMMANDS = ()
