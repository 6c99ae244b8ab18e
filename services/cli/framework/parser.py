"""Extends argparse with one-line errors, spelling suggestions, and pass-through of a task's own command."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn

from swarmbus.cli.framework.docker_hints import explain_unsupported_flag, find_equivalent_flag
from swarmbus.spec.flags.checking_parser import CheckingParser
from swarmbus.spec.suggestions import did_you_mean as did_you_mean
from swarmbus.spec.suggestions import find_closest_name

SETTING = "BOOL"
"""The metavar of Boolean flags, which are true when given alone and also accept ``true`` or ``false``."""


class UsageError(Exception):
    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class CommandParser(CheckingParser):
    """Parses one command's arguments. Raises UsageError."""

    def __init__(self, prog: str, description: str, *, usage: str | None = None) -> None:
        super().__init__(
            prog=prog,
            description=description,
            usage=usage,
            allow_abbrev=False,
            add_help=False,
            formatter_class=create_help_formatter,
        )
        self.add_argument("-h", "--help", action="help", help="show this help and exit")

    @property
    def flags(self) -> Iterable[str]:
        return self._option_string_actions

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        from swarmbus.cli.framework.help_pages import format_help_page  # noqa: PLC0415 - loaded only to show help

        return format_help_page(self)

    def error(self, message: str) -> NoReturn:
        raise UsageError(_simplify_error(message), f"see `{self.prog} --help`")

    def read(self, arguments: Sequence[str]) -> argparse.Namespace:
        values = argparse.Namespace()
        _, unknown = self.parse_known_args(self._join_dashed_flag_values(arguments), values)
        # A list of positional arguments continues after a flag, where argparse ends it.
        for action in self._get_positional_actions()[-1:]:
            while unknown and action.nargs in {"*", "+"} and action.type is None and not unknown[0].startswith("-"):
                setattr(values, action.dest, [*(getattr(values, action.dest) or ()), unknown.pop(0)])
        if unknown:
            self._reject_unknown(unknown[0])
        return values

    def split(self, arguments: Sequence[str]) -> tuple[list[str], list[str], list[str] | None]:
        """Split into flags, the arguments from the first positional one, and the arguments after ``--`` (or None).

        Used by commands that end with another command, whose flags must not be parsed here. Positional arguments that
        the parser declares precede that command, and are returned among the flags. An optional one counts only if
        ``--`` or a flag of this parser follows it, and no flag with its metavar precedes it.
        """
        arguments = list(arguments)
        index, declared = 0, self._get_positional_actions()
        while index < len(arguments):
            arguments[index : index + 1] = self._split_short_flags(arguments[index])
            argument = arguments[index]
            if argument == "--":
                return list(arguments[:index]), [], list(arguments[index + 1 :])
            is_declared = declared and (declared[0].nargs != "?" or any(map(self._is_flag, arguments[index + 1 :][:1])))
            if is_declared and not argument.startswith("-"):
                declared.pop(0)
            elif not argument.startswith("-") or argument == "-":
                rest = list(arguments[index:])
                if "--" in rest:
                    cut = rest.index("--")
                    return list(arguments[:index]), rest[:cut], rest[cut + 1 :]
                return list(arguments[:index]), rest, None
            action = self._option_string_actions.get(argument)
            if (flag := self._option_string_actions.get(argument.partition("=")[0])) is not None:
                declared = [each for each in declared if each.nargs != "?" or each.metavar != flag.metavar]
            index += 2 if action is not None and action.nargs is None else 1
        return list(arguments), [], None

    def _is_flag(self, argument: str) -> bool:
        name = argument.partition("=")[0] if argument.startswith("--") else self._split_short_flags(argument)[0]
        action = self._option_string_actions.get(name[:2])  # A short flag's value can follow it directly.
        return name == "--" or name in self._option_string_actions or (action is not None and action.nargs is None)

    def _split_short_flags(self, argument: str) -> list[str]:
        """Split combined short flags (``-dp``) into separate flags. The last one may take a value."""
        flags: list[str] = []
        for index, letter in enumerate(
            argument[1:] if argument[:1] == "-" and argument not in self._option_string_actions else ""
        ):
            action = self._option_string_actions.get(f"-{letter}")
            if action is None:
                return [argument]
            if action.nargs is None:
                return [*flags, f"-{argument[index + 1 :]}"]
            flags.append(f"-{letter}")
        return flags or [argument]

    def _join_dashed_flag_values(self, arguments: Sequence[str]) -> list[str]:
        """Join flags to values that start with a dash, which argparse would otherwise parse as flags.

        As in Docker, an optional value must follow an equals sign. The next argument isn't treated as the value, unless
        the flag is a ``SETTING`` and the argument is ``true`` or ``false``.
        """
        joined: list[str] = []
        waiting = setting = ""
        for argument in arguments:
            if setting and argument in {"true", "false"}:
                joined[-1], setting = f"{setting}={argument}", ""
                continue
            if waiting and argument.startswith("-") and argument not in self._option_string_actions:
                joined[-1] += f"={argument}" if waiting.startswith("--") else argument
                waiting = ""
                continue
            for each in self._split_short_flags(argument):
                action = None if waiting else self._option_string_actions.get(each)
                waiting = each if action is not None and action.nargs is None else ""
                setting = each if action is not None and action.metavar == SETTING else ""
                joined.append(f"{each}={action.const}" if action is not None and action.nargs == "?" else each)
        return joined

    def _reject_unknown(self, argument: str) -> NoReturn:
        if not argument.startswith("-"):
            name, equals, _ = argument.partition("=")  # A variable's value may be a secret.
            redacted = f"{name}=…" if equals else name
            raise UsageError(f"unexpected argument {redacted!r}", f"see `{self.prog} --help`")
        flag = argument.partition("=")[0]
        reason = explain_unsupported_flag(self.prog.partition(" ")[2], flag)
        if reason:
            raise UsageError(f"swarmctl does not support the Docker flag {flag}", reason)
        name = find_equivalent_flag(self.prog.partition(" ")[2], flag)
        if name:
            raise UsageError(f"unknown flag {flag}", f"use {name}")
        # Compare the names without their dashes, which would make any two short flags look similar.
        known = [name[2:] for name in self.flags if name.startswith("--")]
        typed = flag.lstrip("-")
        similar = [name for name in known if name.startswith(f"{typed}-")] or [find_closest_name(typed, known)]
        hint = f"did you mean --{' or --'.join(similar)}?" if similar[0] else f"see `{self.prog} --help`"
        raise UsageError(f"unknown flag {flag}", hint)


def create_help_formatter(prog: str) -> argparse.HelpFormatter:
    """Return the help formatter that all commands use."""
    return argparse.HelpFormatter(prog, max_help_position=34, width=110)


def _simplify_error(message: str) -> str:
    """Simplify an argparse error message."""
    if message.startswith("the following arguments are required: "):
        return "missing: " + message.removeprefix("the following arguments are required: ")
    if message.startswith("argument "):
        flag, _, rest = message.removeprefix("argument ").partition(": ")
        return f"{flag} {rest}"
    return message


def add_boolean_flag(parser: argparse.ArgumentParser, *names: str, **settings: Any) -> None:
    """Add a flag that is off unless given."""
    parser.add_argument(*names, action="store_true", **settings)


def add_repeatable_flag(parser: argparse.ArgumentParser, *names: str, **settings: Any) -> None:
    parser.add_argument(*names, action="append", default=[], **settings)


Arguments = Callable[[CommandParser], object]
"""Adds arguments or flags to a command's parser. A parser is built only for the command that runs."""


def argument(*names: str, **settings: Any) -> Arguments:
    return lambda parser: parser.add_argument(*names, **settings)


def boolean_flag(*names: str, **settings: Any) -> Arguments:
    return lambda parser: add_boolean_flag(parser, *names, **settings)


def repeatable_flag(*names: str, **settings: Any) -> Arguments:
    return lambda parser: add_repeatable_flag(parser, *names, **settings)


def conflicting_flags(flag: str, other: str) -> Arguments:
    return lambda parser: parser.declare_conflict(flag, other)


def ignored_flags(*flags: str, with_flag: str) -> Arguments:
    return lambda parser: parser.declare_ignored(*flags, with_flag=with_flag)


def add_json_flag(parser: argparse.ArgumentParser) -> None:
    add_boolean_flag(parser, "--json", help="print JSON")


def add_format_flags(parser: CommandParser, *short: str) -> None:
    """Add ``--json`` and ``--format``.

    Only inspect commands pass the short flag ``-f`` for ``--format``, because list commands use ``-f`` for
    ``--filter``.
    """
    add_json_flag(parser)
    parser.add_argument(
        *short,
        "--format",
        metavar="TEMPLATE",
        help="format the output with a template such as '{{.ID}} {{.Name}}', or as json",
    )
    parser.declare_conflict("--json", "--format")


def add_inspect_flags(parser: CommandParser) -> None:
    """Add the flags of inspect commands. Docker's ``--pretty`` is accepted, but is already the default."""
    add_format_flags(parser, "-f")
    add_boolean_flag(parser, "--pretty", help="print human-readable output (default)")
    for other in ("--json", "--format"):
        parser.declare_ignored("--pretty", with_flag=other)


def add_list_output_flags(parser: CommandParser) -> None:
    add_format_flags(parser)
    add_boolean_flag(parser, "-q", "--quiet", help="print only IDs")
    add_no_trunc_flag(parser)
    for other in ("--json", "--format"):
        parser.declare_conflict(other, "--quiet")


def add_no_trunc_flag(parser: argparse.ArgumentParser) -> None:
    """List ``--no-trunc`` in a command's help. Every other command accepts it too."""
    add_boolean_flag(parser, "--no-trunc", help="don't shorten IDs, digests, commands, and errors")


def add_no_resolve_flag(parser: argparse.ArgumentParser) -> None:
    add_boolean_flag(parser, "-n", "--no-resolve", help="show IDs instead of names")


def add_convergence_wait_flags(parser: CommandParser) -> None:
    add_boolean_flag(
        parser, "-d", "--detach", help="exit immediately instead of waiting for the tasks to reach their desired state"
    )
    add_boolean_flag(parser, "-q", "--quiet", help="wait without showing progress")
    parser.add_argument("--timeout", metavar="DURATION", help="stop waiting after this time (default: no timeout)")
    parser.add_argument(
        "--stable",
        metavar="DURATION",
        default="1s",
        help="how long tasks must keep running before the command reports success (default 1s)",
    )
    parser.declare_ignored("--timeout", "--stable", with_flag="--detach")
    add_json_flag(parser)
