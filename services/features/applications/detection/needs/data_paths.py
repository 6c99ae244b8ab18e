"""Finds the directories in which an application stores data. One with code is skipped, because a volume would hide updates."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.dockerfile import DOCKERFILE, read_image_layout
from swarmbus.features.applications.detection.needs.model import DataPath
from swarmbus.features.applications.detection.needs.source_text import ENTRIES_MAX, read_source_text
from swarmbus.features.applications.detection.needs.sqlite_paths import FILES_MAX, find_path_argument
from swarmbus.features.applications.detection.needs.variable_names import is_printable_name
from swarmbus.features.applications.detection.needs.variable_reads import VariableRead

_PLAIN_PATH: Final = re.compile(r"/?[\w.][\w.-]{0,60}(?:/[\w.-]{1,60}){0,8}")
_DISPOSABLE: Final = re.compile(r"(?:^|/)\.?(?:tmp|temp|run|logs?|cache)(?:/|$)")
_BUILT: Final = re.compile(
    r"(?:^|/)(?:node_modules|\.?venv|\.next|dist|build|\.\.)(?:/|$)|(?:^|/)(?:static\w*|public)$"
)
_SYSTEM: Final = re.compile(
    r"/(?:s?bin|dev|etc|lib\d*|proc|sys|usr(?:/local)?/(?:s?bin|lib))(?:/.*)?|/(?:usr(?:/local)?|var)"
)
_CODE_SUFFIXES: Final = (
    ".js", ".mjs", ".cjs", ".jsx", ".ts", ".tsx", ".py", ".go", ".php", ".rb", ".jar", ".war",
    ".html", ".css", ".sql", ".prisma",
)  # fmt: skip  # several items per line
_UPLOADS: Final = re.compile(r"\bmulter\(\s*\{\s*dest:|\bdestination:(?:[^;]{0,200}?\b(?:cb|callback)\(\s*null,)?")
_STORE: Final = re.compile(
    r"\b(?:FileA?[sS]ync|JSONFile\w*)(?:<\w+>)?\(|\bDatastore(?:\.create)?\((?:\s*\{\s*filename:)?"
)
"""Matches the code before the file of lowdb or NeDB."""


def list_image_volumes(directory: Path, *, is_image: bool) -> tuple[list[DataPath], list[str]]:
    """Return the places for the data of a Dockerfile's volumes, and warnings about those that can't be kept."""
    layout = read_image_layout(read_source_text(directory / DOCKERFILE))
    paths, warnings, source = [], [], f"VOLUME in the {DOCKERFILE}"
    for volume in layout.volumes[:FILES_MAX]:
        relative = posixpath.relpath(volume, layout.workdir)
        is_inside = not relative.startswith("..") and (layout.workdir != "/" or os.path.isdir(directory / relative))
        if not _PLAIN_PATH.fullmatch(volume) or _DISPOSABLE.search(volume) or _BUILT.search(volume):
            continue
        roots = {layout.workdir, *layout.destinations}
        copied = {posixpath.relpath(volume, each) for each in roots if volume.startswith(f"{each}/")}
        has_code = any(f"{each}/".startswith(f"{volume}/") for each in roots) or any(
            _has_code(directory / each) for each in ({*copied, relative} if is_inside else copied)
        )
        if has_code or _SYSTEM.fullmatch(volume):
            warnings.append(
                f"the {DOCKERFILE} declares a volume for {volume}, which has code or system files, so it isn't kept; "
                "list the paths with data in the variable PERSISTENT_PATHS"
            )
        elif is_image:
            paths.append(DataPath(_format_directory(volume), source))
        elif is_inside:
            paths.append(DataPath(_format_directory(relative), source))
        else:
            # A native process doesn't get the image's variables.
            pattern = re.compile(rf"(?:[\w+]+:/*)?{re.escape(volume)}(?:/[\w./-]{{0,200}})?")
            variables = {
                x: value for x, value in layout.env.items() if pattern.fullmatch(value) and is_printable_name(x)
            }
            variables.pop("HOME", None)
            paths.append(DataPath(_format_directory(volume), source, variables))
    return paths, warnings


def list_node_stores(directory: Path, sources: Mapping[str, str]) -> tuple[list[DataPath], list[str]]:
    """Return the directories of uploads and of JSON databases, and warnings about the files that can't be kept."""
    paths, warnings = [], []
    for source, text in sources.items():
        # An upload that is moved or deleted is only a temporary file.
        if "multer" in text and not re.search(r"\brename(?:Sync)?\(|cloudinary|\bS3", text):
            found = _list_arguments(_UPLOADS, source, text)
            paths += [DataPath(_format_directory(x), source) for x in found if not _has_code(directory / x)]
        for file in _list_arguments(_STORE, source, text) if re.search("lowdb|nedb", text) else ():
            # These libraries replace their file, which would also replace a link to the volume.
            if (parent := posixpath.dirname(file)) and not _has_code(directory / parent):
                paths.append(DataPath(_format_directory(parent), source))
            else:
                warnings.append(f"each deployment loses the data in {file}; in {source}, move it to its own directory")
    return paths[:FILES_MAX], warnings[:FILES_MAX]


def list_absolute_databases(reads: Mapping[str, VariableRead], env: Mapping[str, str]) -> Iterator[DataPath]:
    """Yield a file in the application's directory for each SQLite file that a variable's default puts outside it."""
    for name, read in reads.items():
        found = re.fullmatch(r"(file:)?/[\w./-]{0,200}?(\w[\w-]{0,60}\.(?:db|sqlite3?))", read.default)
        if found and env.get(name, value := f"{found[1] or ''}./{found[2]}") == value:
            yield DataPath(found[2], read.source, {name: value})


def _list_arguments(pattern: re.Pattern[str], source: str, text: str) -> Iterator[str]:
    for found in islice(pattern.finditer(text), FILES_MAX):
        path = posixpath.normpath(find_path_argument(source, text, found.end()))
        is_plain = _PLAIN_PATH.fullmatch(path) and path != "." and not path.startswith("/")
        if is_plain and not _DISPOSABLE.search(path) and not _BUILT.search(path):
            yield path


def _has_code(directory: Path) -> bool:
    names = (name for _, _, files in os.walk(directory) for name in files)
    return any(name.endswith(_CODE_SUFFIXES) for name in islice(names, ENTRIES_MAX))


def _format_directory(path: str) -> str:
    return f"{path}/" if posixpath.splitext(path)[1] else path
