"""The command registry. A group's module is imported on first use, so that swarmctl starts quickly."""

from __future__ import annotations

import argparse
import importlib
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec.structs import replace

from swarmbus.cli.framework.parser import Arguments, CommandParser
from swarmbus.client.socket import SOCKET_VARIABLE
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.value import FrozenStruct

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


class Command(FrozenStruct):
    name: str
    summary: str
    arguments: Callable[[CommandParser], None] = lambda _: None
    run: Run
    aliases: tuple[str, ...] = ()
    is_internal: bool = False
    """Whether only the cluster's own tasks run the command, so that help and shell completion leave it out."""
    preferred: str = ""
    """The usual way to do the same task, if there is one. The group's help then leaves this command out."""
    tail: TrailingArgumentsMode = TrailingArgumentsMode.NONE
    usage: str = ""
    """The text after the flags in the usage line."""
    needs_node: bool = True
    """False for a command that doesn't connect to a node."""
    offline_runs: dict[str, Run] = {}
    """The implementations to use if the connection to the node fails, by the flag that selects each one."""
    replace_process: Callable[[argparse.Namespace], None] = lambda _: None
    """Can execute another program before the client and the event loop are imported. If it returns, ``run`` follows."""

    @property
    def description(self) -> str:
        """The text that starts the command's help and its entry in the reference."""
        advice = f" In most cases, use {self.preferred} instead." if self.preferred else ""
        return f"{self.summary[:1].upper()}{self.summary[1:]}.{advice}"


def declare_command(name: str, summary: str, *arguments: Arguments, **settings: Any) -> Callable[[Run], Command]:
    """Return a decorator that turns a command's implementation into a ``Command`` with these ``settings``."""

    def add_arguments(parser: CommandParser) -> None:
        for add in arguments:
            add(parser)

    return lambda run: Command(name=name, summary=summary, arguments=add_arguments, run=run, **settings)


class HelpSection(Enum):
    """The headings of the main help."""

    APPLICATION = "run an application on one server"
    CLUSTER = "run a cluster, as with Docker Swarm"
    OPERATE = "operate a server or a cluster"


class CommandGroup(FrozenStruct):
    """A top-level command, whose subcommands are listed in the ``COMMANDS`` constant of its module.

    If the first entry of ``COMMANDS`` has the same name as the group, it runs when no subcommand is given.
    """

    name: str
    summary: str
    section: HelpSection | None = None
    """The heading in the main help. Without one, only ``swarmctl help commands`` lists the command."""
    module: str = ""
    """The full name of the module, if it isn't the one in ``subcommands`` that is named after the command."""
    after: str = ""
    """For a feature's command in a section, the command that it follows in the main help."""

    def load_commands(self) -> tuple[Command, ...]:
        modules = [self.module or f"swarmbus.cli.subcommands.{self.name.replace('-', '_')}"]
        modules += (part.subcommands[self.name] for part in load_parts(CommandsPart) if self.name in part.subcommands)
        return tuple(*importlib.import_module(module).COMMANDS for module in modules)

    def find_command(self, arguments: list[str]) -> tuple[Command | None, list[str]]:
        """Return the command that the arguments select, if any, and its own arguments."""
        name = " ".join((self.name, *arguments[:1]))
        module = next((part.shortcuts[name] for part in load_parts(CommandsPart) if name in part.shortcuts), "")
        commands: tuple[Command, ...] = importlib.import_module(module).COMMANDS if module else self.load_commands()
        if len(commands) == 1 and commands[0].name == self.name:
            return commands[0], arguments
        for command in commands:
            if arguments and arguments[0] in (command.name, *command.aliases) and command.name != self.name:
                return command, arguments[1:]
        if commands[0].name == self.name and (not arguments or arguments[0].startswith("-")):
            return commands[0], arguments
        return None, arguments

    def list_subcommands(self) -> list[Command]:
        return [each for each in self.list_public_commands() if each.name != self.name]

    def list_public_commands(self) -> list[Command]:
        return [each for each in self.load_commands() if not each.is_internal]


class CommandExtension(FrozenStruct):
    """Flags that a feature adds to a command of the core, and the step that they enable."""

    arguments: Callable[[CommandParser], None]
    prepare: Callable[[Context, argparse.Namespace], Awaitable[Run | None]]
    """Runs after the command has validated its flags, and before it changes anything. An error stops the command.

    For ``init``, it can return a step to run in the new cluster, whose output and exit code replace the command's.
    For a command of ``with_extensions``, it can change the flags, or return a step that runs instead of the command.
    """


class CommandsPart(FeaturePart, frozen=True, kw_only=True):
    """The part of a feature that adds commands. Every command loads it, so it only names the modules to import."""

    MODULE: ClassVar[str] = "commands"

    groups: tuple[CommandGroup, ...] = ()
    subcommands: Mapping[str, str] = {}
    """The module whose ``COMMANDS`` follow those of another group, by the name of that group."""
    extensions: Mapping[str, str] = {}
    """The module whose ``EXTENSION`` extends a command, by the name of the command, such as ``node drain``."""
    shortcuts: Mapping[str, str] = {}
    """The module whose ``COMMANDS`` has a subcommand that tasks run, which then starts without the rest of its group."""


def load_command_extensions(command: str) -> list[CommandExtension]:
    modules = (part.extensions[command] for part in load_parts(CommandsPart) if command in part.extensions)
    return [importlib.import_module(module).EXTENSION for module in modules]


def with_extensions(command: Command) -> Command:
    """Return a top-level command with the flags and steps that features add to it."""

    def add_arguments(parser: CommandParser) -> None:
        command.arguments(parser)
        for extension in load_command_extensions(command.name):
            extension.arguments(parser)

    async def run(context: Context, flags: argparse.Namespace) -> int | None:
        for extension in load_command_extensions(command.name):
            if step := await extension.prepare(context, flags):
                return await step(context, flags)
        return await command.run(context, flags)

    return replace(command, arguments=add_arguments, run=run)


def build_command_parser(group: CommandGroup, command: Command) -> CommandParser:
    prog = f"swarmctl {group.name}" if command.name == group.name else f"swarmctl {group.name} {command.name}"
    usage = f"{prog} [flags] {command.usage}" if command.usage else None
    parser = CommandParser(prog, command.description, usage=usage)
    socket_help = f"control socket or context name (default: ${SOCKET_VARIABLE}, then the well-known socket)"
    parser.add_argument("-s", "--socket", metavar="PATH", help=socket_help)
    command.arguments(parser)
    if NO_RESOLVE not in parser.flags:
        parser.add_argument(NO_RESOLVE, action="store_true", help=argparse.SUPPRESS)
        parser.declare_unused(NO_RESOLVE)
    if "--no-trunc" not in parser.flags:  # Any command can print an error with a digest or an ID.
        parser.add_argument("--no-trunc", action="store_true", help=argparse.SUPPRESS)
    return parser


_CORE_GROUPS = (
    CommandGroup(
        name="init", summary="set up a server over SSH, or recover a lost one", section=HelpSection.APPLICATION
    ),
    CommandGroup(
        name="logs", summary="show the logs of applications, services, or tasks", section=HelpSection.APPLICATION
    ),
    CommandGroup(name="node", summary="add, drain, upgrade, and remove nodes", section=HelpSection.CLUSTER),
    CommandGroup(
        name="stack",
        summary="deploy Compose files, and roll them back",
        section=HelpSection.CLUSTER,
        module="swarmbus.cli.stack.stack",
    ),
    CommandGroup(name="service", summary="manage services", section=HelpSection.CLUSTER),
    CommandGroup(name="secret", summary="manage secrets", section=HelpSection.CLUSTER),
    CommandGroup(name="volume", summary="manage volumes", section=HelpSection.CLUSTER),
    CommandGroup(name="why", summary="explain why an object isn't in its desired state", section=HelpSection.OPERATE),
    CommandGroup(
        name="backup",
        summary="back up the cluster, so that `init --recover` can restore it",
        section=HelpSection.OPERATE,
    ),
    CommandGroup(name="user", summary="manage users for remote access", section=HelpSection.OPERATE),
    CommandGroup(name="context", summary="manage connections to remote clusters", section=HelpSection.OPERATE),
    CommandGroup(name="attach", summary="attach to a task's main process"),
    CommandGroup(name="cluster", summary="manage cluster settings and join tokens"),
    CommandGroup(name="completion", summary="print a shell completion script"),
    CommandGroup(name="config", summary="manage configs"),
    CommandGroup(name="cp", summary="copy files to or from a task"),
    CommandGroup(name="events", summary="stream cluster events"),
    CommandGroup(name="exec", summary="run a command inside a task"),
    CommandGroup(name="extension", summary="manage custom resource types"),
    CommandGroup(name="history", summary="show an object's change history"),
    CommandGroup(name="image", summary="distribute images without a registry"),
    CommandGroup(name="network", summary="manage networks"),
    CommandGroup(name="operation", summary="follow and cancel long operations"),
    CommandGroup(name="port-forward", summary="forward local ports to a task"),
    CommandGroup(name="quota", summary="manage resource quotas of stacks"),
    CommandGroup(name="rebalance", summary="rebalance tasks across nodes"),
    CommandGroup(name="registry", summary="manage logins for image registries"),
    CommandGroup(name="resource", summary="manage custom resources"),
    CommandGroup(name="static", summary="serve a directory as a static site"),
    CommandGroup(name="stats", summary="show resource usage and metrics history"),
    CommandGroup(name="support-bundle", summary="collect diagnostics into a file"),
    CommandGroup(name="task", summary="manage tasks"),
    CommandGroup(name="top", summary="show a live view of the cluster"),
    CommandGroup(name="uninstall", summary="remove swarmbus from a host"),
    CommandGroup(name="version", summary="show the swarmctl and node versions"),
)


def list_command_groups() -> tuple[CommandGroup, ...]:
    """Return the groups of the core and the features, in the order of the main help."""
    groups = list(_CORE_GROUPS)
    for group in (*part.groups for part in load_parts(CommandsPart)):
        earlier = (each.name == group.after if group.after else each.section == group.section for each in groups)
        groups.insert(max(index for index, is_earlier in enumerate(earlier) if is_earlier) + 1, group)
    others = sorted((each for each in groups if not each.section), key=lambda each: each.name)
    return (*(each for each in groups if each.section), *others)
