"""Tests that the examples in `--help` are valid, and that its flag groups match the existing flags."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from swarmbus.cli import supervisor, swarmctl
from swarmbus.cli.framework.command_registry import TrailingArgumentsMode, build_command_parser, list_command_groups
from swarmbus.cli.framework.docker_hints import NOUNS, VERBS
from swarmbus.cli.framework.help_pages import EXAMPLES

FROM_CI = Path(__file__).parents[3] / "docs" / "guides" / "ci-cd.md"
IN_PIPELINES = re.findall(r"^ .*?((swarmctl (?:deploy|app \w+)) .*)", FROM_CI.read_text(), re.MULTILINE)
LISTED = [
    *((command, example) for command, examples in EXAMPLES.items() for example in examples),
    *((command, example) for example, command in IN_PIPELINES),
]
SUBCOMMANDS = {
    f"{group.name} {each.name}": each for group in list_command_groups() for each in group.list_subcommands()
}
FIRST = (
    "supervisor up",
    "swarmctl node ls",
    "swarmctl service create",
    "swarmctl service update",
    "swarmctl service scale",
    "swarmctl logs",
    "swarmctl deploy",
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


def test_main_help_fits_terminal_and_shows_both_paths(capsys: pytest.CaptureFixture[str]) -> None:
    assert swarmctl.main(["--help"]) == 0
    text = capsys.readouterr().out
    assert len(text.splitlines()) <= 32
    assert max(map(len, text.splitlines())) <= 80
    _, application, cluster, *_ = (re.findall(r"^  (\w+) ", part, re.MULTILINE) for part in text.split("\n\n"))
    assert (application[:2], cluster[:2]) == (["init", "deploy"], ["node", "stack"])


def _print_help(capsys: pytest.CaptureFixture[str], *topic: str) -> str:
    assert swarmctl.main(["help", *topic]) == 0
    return capsys.readouterr().out


def test_help_commands_lists_every_public_command(capsys: pytest.CaptureFixture[str]) -> None:
    listed = {line.strip().partition("  ")[0] for line in _print_help(capsys, "commands").splitlines()}
    assert listed == {*(group.name for group in list_command_groups()), *SUBCOMMANDS}


def test_alternative_commands_are_listed_only_in_reference(capsys: pytest.CaptureFixture[str]) -> None:
    alternatives = {name: command for name, command in SUBCOMMANDS.items() if command.preferred}
    assert alternatives.keys() >= {"service logs", "db create", "db attach", "backup create"}
    for name, command in alternatives.items():
        group = name.split()[0]
        assert f"\n  {command.name} " not in _print_help(capsys, group)
        assert swarmctl.main([group]) == 2
        assert command.name not in re.findall(r"[\w-]+", capsys.readouterr().err)
        examples = (example for owner, example in LISTED if owner != f"swarmctl {name}")
        assert [text for text in (*examples, *NOUNS.values(), *VERBS.values()) if f"swarmctl {name}" in text] == []

        assert "".join(command.preferred.split()) in "".join(_print_help(capsys, *name.split()).split())
        assert swarmctl.main([swarmctl.COMPLETE, group, ""]) == 0
        assert re.search(rf"^{command.name}\b", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.parametrize("topic", ["commands", *sorted({name.split()[0] for name in SUBCOMMANDS})])
def test_command_summaries_are_aligned(topic: str, capsys: pytest.CaptureFixture[str]) -> None:
    rows = _print_help(capsys, topic).rpartition("subcommands:\n")[2].partition("\n\n")[0].splitlines()
    assert len({row.rindex("  ") for row in rows}) == 1


@pytest.mark.parametrize(("topic", "line"), [("commands", "manage custom resources"), ("exit-codes", "no such object")])
def test_help_topic_is_printed(topic: str, line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert swarmctl.main(["help", topic]) == 0
    assert line in capsys.readouterr().out


@pytest.mark.parametrize(("group", "name"), [("image", "held"), ("image", "serve-stacks"), ("volume", "fill")])
def test_internal_command_is_hidden_but_accepted(group: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert (swarmctl.main([group, "--help"]), swarmctl.main([group])) == (0, 2)
    assert name not in "".join(capsys.readouterr())
    assert swarmctl.main([group, name, "--help"]) == 0


def test_help_is_plain_on_color_terminal(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("PYTHON_COLORS", "1")
    assert "\n  -f, --filter KEY=VALUE " in _print_help(capsys, "service", "ls")
    with pytest.raises(SystemExit):
        supervisor.build_argument_parser().parse_args(["up", "--help"])
    assert "\x1b" not in capsys.readouterr().out
