"""``swarmctl secret``: manages secrets."""

from __future__ import annotations

from swarmbus.cli.subcommands.secrets_configs import SecretOrConfigCommands

COMMANDS = SecretOrConfigCommands("secret").build_commands()
