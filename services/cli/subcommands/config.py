"""``swarmctl config``: manages configs, which are files for tasks to read."""

from __future__ import annotations

from swarmbus.cli.subcommands.secrets_configs import SecretOrConfigCommands

COMMANDS = SecretOrConfigCommands("config").build_commands()
