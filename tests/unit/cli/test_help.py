"""Tests that the examples in `--help` are valid, and that its flag groups match the existing flags."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from swarmbus.cli import supervisor, swarmctl
from swarmbus.cli.framework.command_registry import TrailingArgumentsMode, build_command_parser, list_command_groups
from swarmbus.cli.framework.help_pages import EXAMPLES

FROM_CI = Path(__file__).parents[3] / "docs" / "guides" / "ci-cd.md"
IN_PIPELINES = re.findall(r"^ .*?((swarmctl stack \w+) .*)", FROM_CI.read_text(), re.MULTILINE)
LISTED = [
    *((command, example) for command, examples in EXAMPLES.items() for example in examples),
    *((command, example) for example, command in IN_PIPELINES),
]
FIRST = (
    "supervisor up",
    "swarmctl node ls",
    "swarmctl service create",
    "swarmctl service update",
    "swarmctl service scale",
    "swarmctl service logs",
    "swarmctl stack deploy",
    "swarmctl secret create",
    "swarmctl exec",
    "swarmctl why",
)


def _arguments(command: str, example: str) -> list[str]:
    """Return the arguments of the example's command, without pipes and redirections."""
    own = re.split(r" (?:[|<>]|\|\|) ", example[example.index(command) :])[0]
    return shlex.split(own)


@pytest.mark.parametrize(("command", "example"), LISTED, ids=[example for _, example in LISTED])
def test_help_example_is_accepted_by_its_command(command: str, example: str) -> None:
    program, *arguments = _arguments(command, example)
    if program == "supervisor":
        assert supervisor.build_argument_parser().parse_args(arguments).verb
        return
    group = next(group for group in list_command_groups() if group.name == arguments[0])
    found, _ = group.find_command(arguments[1:])
    assert found is not None
    own = command.removeprefix("swarmctl ").split()
    assert arguments[: len(own)] == own
    read = swarmctl._parse_arguments(build_command_parser(group, found), found.tail, arguments[len(own) :])
    assert read.words or read.dashed if found.tail is TrailingArgumentsMode.ARGUMENTS else read


def test_command_extraction_finds_all_eight_commands_in_ci_guide() -> None:
    assert len(IN_PIPELINES) == 8


@pytest.mark.parametrize("command", FIRST)
def test_introductory_commands_have_three_examples(command: str) -> None:
    assert len(EXAMPLES[command]) == 3


@pytest.mark.parametrize("arguments", [("service", "create"), ("service", "update"), ("cluster", "update")])
def test_long_help_groups_its_flags(arguments: tuple[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    assert swarmctl.main([*arguments, "--help"]) == 0
    further = capsys.readouterr().out.partition("\nother:\n")[2].partition("\n\n")[0]
    flags = set(re.findall(r"^  (?:-\w.*, )?--([a-z-]+)", further, re.MULTILINE))
    assert flags <= {"help", "socket", "json"}, (
        "assign the remaining flags to groups in services/cli/framework/help_pages.py"
    )


def test_node_flags_have_specific_metavars() -> None:
    up = next(verb for name, verb in _verbs() if name == "up")
    vague = [action.option_strings[0] for action in up._actions if action.metavar == "VALUE"]
    assert vague == []


def _verbs() -> list[tuple[str, object]]:
    parser = supervisor.build_argument_parser()
    return list(next(action.choices for action in parser._actions if action.choices).items())  # type: ignore[union-attr]


def test_help_subcommand_prints_usage_of_named_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert swarmctl.main(["help", "service", "create"]) == 0
    assert capsys.readouterr().out.startswith("usage: swarmctl service create")


def test_service_restart_suggests_forced_update(capsys: pytest.CaptureFixture[str]) -> None:
    assert swarmctl.main(["service", "restart", "web"]) == 2
    assert "service update --force SERVICE" in capsys.readouterr().err


def test_main_help_fits_terminal_and_names_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert swarmctl.main(["--help"]) == 0
    text = capsys.readouterr().out
    assert len(text.splitlines()) <= 45
    assert max(map(len, text.splitlines())) <= 80
    assert re.findall(r"^  (\w+) ", text, re.MULTILINE)[:3] == ["init", "deploy", "why"]
    assert {group.name for group in list_command_groups()} <= set(re.findall(r"[\w-]+", text))


@pytest.mark.parametrize(("topic", "line"), [("commands", "manage custom resources"), ("exit-codes", "no such object")])
def test_help_topic_is_printed(topic: str, line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert swarmctl.main(["help", topic]) == 0
    assert line in capsys.readouterr().out


@pytest.mark.parametrize(("group", "name"), [("image", "held"), ("image", "serve-stacks"), ("volume", "fill")])
def test_internal_command_is_hidden_but_accepted(group: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert (swarmctl.main([group, "--help"]), swarmctl.main([group])) == (0, 2)
    assert name not in "".join(capsys.readouterr())
    assert swarmctl.main([group, name, "--help"]) == 0
