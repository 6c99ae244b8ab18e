"""The command of every backup job. It inspects the volume first if that belongs to a database."""

from __future__ import annotations

import argparse
from typing import Final

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.features.volume_backups.cli.job_commands import add_save_arguments, save_volume


@declare_command("save", "back up a volume", add_save_arguments, needs_node=False, is_internal=True)
async def _save(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.programs.archive.uploads import plan_upload  # noqa: PLC0415 - slow to import

    await save_volume(context, flags, plan_upload)


COMMANDS: Final = (_save,)
