"""Finds the database images in an application's Compose files, which support other evidence but never replace it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.needs.source_text import is_inside, read_source_text
from swarmbus.features.releases.interface.attachments import DatabaseKind, DatabaseNeed

_FILES_MAX: Final = 16
_IMAGE: Final = re.compile(r"""(?m)^[ \t]+image:[ \t]*["']?([\w./-]{1,200})(?::(?:pg)?(\d{1,2})\b)?""")
_KINDS: Final = (
    (DatabaseKind.POSTGRES, re.compile(r"postgres(?:ql)?|postgis|pgvector")),
    (DatabaseKind.REDIS, re.compile(r"redis|valkey")),
    (DatabaseKind.MYSQL, re.compile(r"mysql|mariadb")),
    (DatabaseKind.MONGODB, re.compile(r"mongo(?:db)?")),
)
_EXTENSIONS: Final = {"postgis": ("postgis",), "pgvector": ("vector",)}


def list_compose_databases(directory: Path) -> dict[DatabaseKind, DatabaseNeed]:
    """Return the first database of each kind in the Compose files."""
    found: dict[DatabaseKind, DatabaseNeed] = {}
    files = (path for parent in ("", "docker/") for path in directory.glob(f"{parent}*compose*.y*ml"))
    files = (path for path in files if is_inside(directory, path))
    for path in sorted(files, key=lambda each: (len(str(each)), each))[:_FILES_MAX]:
        for image, version in _IMAGE.findall(read_source_text(path)):
            name = image.rpartition("/")[2]
            for kind in (kind for kind, pattern in _KINDS if pattern.fullmatch(name)):
                major = int(version or 0) if kind is DatabaseKind.POSTGRES else 0
                need = DatabaseNeed(kind, path.name, major_version=major, extensions=_EXTENSIONS.get(name, ()))
                found.setdefault(kind, need)
    return found
