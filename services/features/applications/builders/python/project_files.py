"""Finds the file that lists a Python application's dependencies, and reads project files."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from swarmbus.features.applications.detection.python import find_supplied_servers
from swarmbus.features.applications.detection.source_tree import find_source_files, list_parents
from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.text_files import read_user_file

PYPROJECT: Final = "pyproject.toml"
_DEPENDENCY_FILES: Final = (
    "uv.lock", "pylock.toml", "requirements.txt", "poetry.lock", "Pipfile.lock", "Pipfile",
    "requirements/production.txt", "requirements/prod.txt",
)  # fmt: skip  # several items per line
"""The files that list dependencies, in order of precedence. pyproject.toml and setup.py come last."""
_SITE_DEPENDENCY_FILES: Final = ("docs/requirements.txt", "requirements-docs.txt")
_OTHER_REQUIREMENTS: Final = tuple(
    form.format(name)
    for name in ("production", "prod", "deploy", "heroku", "requirements", "main", "base", "common")
    for form in (
        "requirements/{}.txt",
        "requirements-{}.txt",
        "requirements_{}.txt",
        "requirements.{}.txt",
        "{}-requirements.txt",
    )
)
_PATH_LENGTH_MAX: Final = 200
_RUNS_PYTHON: Final = re.compile(
    r"\b(?:python[\d.]*|gunicorn|uvicorn|hypercorn|daphne|granian|waitress-serve|streamlit|flask|fastapi)\b|\.py\b"
)
_CHANGES_DIRECTORY: Final = re.compile(
    r"""(?:\bcd|--chdir|--app-dir|--pythonpath|PYTHONPATH)[ =]["']?(\w[\w./-]*|\./\w[\w./-]*)"""
)


def find_dependency_file(directory: Path, *, is_site: bool, commands: Sequence[str]) -> Path | None:
    """Return the file that lists an application's dependencies, which can be the lock file of its uv workspace.

    Unusual names and subdirectories count only if one of the ``commands`` runs Python, because applications in other
    languages often have such files for their tools.
    """
    lines = [each for each in commands if _RUNS_PYTHON.search(each)]
    if (found := _find_standard_file(directory, is_site=is_site)) or not lines:
        return found
    projects = [Path(), *list_entered_directories(lines)]
    if find_supplied_servers(lines):
        listed = {each.parent for each in find_source_files(directory, "requirements.txt")}
        projects += listed if len(listed) == 1 else ()
    for project in (directory / each for each in projects):
        others = (project / name for name in _OTHER_REQUIREMENTS if (project / name).is_file())
        if found := _find_standard_file(project) or next(others, None):
            return found
    return next((file for each in projects if (file := directory / each / "requirements.in").is_file()), None)


def is_lock_file(file: Path) -> bool:
    return file.suffix == ".lock" or file.name == "pylock.toml"


def find_unlocked_file(lock: Path, project: Path) -> Path | None:
    """Return the file that a project's lock file was generated from, or None if it doesn't exist."""
    file = project / ("Pipfile" if lock.name == "Pipfile.lock" else PYPROJECT)
    return file if file.is_file() else None


def list_entered_directories(commands: Sequence[str]) -> list[Path]:
    """Return the relative directories in which commands run or find their application object, and their parents."""
    names = [name for line in commands for name in _CHANGES_DIRECTORY.findall(line) if ".." not in name]
    names += [*re.findall(r"""[\s"'](\w+)\.[\w.]+:[A-Za-z_]""", line) for line in commands]
    paths = (Path(name) for name in names if len(name) <= _PATH_LENGTH_MAX)
    return list(dict.fromkeys(each for path in paths for each in (path, *path.parents[:-1])))


def find_project_directory(directory: Path, file: Path | None) -> Path:
    """Return the directory of the project that a dependency file describes: the application's, or one inside it."""
    if file is None or not file.is_relative_to(directory) or file == directory / _SITE_DEPENDENCY_FILES[0]:
        return directory
    return file.parent.parent if file.parent != directory and file.parent.name == "requirements" else file.parent


def _find_standard_file(directory: Path, *, is_site: bool = False) -> Path | None:
    names: tuple[str, ...] = (*(_SITE_DEPENDENCY_FILES if is_site else ()), *_DEPENDENCY_FILES)
    if own := next((directory / name for name in names if (directory / name).is_file()), None):
        return own
    if (root := find_workspace_root(directory)) is not None and (root / "uv.lock").exists():
        return root / "uv.lock"
    project = read_pyproject_table(directory, "project")
    poetry = read_pyproject_table(directory, "tool", "poetry", "dependencies")
    if project.get("dependencies") or "dependencies" in project.get("dynamic", ()) or poetry.keys() - {"python"}:
        return directory / PYPROJECT
    setup_files = (directory / name for name in ("setup.py", "setup.cfg"))
    return next(
        (each for each in setup_files if each.is_file() and "install_requires" in read_project_text(each)), None
    )


def find_workspace_root(directory: Path) -> Path | None:
    """Return the root of the uv workspace that a directory is a member of."""
    if not (directory / PYPROJECT).exists():
        return None
    for root in list_parents(directory):
        if workspace := read_pyproject_table(root, "tool", "uv", "workspace"):
            members, excluded = (
                any(directory in root.glob(str(each)) for each in workspace.get(key, ()) if each != ".")
                for key in ("members", "exclude")
            )
            return root if members and not excluded else None
    return None


def has_static_metadata(directory: Path) -> bool:
    """Return whether uv can read a project's dependencies without running its build backend, which writes files."""
    project = read_pyproject_table(directory, "project")
    if not project:
        return (directory / PYPROJECT).exists() and not read_pyproject_table(directory, "build-system")
    return not project.get("dynamic")


def read_pyproject_table(directory: Path, *names: str) -> dict[str, Any]:
    """Return a table from a directory's pyproject.toml, or an empty dict if the table doesn't exist."""
    file = directory / PYPROJECT
    return get_table(read_toml(file), *names) if file.exists() else {}


def get_table(table: Any, *names: str) -> dict[str, Any]:
    for name in names:
        table = table.get(name) if isinstance(table, dict) else None
    return table if isinstance(table, dict) else {}


def read_toml(file: Path) -> dict[str, Any]:
    """Parse a TOML file. Raises InvalidArgument."""
    try:
        return tomllib.loads(read_project_text(file))
    except tomllib.TOMLDecodeError as error:
        raise InvalidArgument.at(file.name, f"is not valid TOML: {error}") from None


def read_project_text(file: Path) -> str:
    return read_user_file(file, file.name)
