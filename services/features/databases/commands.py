"""Adds ``swarmctl db``."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart

PART = CommandsPart(
    groups=(
        CommandGroup(
            name="db",
            summary="manage PostgreSQL and Valkey databases",
            section="applications",
            after="secret",
            module=f"{__package__}.cli.db",
        ),
    ),
    shortcuts={"db task": f"{__package__}.cli.task"},
)
