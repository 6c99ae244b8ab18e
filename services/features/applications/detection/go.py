"""Finds the programs of a Go module, and the one that serves HTTP."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.source_tree import StartCommand, find_source_files, read_optional_text

GO_MOD: Final = "go.mod"
_MODULE: Final = re.compile(r'(?m)^\s*module\s+"?([^\s"]+)')
_MAIN_PACKAGE: Final = re.compile(r"(?m)^package\s+main\b")
_EXCLUDED_FILE: Final = re.compile(r"(?m)^//\s*(?:go:build|\+build)\s+(?:ignore|tools|mage)\b")
_SERVER_NAMES: Final = frozenset({"web", "server", "api", "app"})


class GoProgram(NamedTuple):
    """A main package."""

    name: str
    """The name that ``go install`` gives to the executable."""
    package: str
    """The package's relative path, such as ``./cmd/web``."""


def list_go_programs(directory: Path) -> list[GoProgram]:
    """Return the main packages of the module in a directory."""
    module = _MODULE.search(read_optional_text(directory / GO_MOD))
    if module is None:
        return []
    packages = dict.fromkeys(
        file.parent
        for file in find_source_files(directory, ".go")
        if not file.name.endswith("_test.go")
        and not any((directory / parent / GO_MOD).exists() for parent in file.parents[:-1])
        and _MAIN_PACKAGE.search(text := read_optional_text(directory / file))
        and not _EXCLUDED_FILE.search(text)
    )
    root_name = re.sub(r"/v\d+$", "", module[1]).rpartition("/")[2]
    return [GoProgram(each.name, f"./{each}") if each.name else GoProgram(root_name, ".") for each in packages]


def detect_go_commands(directory: Path) -> list[StartCommand]:
    """Return the commands for the root package, or else for the programs that are most likely to be servers."""
    programs = list_go_programs(directory)
    chosen = [each for each in programs if each.package == "."] or [e for e in programs if e.name in _SERVER_NAMES]
    return [StartCommand("Go", shlex.quote(f"bin/{each.name}")) for each in chosen or programs]
