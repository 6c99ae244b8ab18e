"""``swarmctl logs``: shows task logs. Unlike ``swarmctl service logs``, features extend it."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import Command, with_extensions
from swarmbus.cli.subcommands.service import COMMANDS as SERVICE_COMMANDS

_LOGS = next(command for command in SERVICE_COMMANDS if command.name == "logs")

COMMANDS = (
    with_extensions(
        Command(
            name="logs",
            summary="show the logs of applications, services, or tasks",
            arguments=_LOGS.arguments,
            run=_LOGS.run,
        )
    ),
)
