"""Reads the volumes that a Dockerfile declares. One with code is skipped, because a volume would hide updates."""

from __future__ import annotations

import os
import posixpath
import re
from itertools import islice
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.dockerfile import DOCKERFILE, read_image_layout
from swarmbus.features.applications.detection.source_tree import read_source_text

_VOLUMES_MAX: Final = 8
_ENTRIES_MAX: Final = 20_000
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


def list_image_volumes(directory: Path, *, is_image: bool) -> tuple[list[str], list[str]]:
    """Return the places for the data of a Dockerfile's volumes, and warnings about those that can't be kept."""
    layout = read_image_layout(read_source_text(directory / DOCKERFILE))
    paths, warnings = [], []
    for volume in layout.volumes[:_VOLUMES_MAX]:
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
        elif is_inside and not is_image:
            paths.append(_format_directory(relative))
        # A native process doesn't get the image's variables, so it doesn't use a path that they select.
        elif is_image or not any(volume in each for each in layout.env.values()):
            paths.append(_format_directory(volume))
    return paths, warnings


def _has_code(directory: Path) -> bool:
    names = (*files for _, _, files in os.walk(directory))
    return any(name.endswith(_CODE_SUFFIXES) for name in islice(names, _ENTRIES_MAX))


def _format_directory(path: str) -> str:
    return f"{path}/" if posixpath.splitext(path)[1] else path
