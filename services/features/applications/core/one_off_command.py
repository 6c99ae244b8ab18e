"""Derives the arguments of a one-off command from one of an application's services. Does no I/O."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from swarmbus.features.applications.detection.procfile import parse_procfile_command
from swarmbus.kit.model import specs
from swarmbus.kit.model.previous_release.linked_paths import split_links
from swarmbus.kit.model.specs import get_argv


def build_one_off_command(source: specs.ServiceSpec, command: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments that run a user's command, after the source service's profile scripts.

    A single argument that contains spaces is a shell command line.
    """
    is_line = len(command) == 1 and len(command[0].split()) > 1
    _, own = split_links(get_argv(source.task.container))
    *shell, script = own or ("",)
    setup = script.rpartition("\n")[0] if tuple(shell) == parse_procfile_command("")[:-1] else ""
    if not setup and not is_line:
        return tuple(command)
    line = command[0] if is_line else f"exec {shlex.join(command)}"
    return parse_procfile_command(f"{setup}\n{line}".lstrip("\n"))
