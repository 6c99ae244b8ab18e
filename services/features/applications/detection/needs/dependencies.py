"""Reads the names of the packages that an application lists for production."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from swarmbus.features.applications.detection.go import GO_MOD
from swarmbus.features.applications.detection.node import PACKAGE_JSON, NodePackage
from swarmbus.features.applications.detection.python import read_toml_table
from swarmbus.features.applications.detection.source_tree import read_optional_text


def read_dependencies(directory: Path, package: NodePackage | None) -> dict[str, str]:
    """Return the file that lists each package. A Go module's name has neither its host nor its major version."""
    modules = re.findall(
        r"(?m)^(?:require)?[ \t]+[\w.]+/(\S+?)(?:/v\d+)? v\S+$", read_optional_text(directory / GO_MOD)
    )
    found = dict.fromkeys(modules, GO_MOD) | dict.fromkeys(package.dependencies if package else (), PACKAGE_JSON)
    for file, lines in _list_requirements(directory):
        names = re.findall(r"(?m)^\w[\w.-]*", "\n".join(map(str, lines)))
        names += re.findall(r"(?m)^\w[\w.-]* *\[[\w, -]*\b(redis)\b", "\n".join(map(str, lines)))  # As in celery[redis]
        found |= {each.lower().replace("_", "-"): file for each in names}
    return found


def _list_requirements(directory: Path) -> Iterator[tuple[str, list[str]]]:
    listed = read_toml_table(directory / "pyproject.toml", "project").get("dependencies")
    poetry = read_toml_table(directory / "pyproject.toml", "tool", "poetry", "dependencies")
    yield "pyproject.toml", [*(listed if isinstance(listed, list) else ()), *poetry]
    yield "Pipfile", list(read_toml_table(directory / "Pipfile", "packages"))
    files = [directory / "requirements.in", directory / "requirements.txt", *directory.glob("requirements/prod*.txt")]
    for file in files:  # The loop appends the included files.
        text = read_optional_text(file)
        files += {(file.parent / each).resolve() for each in re.findall(r"(?m)^-r +([\w./-]+)", text)} - {*files}
        yield file.name, text.splitlines()
