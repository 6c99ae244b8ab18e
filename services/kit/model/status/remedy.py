"""Remedies: advice for a user, with its commands as argument lists that a program can run.

Build one from its parts, as in ``suggest("run ", swarmctl("node activate", name), " first")``. An f-string keeps only a
remedy's text.

Invariants:

- Text is rendered from commands, and commands are never read from text. So a task's output can't add a command.
- A remedy's text shows every argument of its commands, so a user who may read the text may read the commands.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from enum import StrEnum
from typing import Final, Protocol, TypedDict

from swarmbus.kit.model.value import Value


class CommandKind(StrEnum):
    READY = "ready"
    """A swarmctl command that any client of the cluster can run as is."""
    TEMPLATE = "template"
    """A command with placeholders, such as FILE, that the user must replace."""
    HOST = "host"
    """A command for a shell on a particular host, or in a particular directory."""


class SuggestedCommand(Value):
    """One command of a remedy. The commands can be alternatives, and some discard data, as the remedy's text explains."""

    kind: str
    """``ready``, ``template``, or ``host``. It is a string so that later releases can add values."""
    argv: tuple[str, ...]
    """The executable and its arguments."""


class Placeholder(str):
    """An argument that the user must complete."""

    __slots__ = ()


class RemedyFields(TypedDict):
    remedy: str
    commands: tuple[SuggestedCommand, ...]


class HasRemedy(Protocol):
    """A message with a remedy."""

    @property
    def remedy(self) -> str: ...

    @property
    def commands(self) -> tuple[SuggestedCommand, ...]: ...


class Remedy(Value):
    """Advice, or a part of it, and the commands that it shows, in order."""

    text: str = ""
    commands: tuple[SuggestedCommand, ...] = ()

    def __str__(self) -> str:
        return self.text

    def __bool__(self) -> bool:
        return bool(self.text)

    @property
    def fields(self) -> RemedyFields:
        """The keyword arguments that put the remedy in a message."""
        return {"remedy": self.text, "commands": self.commands}


NO_REMEDY: Final = Remedy()


def get_remedy(message: HasRemedy | None) -> Remedy:
    return NO_REMEDY if message is None else Remedy(text=message.remedy, commands=message.commands)


def suggest(*parts: str | Remedy) -> Remedy:
    """Concatenate text, commands, and other remedies."""
    return join_remedies("", parts)


def join_remedies(separator: str, parts: Iterable[str | Remedy]) -> Remedy:
    parts = tuple(parts)
    commands = (*part.commands for part in parts if isinstance(part, Remedy))
    return Remedy(text=separator.join(map(str, parts)), commands=tuple(dict.fromkeys(commands)))


def swarmctl(start: str, *arguments: str, backticks: bool = True) -> Remedy:
    """Return a swarmctl command. ``start`` is a constant that is split at spaces. Each other value is one argument."""
    return _render_command(CommandKind.READY, ("swarmctl", *start.split(), *arguments), backticks)


def host_command(start: str, *arguments: str, backticks: bool = True) -> Remedy:
    """Return a command for a host's shell. The parameters are as for ``swarmctl``."""
    return _render_command(CommandKind.HOST, (*start.split(), *arguments), backticks)


def host_script(script: str, *, backticks: bool = True) -> Remedy:
    """Return a line with shell syntax for a host's shell. The caller quotes the values in it."""
    command = SuggestedCommand(kind=CommandKind.HOST, argv=("sh", "-c", script))
    return Remedy(text=f"`{script}`" if backticks else script, commands=(command,))


def _render_command(kind: CommandKind, argv: tuple[str, ...], backticks: bool) -> Remedy:
    if any(isinstance(each, Placeholder) for each in argv):
        kind = CommandKind.TEMPLATE
    command = SuggestedCommand(kind=kind, argv=tuple(map(str, argv)))
    line = shlex.join(command.argv)
    return Remedy(text=f"`{line}`" if backticks else line, commands=(command,))
