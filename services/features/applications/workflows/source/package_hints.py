"""Suggests other Python packages after a failed deployment: the missing ones, or those of an earlier date."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import NamedTuple

from swarmbus.features.applications.builders.python.package_changes import format_changes_assignment
from swarmbus.features.applications.builders.python.project_files import (
    find_dependency_file,
    find_unlocked_file,
    is_lock_file,
)
from swarmbus.features.applications.core.setup.old_packages import choose_package_date
from swarmbus.features.applications.detection.python import read_dependency_names
from swarmbus.features.applications.detection.python_imports import find_missing_package, list_imported_packages
from swarmbus.features.applications.workflows.source.app_source import find_commit_date
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.workloads.app_variables import (
    DISABLE_FROZEN_LOCKFILE,
    PYTHON_PACKAGE_CHANGES,
    PYTHON_PACKAGES_DATE,
)


class PythonSource(NamedTuple):
    """The source directory of native processes, which may be a Python application."""

    folder: Path
    file: Path | None
    """The dependency file."""
    env: Mapping[str, str]


def list_python_sources(folders: Iterable[Path], commands: Sequence[str], env: Mapping[str, str]) -> list[PythonSource]:
    found = []
    for folder in sorted({each.resolve() for each in folders}):
        with suppress(InvalidArgument):  # The build reports an invalid file.
            found.append(PythonSource(folder, find_dependency_file(folder, commands=commands), env))
    return found


def find_package_date(source: PythonSource, today: date) -> date | None:
    """Return the day whose packages to try next, if the code is old and no lock file fixes the packages."""
    folder, file, env = source
    if file and is_lock_file(file):
        if not env.get(DISABLE_FROZEN_LOCKFILE) or file.name == "uv.lock" or not find_unlocked_file(file, file.parent):
            return None
    elif file is None and not env.get(PYTHON_PACKAGE_CHANGES):
        return None
    if (coded := find_commit_date(folder, "*.py") or find_commit_date(folder, ".")) is None:
        return None
    listed = find_commit_date(folder, f":(literal){file}", "*requirements*.txt") if file else None
    return choose_package_date(listed, coded, env.get(PYTHON_PACKAGES_DATE, ""), today)


def format_missing_package_hint(source: PythonSource, error: str, app: str, deploy_command: str) -> str:
    """Return the command that installs a missing package, with the other unlisted imports, or an empty string."""
    missing = find_missing_package(error)
    is_bare = source.file is None and not source.env.get(PYTHON_PACKAGE_CHANGES)
    if missing and not format_changes_assignment(source.env, [missing]):
        return ""
    if not missing and not (is_bare and re.search(r"(?:gunicorn|uvicorn|flask): (?:command )?not found", error)):
        return ""
    listed = read_dependency_names(source.file.parent) if source.file else frozenset()
    # An import can be optional, and a compiler can be missing.
    imported = [each for each in list_imported_packages(source.folder)[0] if each not in {*listed, "mysqlclient"}]
    if not (assignment := format_changes_assignment(source.env, filter(None, (missing, *imported)))):
        return ""
    return (
        f"hint: {app} needs Python packages that it doesn't list; to install them, run:\n"
        f"    swarmctl env set {app} {assignment} && {deploy_command}"
    )
