"""Selects the files of a build context: those that ``.dockerignore`` doesn't exclude, and that hold no secrets.

Invariant: a secret file reaches a build only if a ``!`` line has its exact path. A pattern or a directory isn't enough.
"""

from __future__ import annotations

import os
import posixpath
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.builders.sensitive_files import DeclaredFiles, is_secret_file
from swarmbus.features.applications.builders.source_files import list_tracked_files
from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.text_files import read_user_file

_TOKEN: Final = re.compile(r"\*\*/?|\\.|\[(?:\\.|[^]\\])+\]|.")
_WILDCARDS: Final = {"**": "(?:.*/)?", "**/": "(?:.*/)?", "*": "[^/]*", "?": "[^/]"}


class _Rule(NamedTuple):
    pattern: re.Pattern[str]
    """Matches a path, and everything below it."""
    includes: bool
    text: str

    @property
    def is_nested(self) -> bool:
        return "/" in self.text or "**" in self.text


class ContextFiles(NamedTuple):
    files: list[str]
    """The files, links, and directories that a build can copy."""
    secret: list[str]
    unreadable: list[str]

    def require_readable(self) -> list[str]:
        """Return ``files``. Raises InvalidArgument if a build would silently miss others."""
        if self.unreadable:
            raise InvalidArgument.at("build", "cannot read a file", self.unreadable[0], "add it to .dockerignore")
        return self.files


def find_ignore_file(context: Path, dockerfile: Path) -> Path:
    """Return the ignore file that applies, which may not exist."""
    own = Path(f"{dockerfile}.dockerignore")
    return own if own.is_file() else context / ".dockerignore"


def scan_context(context: Path, dockerfile: Path, secret_files: Iterable[Path]) -> ContextFiles:
    """Classify the paths that aren't ignored. No link is followed. Raises InvalidArgument."""
    ignore_file = find_ignore_file(context, dockerfile)
    rules = list(_read_rules(ignore_file)) if ignore_file.is_file() else []
    searches_ignored = any(each.includes and each.is_nested for each in rules)
    named, tracked = {each.text for each in rules if each.includes}, list_tracked_files(context)
    declared = DeclaredFiles(secret_files)
    found, pending = ContextFiles([], [], []), [""]
    while pending:
        prefix = pending.pop()
        for entry in os.scandir(context / prefix):
            name, is_directory = prefix + entry.name, entry.is_dir(follow_symlinks=False)
            is_included = next((each.includes for each in reversed(rules) if each.pattern.fullmatch(name)), True)
            if not entry.is_symlink() and not os.access(entry, os.R_OK):
                if is_included:
                    found.unreadable.append(name)
                continue
            if is_included:
                is_secret = not is_directory and is_secret_file(
                    context / name, declared, is_named=name in named, is_tracked=name in tracked
                )
                (found.secret if is_secret else found.files).append(name)
            if is_directory and (is_included or searches_ignored):
                pending.append(f"{name}/")
    return ContextFiles(*map(sorted, found))


def copy_context(context: Path, names: Iterable[str], target: Path) -> None:
    """Copy files, links, and directories with their modes to a new directory. Sockets and pipes are skipped."""
    target.mkdir()
    directories: set[Path] = set()
    for name in names:
        source, copy = context / name, target / name
        directories.update(Path(name).parents)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.is_symlink() or source.is_file():
            shutil.copy2(source, copy, follow_symlinks=False)
        elif source.is_dir():
            copy.mkdir(exist_ok=True)
            directories.add(Path(name))
    for directory in directories:  # A read-only directory must have its files first.
        shutil.copystat(context / directory, target / directory)


def _read_rules(file: Path) -> Iterator[_Rule]:
    for number, line in enumerate(read_user_file(file, "build").split("\n"), 1):
        if line.startswith("#") or not line.strip():
            continue
        text = posixpath.normpath(line.strip().removeprefix("!").strip()).lstrip("/")
        tokens = _TOKEN.findall(text)
        parts = [_WILDCARDS.get(each) or (each if each[0] == "[" else re.escape(each[-1])) for each in tokens]
        if text.endswith("**"):
            parts[-1] = ".*"
        elif re.fullmatch(r"\*\*[^/*?[][^*?[]*", text):  # Docker matches a pattern such as **.pem as a suffix.
            parts[0] = ".*"
        try:
            pattern = re.compile(f"{''.join(parts)}(?:/.*)?", re.DOTALL)
        except re.error:
            raise InvalidArgument.at(f"{file.name}:{number}", "is not a valid pattern") from None
        yield _Rule(pattern, line.strip().startswith("!"), text)
