"""Finds the programs that an application's start commands run, to decide which runtimes and packages it needs."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

_SCRIPT_BYTES_MAX: Final = 64 << 10
_TOKEN: Final = re.compile(r"[\w./@+-]+")
_PYTHON_MODULE: Final = re.compile(r"\s-m\s*([\w.]+)")
_SCRIPT_RUNNER: Final = re.compile(r"\b(?:npm|yarn|pnpm|bun|run-[sp]|concurrently|turbo|node --run)\b")


def list_command_tokens(
    directory: Path, lines: Iterable[str], scripts: Sequence[Mapping[str, str]] = ()
) -> frozenset[str]:
    """Return the names and paths in shell commands, and in all scripts that they run directly or indirectly.

    ``scripts`` has the scripts of each ``package.json``. Only the first line of a file counts, unless it is a shell
    script.
    """
    return frozenset(*_split_line(line) for line in list_command_lines(directory, lines, scripts))


def list_command_lines(directory: Path, lines: Iterable[str], scripts: Sequence[Mapping[str, str]] = ()) -> list[str]:
    """Return shell commands, and the lines of all scripts that they run directly or indirectly, in sorted order."""
    names_read: set[str] = set()
    pending, seen = list(lines), set()
    while pending:
        if (line := pending.pop()) in seen:
            continue
        seen.add(line)
        found = set(map(posixpath.normpath, _TOKEN.findall(line)))
        pending += [*_read_script_lines(directory, name) for name in found - names_read]
        names_read |= found
        if _SCRIPT_RUNNER.search(line):
            names = [each.removeprefix("npm:") for each in re.findall(r"[\w:.-]+", line)]
            called = {f"{hook}{name}" for name in names for hook in ("pre", "", "post")}
            pending += [table[name] for table in scripts for name in called & table.keys()]
    return sorted(seen)


def _split_line(line: str) -> list[str]:
    modules = (f"{module.replace('.', '/')}.py" for module in _PYTHON_MODULE.findall(line))
    return [*map(posixpath.normpath, _TOKEN.findall(line)), *modules]


def _read_script_lines(directory: Path, name: str) -> list[str]:
    if name.startswith(("/", "..")) or not os.path.isfile(directory / name) or not os.access(directory / name, os.R_OK):
        return []
    with (directory / name).open("rb") as file:
        text = file.read(_SCRIPT_BYTES_MAX).decode(errors="replace")
    shebang = text.partition("\n")[0] if text.startswith("#!") else ""
    is_shell_script = name.endswith(".sh") or re.search(r"sh\b", shebang)
    return [shebang, *(re.sub(r"(?m)^\s*#.*", "", text).splitlines() if is_shell_script else ())]
