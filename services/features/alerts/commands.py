"""Adds ``swarmctl alert``."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart, HelpSection

PART = CommandsPart(
    groups=(
        CommandGroup(
            name="alert",
            summary="manage alerts about issues",
            section=HelpSection.OPERATE,
            after="backup",
            module="swarmbus.features.alerts.cli.alert",
        ),
    )
)
