"""Adds ``swarmctl db``."""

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
    shortcuts={"db task": f"{__package__}.cli.task"},
)
