"""Adds the subcommands of ``swarmctl backup`` for continuous backups and recovery."""

from __future__ import annotations

from typing import Final

from swarmbus.cli.framework.command_registry import CommandsPart

PART: Final = CommandsPart(
    subcommands={"backup": "swarmbus.features.recovery.cli.backup"},
    extensions={"init": "swarmbus.features.recovery.cli.recover"},
)
