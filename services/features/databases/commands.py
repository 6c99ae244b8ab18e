"""Adds ``swarmctl db``, and the command of backup jobs."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart, HelpSection

PART = CommandsPart(
    groups=(
        CommandGroup(
            name="db",
            summary="manage PostgreSQL and Valkey databases",
            section=HelpSection.OPERATE,
            after="backup",
            module=f"{__package__}.cli.db",
        ),
    ),
    subcommands={"volume": f"{__package__}.cli.backup_job"},
    shortcuts={"db task": f"{__package__}.cli.task"},
)
