"""``swarmctl app allow-dockerfile``: lets an application or a stack build Dockerfiles on the cluster."""

from __future__ import annotations

import argparse
from contextlib import suppress

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import argument
from swarmbus.features.applications.cluster_builds.dockerfile.permission import (
    KIND,
    KIND_SPEC,
    create_grant_spec,
    is_grant,
)
from swarmbus.kit.errors import AlreadyExists, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.syntax.image_names import is_stack_name


@declare_command(
    "allow-dockerfile",
    "let an application build Dockerfiles on the cluster",
    argument("stack", metavar="APP", nargs="?", help="name of the application (default: list the allowed ones)"),
    argument("--revoke", action="store_true", help="deny further builds; a running build continues"),
)
async def _allow_dockerfile(context: Context, flags: argparse.Namespace) -> None:
    client, stack = context.client, flags.stack
    if (stack is not None or flags.revoke) and not is_stack_name(stack or ""):
        raise InvalidArgument.at("APP", "must be the name of an application", stack or "")
    if not await context.is_admin():
        raise PermissionDenied("only admins can choose which applications build Dockerfiles: ask an admin")
    known = await client.resources.list(Filters(kinds=(KIND,)))
    if stack is None:
        for name in sorted(each.spec.payload.decode(errors="replace") for each in known):
            context.output.print_line(name)
        return
    grants = [each for each in known if is_grant(each, stack)]
    if flags.revoke:
        if not grants:
            raise NotFound(f"{stack} has no permission to revoke: see `swarmctl app allow-dockerfile`")
        for each in grants:
            await client.resources.remove(each.id)
    elif not grants:
        with suppress(AlreadyExists):
            await client.extensions.create(KIND_SPEC)
        await client.resources.create(create_grant_spec(stack))
    context.output.print_line(f"{stack} can {'no longer ' if flags.revoke else ''}build Dockerfiles on the cluster")


COMMANDS = (_allow_dockerfile,)
