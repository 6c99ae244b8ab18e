"""The arguments of workflows that accept one path or several."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

StrPath = str | os.PathLike[str]


def to_absolute_paths(paths: StrPath | Iterable[StrPath]) -> tuple[Path, ...]:
    return tuple(Path(each).absolute() for each in ((paths,) if isinstance(paths, str | os.PathLike) else paths))
