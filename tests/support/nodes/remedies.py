"""Reads the commands that ``swarmctl why`` suggests, so that tests can run them."""

from __future__ import annotations

import json
import os
import pty
import shlex
import subprocess
from typing import Any

from swarmbus.kit.model.status.remedy import CommandKind
from tests.support.nodes.swarm import SWARMCTL, SwarmNode, clean_environment
from tests.support.paths import ROOT


def list_suggested_commands(*outputs: str) -> list[list[str]]:
    """Return the arguments of each distinct command that can run as is, given outputs of ``why --json``."""
    objects: list[dict[str, Any]] = []
    for output in outputs:
        json.loads(output, object_hook=objects.append)
    commands = (tuple(each["argv"][1:]) for each in objects if each.get("kind") == CommandKind.READY)
    return [list(each) for each in dict.fromkeys(commands)]


def run_on_terminal(node: SwarmNode, command: str, reply: str) -> str:
    """Run a printed command unchanged, and respond to its prompt."""
    program, *arguments = shlex.split(command)
    assert program == "swarmctl"
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard, "w") as user, os.fdopen(terminal) as stdin:
        print(reply, file=user, flush=True)
        environment = {**clean_environment(), "SWARM_SOCKET": str(node.control_socket)}
        done = subprocess.run(
            [*SWARMCTL, *arguments], stdin=stdin, env=environment, cwd=ROOT, capture_output=True, text=True, check=False
        )
    assert done.returncode == 0, done.stderr
    return done.stderr + done.stdout
