"""Adds ``swarmctl dashboard``."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart, HelpSection

PART = CommandsPart(
    groups=(
        CommandGroup(
            name="dashboard",
            summary="open the dashboard in a browser",
            section=HelpSection.OPERATE,
            after="why",
            module=f"{__package__}.cli.dashboard",
        ),
    )
)
