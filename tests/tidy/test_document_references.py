"""Checks that the links, files, commands, and flags that the documentation refers to exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from swarmbus.cli.framework.command_registry import (
    Command,
    CommandGroup,
    TrailingArgumentsMode,
    build_command_parser,
    list_command_groups,
)
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.cli.swarmctl import _format_help_topic
from swarmbus.spec.stack.unsupported_keys import list_extension_keys

ROOT = Path(__file__).parents[2]
DOCUMENTS = sorted(
    path
    for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("services/**/*.md"))
    if path.name != "CHANGELOG.md"
)
CHANGELOG = ROOT / "CHANGELOG.md"
"""The changelog can mention commands that were removed."""
_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_COMMAND = re.compile(r"(`|\b)swarmctl ((?:[^`\n|;#&)]|\\\n)+)")
_FLAG = re.compile(r"--[a-z][a-z-]*")
_FILE = re.compile(r"`((?:[\w-]+/)*[\w-]+\.py|(?:services|tests)/[\w/-]+/)(?:::\w+)?`")
_FOR_DEVELOPERS = sorted(
    path
    for path in (*DOCUMENTS, *ROOT.glob("services/**/*.py"))
    if not path.is_relative_to(ROOT / "docs") or path.is_relative_to(ROOT / "docs/internals")
)
"""In other documents, file names refer to users' files."""


def relative_name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def _find_command(arguments: list[str]) -> tuple[CommandGroup, Command] | None:
    """Return the command that the arguments start with, or None."""
    group = next((group for group in list_command_groups() if group.name == arguments[0]), None)
    found = None if group is None else group.find_command(arguments[1:])[0]
    return None if group is None or found is None else (group, found)


def _flags(arguments: list[str], parser: CommandParser, tail: TrailingArgumentsMode) -> set[str]:
    """Return the command's own flags, without the flags of the task's command."""
    own = (
        parser.split(arguments)[0]
        if tail is TrailingArgumentsMode.ARGUMENTS
        else arguments[: arguments.index("--") if "--" in arguments else None]
    )
    return set(_FLAG.findall(" ".join(own)))


@pytest.mark.parametrize("path", [*DOCUMENTS, CHANGELOG], ids=relative_name)
def test_link_targets_exist(path: Path) -> None:
    links = [link.partition("#")[0] for link in _LINK.findall(path.read_text()) if "://" not in link]
    assert [link for link in links if link and not (path.parent / link).exists()] == []


def test_every_page_is_linked() -> None:
    """Design notes are listed in their directory, and redirects exist only for paths that releases print."""
    linked = {
        (path.parent / link.partition("#")[0]).resolve()
        for path in DOCUMENTS
        for link in _LINK.findall(path.read_text())
        if not link.startswith("#")
    }
    pages = [path for path in DOCUMENTS if path.is_relative_to(ROOT / "docs") and path.parent.name != "design"]
    assert [relative_name(path) for path in pages if path not in linked] == []


def test_mentioned_source_files_exist() -> None:
    ours = {
        f"/{relative_name(path)}" for folder in ("services", "tests", "tools") for path in (ROOT / folder).rglob("*")
    }
    ends = {path[at:] for path in ours for at, sign in enumerate(path) if sign == "/"}
    named = [(relative_name(path), name) for path in _FOR_DEVELOPERS for name in _FILE.findall(path.read_text())]
    assert len(named) > 100
    assert [f"{path}: {name}" for path, name in named if f"/{name.rstrip('/')}" not in ends] == []


@pytest.mark.parametrize("path", [*DOCUMENTS, CHANGELOG], ids=relative_name)
def test_link_anchors_exist(path: Path) -> None:
    links = [link.partition("#")[::2] for link in _LINK.findall(path.read_text()) if "#" in link and "://" not in link]
    assert [
        f"{page}#{part}" for page, part in links if part not in _anchors(path.parent / page if page else path)
    ] == []


def _anchors(path: Path) -> set[str]:
    """Return the anchors of a page's headings."""
    titles = re.findall(r"^#+ (.+)$", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("path", DOCUMENTS, ids=relative_name)
def test_documented_commands_and_flags_exist(path: Path) -> None:
    wrong = []
    for quote, written in _COMMAND.findall(path.read_text()):
        arguments = written.replace("\\\n", " ").split()
        if arguments[0] == "help" and _format_help_topic(" ".join(arguments[1:])):
            continue
        found = _find_command(arguments)
        if found is None:
            wrong += (
                [written]
                if quote and arguments[0].isalpha() and arguments[0].islower() and "…" not in arguments
                else []
            )
            continue
        parser, command = build_command_parser(*found), found[1]
        rest = arguments[1 if command.name == found[0].name else 2 :]
        wrong += [f"{written}: {flag}" for flag in sorted(_flags(rest, parser, command.tail) - set(parser.flags))]
    assert wrong == []


def test_compose_reference_explains_every_extension_key() -> None:
    page = (ROOT / "docs/reference/compose-file.md").read_text()
    assert [key for key in list_extension_keys() if key not in page] == []


def test_pages_that_source_files_name_exist() -> None:
    sources = (*ROOT.glob("services/**/*.py"), *ROOT.glob("examples/**/*.yaml"))
    named = {name for path in sources for name in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text())}
    assert len(named) > 10
    assert [name for name in named if not (ROOT / name).is_file()] == []
