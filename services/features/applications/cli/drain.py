"""Checks for databases outside volumes before ``node drain`` and ``node update --availability drain``."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import CommandExtension


async def _check_databases(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.applications.workflows.drain_check import check_drain  # noqa: PLC0415 - slow to import

    if "nodes" in flags:
        await check_drain(context, flags.nodes, is_confirmed=flags.force)
    else:  # As in Docker, `node update` has no --force.
        await check_drain(context, [flags.node], is_confirmed=True)


EXTENSION = CommandExtension(arguments=lambda _: None, prepare=_check_databases)
