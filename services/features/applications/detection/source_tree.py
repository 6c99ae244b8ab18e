"""Finds and reads source files for application detection, and defines the result of a detection."""

from __future__ import annotations

import json
import os
from itertools import takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.runtime.text_files import FILE_BYTES_MAX, read_text
from swarmbus.spec.text_files import read_user_file

DEPTH_MAX: Final = 3
"""How many directory levels below the application's root are searched."""
FILES_MAX: Final = 2000
"""The maximum number of source files that one search returns. Files nearer to the root come first."""
CHECKOUT_PREFIX: Final = "swarmbus-commit-"
"""Starts the name of the temporary directory that contains a commit's checkout."""
_SKIPPED: Final = frozenset(
    {"vendor", "venv", "site-packages", "migrations", "test", "tests", "testdata", "docs", "examples"}
)
_ENVIRONMENT_FILES: Final = ("pyvenv.cfg", "bin/activate_this.py", "Scripts/activate_this.py")
"""Each of these marks a virtual environment. Before version 20, virtualenv wrote no pyvenv.cfg."""
HOST: Final = "${LISTEN_HOST:-0.0.0.0}"
"""The address in the commands that are chosen for an application. A node with 0.5.0 doesn't set the variable."""


class StartCommand(NamedTuple):
    """A command that can start an application."""

    kind: str
    """The framework or language, as shown to the user."""
    line: str
    """The command, as it would appear in a Procfile. Empty if none works until ``remedy`` is applied."""
    warnings: tuple[str, ...] = ()
    is_certain: bool = True
    """False for a guess, which is suggested to the user but never run."""
    process: str = "web"
    """The name of the Procfile line."""
    remedy: str = ""
    """For a guess, the change to the application that makes it certain."""


def find_source_files(directory: Path, suffix: str | tuple[str, ...], *, is_exhaustive: bool = False) -> list[Path]:
    """Return the relative paths of the files with a suffix, without tests, dependencies, and hidden directories.

    An exhaustive search has no depth limit, and skips only installed packages and hidden directories.
    """
    found: list[Path] = []
    level = [directory]
    while level and (is_exhaustive or len(level[0].parts) - len(directory.parts) <= DEPTH_MAX):
        entries = [*_list_visible_entries(parent) for parent in level[:FILES_MAX]]
        found += [
            Path(each).relative_to(directory) for each in entries if each.name.endswith(suffix) and each.is_file()
        ]
        level = [
            Path(each)
            for each in entries
            if each.is_dir(follow_symlinks=False)
            and each.name != "node_modules"
            and (is_exhaustive or not (each.name in _SKIPPED or each.name.startswith("_")))
            and not any(os.path.exists(Path(each, name)) for name in _ENVIRONMENT_FILES)
        ]
    return found[:FILES_MAX]


def _list_visible_entries(directory: Path) -> list[os.DirEntry[str]]:
    if not os.access(directory, os.R_OK | os.X_OK):
        return []
    with os.scandir(directory) as entries:
        return sorted((each for each in entries if not each.name.startswith(".")), key=lambda each: each.name)


def read_optional_text(path: Path, limit: int = FILE_BYTES_MAX) -> str:
    """Return a file's text, or an empty string if the file is missing or unreadable."""
    try:
        return read_text(path, limit) if path.is_file() else ""
    except OSError, ValueError:
        return ""


def read_source_text(path: Path) -> str:
    """Return a file's text, or an empty string if the file is missing, unreadable, or too large to be handwritten."""
    return read_optional_text(path, 256 << 10)


def list_parents(directory: Path) -> list[Path]:
    """Return the directories that can have a project's workspace. For a commit, they end at the repository's root."""
    return list(takewhile(lambda each: not each.name.startswith(CHECKOUT_PREFIX), directory.parents))


def is_inside(directory: Path, path: Path) -> bool:
    """Return whether a path stays in a directory when its symbolic links are followed."""
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(directory))


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the object in a JSON file. Raises InvalidArgument."""
    try:
        found = json.loads(read_user_file(path, "deploy"))
    except json.JSONDecodeError as error:
        raise InvalidArgument.at(f"{path.name}:{error.lineno}", f"is not valid JSON: {error.msg}") from None
    except ValueError:
        raise InvalidArgument.at(path.name, "has a number with too many digits") from None
    except RecursionError:
        raise InvalidArgument.at(path.name, "is nested too deeply") from None
    if not isinstance(found, dict):
        raise InvalidArgument.at(path.name, "must contain a JSON object")
    return found
