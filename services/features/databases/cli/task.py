"""Defines ``swarmctl db task``, the internal command that a database's tasks run."""

from __future__ import annotations

import argparse
import os
import sys
from typing import Final

from swarmbus.cli.framework.command_registry import TrailingArgumentsMode, declare_command
from swarmbus.features.databases.task_contract import ARCHIVE_VARIABLE, DATA_VARIABLE
from swarmbus.kit.errors import FailedPrecondition


def _run_program(flags: argparse.Namespace) -> None:
    if DATA_VARIABLE not in os.environ and ARCHIVE_VARIABLE not in os.environ:
        return
    # The programs run for months, so replace this process with one that doesn't load the client and the commands.
    # With -P, the working directory isn't searched for modules.
    module = "swarmbus.features.databases.programs"
    os.execv(sys.executable, (sys.executable, "-P", "-m", module, *flags.words, *(flags.dashed or ())))  # noqa: S606 - no shell is needed


@declare_command(
    "task",
    "run a program of a database's task",
    replace_process=_run_program,
    tail=TrailingArgumentsMode.ARGUMENTS,
    usage="PROGRAM [ARG...]",
    needs_node=False,
    is_internal=True,
)
async def _reject(*_: object) -> None:
    raise FailedPrecondition("this command runs only inside a database's task")


COMMANDS: Final = (_reject,)
