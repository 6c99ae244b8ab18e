"""The command registry. A group's module is imported on first use, so that swarmctl starts quickly."""

from __future__ import annotations

import argparse
import importlib
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import TYPE_CHECKING, cast

from msgspec import Struct

from swarmbus.cli.framework.parser import CommandParser
from swarmbus.client.socket import SOCKET_VARIABLE

if TYPE_CHECKING:
    from swarmbus.cli.framework.command_context import Context

NO_RESOLVE = "--no-resolve"
"""Every command accepts this flag, although it only causes a warning on those that don't support it."""
Run = Callable[["Context", argparse.Namespace], Awaitable[int | None]]
"""A command's implementation. It returns the exit code (usually an ``Outcome``), or None on success."""


class TrailingArgumentsMode(Enum):
    """The trailing arguments that a command accepts without parsing them as flags."""

    NONE = "none"
    DASHED = "dashed"
    """The command accepts everything after ``--``.

    It is stored in the ``dashed`` option, which is None without ``--``.
    """
    ARGUMENTS = "words"
    """The command accepts everything from the first positional argument on, which is stored in the ``words`` option.

    Arguments after ``--`` are stored in the ``dashed`` option.
    """


class Command(Struct, frozen=True, kw_only=True):
    name: str
    summary: str
    arguments: Callable[[CommandParser], None]
    run: Run
    aliases: tuple[str, ...] = ()
    hidden_aliases: tuple[str, ...] = ()
    """Names that are accepted but left out of help and shell completion."""
    tail: TrailingArgumentsMode = TrailingArgumentsMode.NONE
    usage: str = ""
    """The text after the flags in the usage line."""
    needs_node: bool = True
    """False for a command that doesn't connect to a node."""
    offline_runs: dict[str, Run] = {}
    """The implementations to use if the connection to the node fails, by the flag that selects each one."""

    @property
    def accepted_names(self) -> tuple[str, ...]:
        return (self.name, *self.aliases, *self.hidden_aliases)


class CommandGroup(Struct, frozen=True, kw_only=True):
    """A top-level command, whose subcommands are listed in the ``COMMANDS`` constant of ``module``.

    If ``COMMANDS`` has a single entry with the same name as the group, the top-level command has no subcommands.
    """

    name: str
    summary: str
    module: str

    def load_commands(self) -> tuple[Command, ...]:
        return cast("tuple[Command, ...]", importlib.import_module(self.module).COMMANDS)


def build_command_parser(group: CommandGroup, command: Command) -> CommandParser:
    """Return the argument parser for a command."""
    prog = f"swarmctl {group.name}" if command.name == group.name else f"swarmctl {group.name} {command.name}"
    usage = f"{prog} [flags] {command.usage}" if command.usage else None
    parser = CommandParser(prog, command.summary[:1].upper() + command.summary[1:] + ".", usage=usage)
    socket_help = f"control socket or context name (default: ${SOCKET_VARIABLE}, then the well-known socket)"
    parser.add_argument("-s", "--socket", metavar="PATH", help=socket_help)
    command.arguments(parser)
    if NO_RESOLVE not in parser.flags:
        parser.add_argument(NO_RESOLVE, action="store_true", help=argparse.SUPPRESS)
        parser.declare_unused(NO_RESOLVE)
    return parser


GROUPS = (
    CommandGroup(name="init", summary="create a cluster on a remote host", module="swarmbus.cli.subcommands.init"),
    CommandGroup(
        name="cluster", summary="manage cluster settings and join tokens", module="swarmbus.cli.subcommands.cluster"
    ),
    CommandGroup(name="node", summary="manage nodes", module="swarmbus.cli.subcommands.node"),
    CommandGroup(name="service", summary="manage services", module="swarmbus.cli.subcommands.service"),
    CommandGroup(name="task", summary="manage tasks", module="swarmbus.cli.subcommands.task"),
    CommandGroup(name="secret", summary="manage secrets", module="swarmbus.cli.subcommands.secret"),
    CommandGroup(name="config", summary="manage configs", module="swarmbus.cli.subcommands.config"),
    CommandGroup(name="network", summary="manage networks", module="swarmbus.cli.subcommands.network"),
    CommandGroup(name="volume", summary="manage volumes", module="swarmbus.cli.subcommands.volume"),
    CommandGroup(name="extension", summary="manage custom resource types", module="swarmbus.cli.subcommands.extension"),
    CommandGroup(name="resource", summary="manage custom resources", module="swarmbus.cli.subcommands.resource"),
    CommandGroup(
        name="stack", summary="manage stacks defined in Compose files", module="swarmbus.cli.subcommands.stack"
    ),
    CommandGroup(
        name="deploy", summary="deploy the application in this directory", module="swarmbus.cli.subcommands.deploy"
    ),
    CommandGroup(
        name="env", summary="manage an application's environment variables", module="swarmbus.cli.subcommands.env"
    ),
    CommandGroup(name="run", summary="run a one-off command for an application", module="swarmbus.cli.subcommands.run"),
    CommandGroup(name="static", summary="serve a directory as a static site", module="swarmbus.cli.subcommands.static"),
    CommandGroup(name="image", summary="distribute images without a registry", module="swarmbus.cli.subcommands.image"),
    CommandGroup(
        name="import", summary="import from a Docker Swarm cluster", module="swarmbus.cli.subcommands.import_docker"
    ),
    CommandGroup(name="rebalance", summary="rebalance tasks across nodes", module="swarmbus.cli.subcommands.rebalance"),
    CommandGroup(name="exec", summary="run a command inside a task", module="swarmbus.cli.subcommands.exec"),
    CommandGroup(name="attach", summary="attach to a task's main process", module="swarmbus.cli.subcommands.attach"),
    CommandGroup(name="cp", summary="copy files to or from a task", module="swarmbus.cli.subcommands.cp"),
    CommandGroup(name="logs", summary="show task logs", module="swarmbus.cli.subcommands.logs"),
    CommandGroup(
        name="stats", summary="show resource usage and metrics history", module="swarmbus.cli.subcommands.stats"
    ),
    CommandGroup(
        name="port-forward", summary="forward local ports to a task", module="swarmbus.cli.subcommands.port_forward"
    ),
    CommandGroup(name="events", summary="stream cluster events", module="swarmbus.cli.subcommands.events"),
    CommandGroup(name="history", summary="show an object's change history", module="swarmbus.cli.subcommands.history"),
    CommandGroup(
        name="why", summary="explain why an object isn't in its desired state", module="swarmbus.cli.subcommands.why"
    ),
    CommandGroup(name="alert", summary="manage alerts", module="swarmbus.cli.subcommands.alert"),
    CommandGroup(name="top", summary="show a live view of the cluster", module="swarmbus.cli.subcommands.top"),
    CommandGroup(
        name="backup", summary="back up or restore the cluster state", module="swarmbus.cli.subcommands.backup"
    ),
    CommandGroup(
        name="support-bundle",
        summary="collect diagnostics into a file",
        module="swarmbus.cli.subcommands.support_bundle",
    ),
    CommandGroup(
        name="context", summary="manage connections to remote clusters", module="swarmbus.cli.subcommands.context"
    ),
    CommandGroup(name="user", summary="manage users for remote access", module="swarmbus.cli.subcommands.user"),
    CommandGroup(name="quota", summary="manage resource quotas of stacks", module="swarmbus.cli.subcommands.quota"),
    CommandGroup(
        name="completion",
        summary="print a shell completion script",
        module="swarmbus.cli.subcommands.completion",
    ),
    CommandGroup(
        name="version", summary="show the swarmctl and node versions", module="swarmbus.cli.subcommands.version"
    ),
)
