"""The commands that deploy and manage stacks."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart

PART = CommandsPart(
    groups=(
        CommandGroup(
            name="stack",
            summary="manage stacks defined in Compose files",
            section="applications",
            after="why",
            module=f"{__package__}.cli.stack",
        ),
    )
)
