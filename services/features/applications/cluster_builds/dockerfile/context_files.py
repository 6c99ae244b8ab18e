"""Lists the files of a build context by the rules of ``.dockerignore``, so that ignored files are never uploaded."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.text_files import read_user_file

_TOKEN: Final = re.compile(r"\*\*/?|\\.|\[(?:\\.|[^]\\])+\]|.")
_WILDCARDS: Final = {"**": "(?:.*/)?", "**/": "(?:.*/)?", "*": "[^/]*", "?": "[^/]"}


class _Rule(NamedTuple):
    pattern: re.Pattern[str]
    """Matches a path, and everything below it."""
    includes: bool
    is_nested: bool


def list_context_files(context: Path, dockerfile: Path) -> list[str]:
    """Return the files, links, and directories that a build can copy. No link is followed. Raises InvalidArgument."""
    candidates = (Path(f"{dockerfile}.dockerignore"), context / ".dockerignore")
    rules = next((list(_read_rules(each)) for each in candidates if each.is_file()), [])
    searches_ignored = any(each.includes and each.is_nested for each in rules)
    names, pending = [], [""]
    while pending:
        prefix = pending.pop()
        for entry in os.scandir(context / prefix):
            name = prefix + entry.name
            is_included = next((each.includes for each in reversed(rules) if each.pattern.fullmatch(name)), True)
            if not entry.is_symlink() and not os.access(entry, os.R_OK):
                if is_included:
                    raise InvalidArgument.at("build", "cannot read a file", name, "add it to .dockerignore")
                continue
            if is_included:
                names.append(name)
            if entry.is_dir(follow_symlinks=False) and (is_included or searches_ignored):
                pending.append(f"{name}/")
    return sorted(names)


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
        yield _Rule(pattern, line.strip().startswith("!"), "/" in text or "**" in text)
