"""Tests when a command's description of the state that it leaves the cluster in is printed."""

from __future__ import annotations

import argparse
import io
from pathlib import Path

import pytest

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.runner import run
from swarmbus.client.connection import SocketUnavailable
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, Unavailable

NOTE = "interrupted: the services were deployed, but not verified"


@pytest.mark.parametrize(
    ("outcome", "is_printed"),
    [
        (SocketUnavailable("no process is listening"), True),
        (Unavailable("the cluster has no leader"), True),
        (DeadlineExceeded("no response"), True),
        (FailedPrecondition("a task failed"), False),
        (CommandExitCode.TIMED_OUT, False),
    ],
)
def test_interruption_note_is_printed_when_command_is_disconnected_or_times_out(
    tmp_path: Path, outcome: Exception | CommandExitCode, is_printed: bool
) -> None:
    async def deploy(context: Context, _: argparse.Namespace) -> CommandExitCode:
        context.output.on_interrupt = NOTE
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    text = io.StringIO()
    command = Command(name="deploy", summary="", arguments=lambda _: None, run=deploy, needs_node=False)
    assert run("deploy", command, argparse.Namespace(socket=f"{tmp_path}/sock"), CommandOutput(out=text, err=text))
    assert text.getvalue().endswith(f"{NOTE}\n") is is_printed
