"""The commands that deploy and manage stacks."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart, HelpSection

PART = CommandsPart(
    groups=(
        CommandGroup(
            name="stack",
            summary="deploy Compose files, and roll them back",
            section=HelpSection.CLUSTER,
            after="node",
            module="swarmbus.cli.stack.stack",
        ),
    )
)
