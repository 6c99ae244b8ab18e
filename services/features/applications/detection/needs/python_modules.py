"""Finds and parses the modules of a Python application, within limits for the work that one application can cause."""

from __future__ import annotations

import ast
import os
import posixpath
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.needs.python_values import ROOT
from swarmbus.features.applications.detection.needs.source_text import read_source_text
from swarmbus.features.applications.detection.python import parse_module

_PARSED_BYTES_MAX: Final = 800_000
_STEPS_MAX: Final = 300_000
_EVALUATION_STEPS_MAX: Final = 60_000


class StepLimitError(Exception):
    """An evaluation has used all of its steps."""


class Modules:
    """An application's modules. ``root`` is the directory in which its server runs. Paths are relative."""

    def __init__(self, directory: Path, root: str) -> None:
        self.directory = directory
        self.root = root
        self._found: dict[tuple[str, str], str | None] = {}
        self._texts: dict[str, str] = {}
        self._lines: dict[str, list[str]] = {}
        self._trees: dict[str, list[ast.stmt]] = {}
        self._parsed_bytes = 0
        self._steps = 0
        self._step_limit = 0

    @property
    def has_spare_steps(self) -> bool:
        """Whether an optional evaluation can start. The number of other evaluations is fixed."""
        return self._steps < _STEPS_MAX

    def start_evaluation(self) -> None:
        self._step_limit = self._steps + _EVALUATION_STEPS_MAX

    def count_step(self) -> None:
        """Raises StepLimitError."""
        self._steps += 1
        if self._steps > self._step_limit:
            raise StepLimitError

    def find(self, name: str, importer: str = "") -> str | None:
        """Return a module's file, which doesn't exist for a namespace package. Return None for a library."""
        key = name, posixpath.dirname(importer)
        if key not in self._found:
            self._found[key] = self._search(*key) if all(map(str.isidentifier, name.split("."))) else None
        return self._found[key]

    def _search(self, name: str, importer_directory: str) -> str | None:
        roots = [self.root, posixpath.join(self.root, "src"), ""]
        if not self.has_file(posixpath.join(importer_directory, "__init__.py")):
            roots.append(importer_directory)
        paths = [posixpath.join(each, *name.split(".")) for each in roots]
        files = (file for each in paths for file in (f"{each}/__init__.py", f"{each}.py") if self.has_file(file))
        # A directory without modules, such as `redis` with a configuration file, doesn't hide a library.
        packages = (
            f"{each}/__init__.py"
            for each in paths
            if name not in {"alembic", "redis", "celery", "django", "flask"} and os.path.isdir(self.directory / each)
        )
        return next(files, None) or next(packages, None)

    def format_package(self, file: str) -> str:
        """Return the dotted name of the package that contains a file."""
        return posixpath.dirname(file.removeprefix(f"{self.root}/")).replace("/", ".")

    def has_file(self, path: str) -> bool:
        relative = posixpath.normpath(path.removeprefix(f"{ROOT}/"))
        return not relative.startswith(("/", "..")) and os.path.isfile(self.directory / relative)

    def read(self, file: str) -> str:
        """Return a file's text, or an empty string if it is missing or too large."""
        if file not in self._texts:
            path = self.directory / file.removeprefix(f"{ROOT}/")
            self._texts[file] = read_source_text(path) if self.has_file(file) else ""
        return self._texts[file]

    def read_lines(self, file: str) -> list[str]:
        if file not in self._lines:
            self._lines[file] = self.read(file).split("\n")
        return self._lines[file]

    def parse(self, file: str) -> list[ast.stmt]:
        if file not in self._trees:
            text = self.read(file) if self._parsed_bytes < _PARSED_BYTES_MAX else ""
            self._parsed_bytes += len(text)
            self._trees[file] = parse_module(text).body
        return self._trees[file]
