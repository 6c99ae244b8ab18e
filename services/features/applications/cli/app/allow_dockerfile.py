"""``swarmctl app allow-dockerfile``: lets a stack build Dockerfiles on the cluster."""

from __future__ import annotations

import argparse
from contextlib import suppress

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.features.applications.cluster_builds.dockerfile.permission import (
    KIND,
    KIND_SPEC,
    create_grant_spec,
    is_grant,
)
from swarmbus.kit.errors import AlreadyExists, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.syntax.image_names import is_stack_name


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument("stack", metavar="APP", help="application or stack, which need not be deployed yet")
    parser.add_argument("--revoke", action="store_true", help="deny further builds; a running build continues")


async def _allow_dockerfile(context: Context, flags: argparse.Namespace) -> None:
    client, stack = context.client, flags.stack
    if not is_stack_name(stack):
        raise InvalidArgument.at("APP", "is not a valid stack name", stack)
    if await context.get_role() is not UserRole.ADMIN:
        raise PermissionDenied("only admins can choose which stacks build Dockerfiles: ask an admin")
    with suppress(AlreadyExists):
        await client.extensions.create(KIND_SPEC)
    known = await client.resources.list(Filters(kinds=(KIND,)))
    grants = [each for each in known if is_grant(each, stack)]
    if flags.revoke:
        if not grants:
            names = ", ".join(sorted(each.spec.payload.decode(errors="replace") for each in known))
            raise NotFound(f"{stack} has no permission to revoke; stacks that have it: {names or 'none'}")
        for each in grants:
            await client.resources.remove(each.id)
    elif not grants:
        await client.resources.create(create_grant_spec(stack))
    context.output.print_line(f"{stack} can {'no longer ' if flags.revoke else ''}build Dockerfiles on the cluster")


COMMANDS = (
    Command(
        name="allow-dockerfile",
        summary="let a stack build Dockerfiles on the cluster",
        arguments=_add_arguments,
        run=_allow_dockerfile,
    ),
)
