"""``swarmctl logs``: shows task logs. An alias of ``swarmctl service logs``."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.subcommands.service import COMMANDS as SERVICE_COMMANDS

_LOGS = next(command for command in SERVICE_COMMANDS if command.name == "logs")

COMMANDS = (Command(name="logs", summary=_LOGS.summary, arguments=_LOGS.arguments, run=_LOGS.run),)
