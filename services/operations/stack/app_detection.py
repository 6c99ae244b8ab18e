"""Detects the application in a directory: its commands, its name, and its Python version."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.model.status.health_summary import format_count
from swarmbus.kit.runtime.text_files import read_text
from swarmbus.operations.images.requirements import find_lock
from swarmbus.spec.stack.procfile import PROCFILE, read_procfile
from swarmbus.spec.text_files import read_user_file

STACK_FILES: Final = ("stack.yaml", "stack.yml")
COMPOSE_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
"""Compose file names. A Compose file is used only if it runs a native process from the directory, because most Compose
files are meant for local development with containers.
"""
START_COMMANDS: Final = {
    "manage.py": "python3 manage.py runserver --noreload 0.0.0.0:$PORT",
    "app.py": "python3 app.py",
    "main.py": "python3 main.py",
}
PORT_HINT: Final = "the application must listen on the port in the PORT environment variable"
_INVALID_CHARACTERS: Final = re.compile(r"[^a-z0-9]+")
_PROCESS_DRIVER: Final = re.compile(r"(?m)^\s+(?:x-)?driver\s*:\s*[\"']?process\b")


class AppDefinition(NamedTuple):
    """The file that defines how to run a directory."""

    file: str
    text: str
    programs: Mapping[str, str]
    """The commands of a Procfile by process name. Empty for a stack file."""


def read_app_definition(directory: Path) -> AppDefinition:
    """Return the directory's stack file or Procfile.

    Raises InvalidArgument, with a suggested Procfile, if it has none.
    """
    for name in (*STACK_FILES, *COMPOSE_FILES):
        text = read_user_file(directory / name, "deploy") if (directory / name).exists() else ""
        # Ignore an empty file, because the shell creates one before it runs `swarmctl deploy --print > stack.yaml`.
        if text.strip() and (name in STACK_FILES or _PROCESS_DRIVER.search(text)):
            return AppDefinition(name, text, {})
    if (directory / PROCFILE).exists():
        text = read_user_file(directory / PROCFILE, "deploy")
        return AppDefinition(PROCFILE, text, read_procfile(text))
    hint = f"create a {PROCFILE} with one line for each process, for example\n      web: {_suggest_command(directory)}\n    {PORT_HINT}"
    raise InvalidArgument.of(
        (Problem(path=str(directory.absolute()), reason="no Procfile or stack file found", hint=hint),)
    )


def _suggest_command(directory: Path) -> str:
    """Guess the command that starts the application. The command is only suggested to the user, never run."""
    for name, line in START_COMMANDS.items():
        if (directory / name).exists():
            return line
    scripts = _read_project_table(directory).get("scripts")
    entry = next(iter(scripts.values()), "") if isinstance(scripts, dict) else ""
    module, _, function = str(entry).partition(":")
    if not function:
        return START_COMMANDS["app.py"]
    source = "PYTHONPATH=src " if (directory / "src").is_dir() else ""
    return f'{source}python3 -c "from {module} import {function}; {function}()"'


def _read_project_table(directory: Path) -> dict[str, Any]:
    try:
        found = tomllib.loads(read_text(directory / "pyproject.toml")).get("project", {})
    # Ignore a missing or invalid file here. The code that requires pyproject.toml reports the error.
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}


def default_stack_name(directory: Path) -> str:
    """Convert a directory's name to a stack name, which is empty if no valid characters remain."""
    return _INVALID_CHARACTERS.sub("-", directory.absolute().name.lower()).strip("-")


def describe_python_runtime(directory: Path, trees: Mapping[str, Path], *, is_new: bool) -> str:
    """Describe the packages and Python version that an application bundles.

    The description lists the architectures if there are several. For a new application, it explains how to select
    another Python version.
    """
    packages = next(next(iter(trees.values())).glob("lib/python3*/site-packages"))
    lock = find_lock(directory)
    summary = format_count(len(list(packages.glob("*.dist-info"))), "package") + (f" from {lock.name}" if lock else "")
    version = packages.parent.name.removeprefix("python")
    is_chosen = (directory / ".python-version").exists() or "requires-python" in _read_project_table(directory)
    hint = "" if is_chosen or not is_new else " (the newest that uv has locally; use .python-version to select another)"
    architectures = f" for {' and '.join(trees)}" if len(trees) > 1 else ""
    return f"{summary}, Python {version}{architectures}{hint}"
