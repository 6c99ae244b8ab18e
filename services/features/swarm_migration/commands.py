"""The commands of the migration."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart, HelpSection

PART = CommandsPart(
    groups=(
        CommandGroup(
            name="import",
            summary="migrate stacks and services from Docker Swarm",
            section=HelpSection.CLUSTER,
            module="swarmbus.features.swarm_migration.cli.import_docker",
        ),
    )
)
