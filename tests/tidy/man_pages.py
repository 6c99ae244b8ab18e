"""Generates the man pages docs/reference/*.1 from the parsers of swarmctl and supervisor."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator

from swarmbus.cli import supervisor
from swarmbus.cli.framework.command_registry import list_command_groups
from swarmbus.cli.framework.exit_codes import MEANINGS
from swarmbus.cli.framework.help_pages import EXAMPLES
from swarmbus.kit.lifecycle.exit_codes import ExitCode

_EXITS = {
    0: "stopped on request",
    1: "unexpected error; restart the node",
    64: "invalid settings",
    65: "the node was removed, or its certificate was rejected",
    66: "the store on disk is corrupt",
    67: "a port or the state directory is in use or inaccessible",
    68: "the join address is unreachable",
    69: "cannot write to the disk",
    70: "the store contains data that requires a newer version",
}


def swarmctl_page() -> str:
    """Return swarmctl(1): a summary of every command. Flags are documented in each command's help."""
    commands = [
        (f"{group.name} {command.name}" if command.name != group.name else command.name, command.summary)
        for group in list_command_groups()
        for command in group.list_public_commands()
    ]
    return _page(
        "swarmctl",
        "manage a swarmbus cluster",
        ("[-s PATH] OBJECT COMMAND [flags] ...",),
        (
            "DESCRIPTION",
            [
                "Manages a cluster through the control socket of one of its managers. You can refer to an object by its ID, its name, or"
                " a unique ID prefix. 'swarmctl OBJECT COMMAND --help' shows a command's flags and examples."
            ],
        ),
        ("COMMANDS", _terms(commands)),
        ("EXAMPLES", _examples("swarmctl")),
        (
            "ENVIRONMENT",
            _terms(
                [
                    ("SWARM_SOCKET", "the control socket to use if -s isn't set"),
                    ("NO_COLOR", "disable colored output"),
                    (
                        "SWARMBUS_CONDA_MIRROR",
                        "the URL of a mirror of conda-forge, from which to download runtimes",
                    ),
                    (
                        "SWARMBUS_PACKAGE_CACHE",
                        "the directory for downloaded runtimes (default: ~/.cache/swarmbus/packages)",
                    ),
                ]
            ),
        ),
        ("EXIT STATUS", _terms((str(code.value), meaning) for code, meaning in MEANINGS.items())),
        ("SEE ALSO", ["supervisor(1)"]),
    )


def supervisor_page() -> str:
    """Return supervisor(1), with every flag of ``up``."""
    commands = next(
        action
        for action in supervisor.build_argument_parser()._actions
        if isinstance(action, argparse._SubParsersAction)
    )
    flags = [
        (", ".join(action.option_strings) + (f" {action.metavar}" if action.metavar else ""), action.help or "")
        for action in commands.choices["up"]._actions
        if action.help != argparse.SUPPRESS
    ]
    return _page(
        "supervisor",
        "run a swarmbus node on this host",
        ("up [flags]", "down | status | doctor | unlock | leave | raft [flags]"),
        ("COMMANDS", _terms((each.dest, each.help or "") for each in commands._choices_actions)),
        ("FLAGS FOR UP", _terms((flag, text.replace("%%", "%")) for flag, text in flags)),
        ("EXAMPLES", _examples("supervisor")),
        (
            "ENVIRONMENT",
            _terms(
                [
                    (
                        "SWARMBUS_NAME",
                        "sets the flag --name of the up command; for example, SWARMBUS_STATE_DIR sets --state-dir",
                    )
                ]
            ),
        ),
        ("EXIT STATUS", _terms((str(code.value), _EXITS[code]) for code in ExitCode)),
        ("SEE ALSO", ["swarmctl(1)"]),
    )


def _page(name: str, summary: str, usages: Iterable[str], *sections: tuple[str, Iterable[str]]) -> str:
    lines = [
        f'.TH {name.upper()} 1 "" swarmbus',
        ".SH NAME",
        f"{name} \\- {_plain(summary)}",
        ".SH SYNOPSIS",
        *(f".B {name}\n{_plain(usage)}\n.br" for usage in usages),
    ]
    for title, body in sections:
        lines += [f".SH {title}", *(line if line.startswith(".") else _plain(line) for line in body)]
    return "\n".join(lines) + "\n"


def _terms(pairs: Iterable[tuple[str, str]]) -> Iterator[str]:
    for term, text in pairs:
        yield from (".TP", f".B {_plain(term)}", text)


def _examples(program: str) -> Iterator[str]:
    yield ".EX"
    for command, examples in EXAMPLES.items():
        if command.startswith(program):
            yield examples[0]
    yield ".EE"


def _plain(text: str) -> str:
    """Escape text for roff."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return f"\\&{escaped}" if escaped[:1] in {".", "'"} else escaped
