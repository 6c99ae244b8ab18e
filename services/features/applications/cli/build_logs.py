"""Implements ``swarmctl logs --build``."""

from __future__ import annotations

import argparse
from typing import Final

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import UsageError
from swarmbus.features.applications.cli.app_argument import require_directory_app
from swarmbus.kit.errors import NotFound

_TASK_FLAGS: Final = ("node", "follow", "since", "grep", "requests", "json", "timestamps")


async def show_build_log(context: Context, flags: argparse.Namespace) -> int:
    if used := [name for name in _TASK_FLAGS if getattr(flags, name)] + ["tail"] * (flags.tail != "all"):
        raise UsageError(f"--{used[0]} doesn't apply to the log of a build", f"remove --{used[0]}")
    names = {*flags.refs, flags.app} - {None}
    if len(names) > 1:
        raise UsageError("--build takes one application or stack", "specify only one")
    stack = names.pop() if names else await require_directory_app(context, is_read_only=True)
    releases, number = context.client.releases, flags.release
    text = await releases.read_build_log(stack) if number is None else ""
    if not text and (found := [each for each in await releases.list(stack) if number in {None, each.number}]):
        text = await releases.read_build_log(stack, found[-1])
    if not text:
        raise NotFound(
            f"{stack} has no build log{'' if number is None else f' for release {number}'}",
            hint=f"`swarmctl history --app {stack}` lists the releases; local Docker builds store no log",
        )
    context.output.print_lines(text.removesuffix("\n"))
    return 0
