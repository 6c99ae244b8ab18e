"""``swarmctl node add``: installs a node on a host over ssh, and waits until it has joined the cluster."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.groups import Command, Tail
from swarmbus.cli.framework.parser import Parser, UsageError, add_flag
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime import lazy_event_loop

_UNSUPPORTED_OPTIONS = (
    "join_token",
    "join_token_file",
    "force_new_cluster",
    "autolock",
    "default_addr_pool",
    "external_ca",
)
"""Node options that can't be used with ``node add``."""


def _arguments(parser: Parser) -> None:
    parser.add_argument("machine", metavar="[USER@]HOST", help="host that accepts ssh logins without a prompt")
    parser.add_argument(
        "--role", choices=[role.value for role in Role], default=Role.WORKER.value, help="role of the new node"
    )
    add_engine_flag(parser)


def add_engine_flag(parser: Parser) -> None:
    add_flag(parser, "--engine", help="also install a container engine from the host's package repositories")


async def _run(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.operations.provision.add import add_node  # noqa: PLC0415 - only `node add` needs the provisioning module

    settings = settings_of(flags.dashed or [])
    await lazy_event_loop.ensure_started()
    node = await add_node(context, flags.machine, Role(flags.role), settings, engine=flags.engine)
    context.output.note(f"{node.description.hostname} joined the cluster as a {node.role.value} and is ready")
    context.output.line(node.id)


def settings_of(arguments: list[str]) -> dict[str, str]:
    """Parse ``supervisor up`` options and return them as environment variables for the node."""
    from swarmbus.cli.supervisor import command_line  # noqa: PLC0415 - loaded only to parse node options
    from swarmbus.supervisor.config import SECRETS  # noqa: PLC0415 - loaded only to parse node options

    try:
        parsed = command_line().parse_args(["up", *arguments])
    except SystemExit:  # argparse has already printed the error.
        raise UsageError("invalid node options", "see `supervisor up --help`") from None
    given = {name.removeprefix("set_"): value for name, value in vars(parsed).items() if name.startswith("set_")}
    given = {name: ",".join(value) if isinstance(value, list) else value for name, value in given.items() if value}
    unsupported = [name for name in given if name in _UNSUPPORTED_OPTIONS or name in SECRETS]
    if unsupported or parsed.detach or parsed.settings_file:
        flag = (
            f"--{unsupported[0].replace('_', '-')}"
            if unsupported
            else "--detach"
            if parsed.detach
            else "--settings-file"
        )
        raise UsageError(f"{flag} cannot be used when adding a node", "remove it: the node is configured automatically")
    return {f"SWARMBUS_{name.upper()}": value for name, value in given.items()}


ADD = Command(
    name="add",
    summary="add a host to the cluster over ssh",
    arguments=_arguments,
    run=_run,
    tail=Tail.DASHED,
    usage="[USER@]HOST [-- OPTIONS OF supervisor up]",
)
