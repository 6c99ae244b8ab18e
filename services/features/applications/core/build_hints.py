"""Completes the commands in a build's hints, so that each remedy is one line to paste."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import SwarmError

_ENV_COMMAND: Final = re.compile(r"`(swarmctl env (?:un)?set) APP ([^`\n]*)`")
_DEPLOY_COMMAND: Final = re.compile(r"(?<= && )swarmctl deploy\b[^`\n]*(?=`)")


def complete_commands(message: str, app: str, deploy_command: str) -> str:
    """Insert the application's name in each ``swarmctl env`` command, and append ``deploy_command`` if it is known."""
    end = f" && {deploy_command}`" if deploy_command else "`, and deploy again"
    return _ENV_COMMAND.sub(lambda found: f"`{found[1]} {shlex.quote(app)} {found[2]}{end}", message)


def with_deploy_command(message: str, command: str) -> str:
    """Replace the deployment at the end of each completed command."""
    return _DEPLOY_COMMAND.sub(lambda _: command, message)


def rewrite_hints(error: SwarmError, rewrite: Callable[[str], str]) -> None:
    """Change an error's notes, and the hints of its problems, which its message can repeat."""
    error.__notes__ = [rewrite(each) for each in getattr(error, "__notes__", ())]
    if problems := error.details.problems:
        error.details = replace(error.details, problems=tuple(replace(x, hint=rewrite(x.hint)) for x in problems))
        error.message = rewrite(error.message)
