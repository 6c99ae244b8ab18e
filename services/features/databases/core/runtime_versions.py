"""Compares the versions of a database's runtimes.

An image's tag has the versions of the packages that write the data, as in ``18.6_pgvector0.8.1``. A command has no
other record of a running database, whose lock may have been replaced. A tag can have only the server's.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from swarmbus.features.databases.records import Engine
from swarmbus.kit.model.syntax.image_names import split_image

PGVECTOR: Final = "pgvector"
_TAG: Final = re.compile(rf"([0-9.]{{1,20}})(?:_{PGVECTOR}([0-9a-z.]{{1,20}}))?")

Versions = Mapping[str, str]
"""The version of each package, by its name."""


def format_tag(engine: Engine, versions: Versions) -> str:
    return versions[engine] + (f"_{PGVECTOR}{versions[PGVECTOR]}" if PGVECTOR in versions else "")


def read_image_versions(engine: Engine, image: str) -> Versions:
    """Return the versions in a tag, or none for the image of an upgrade, which has two runtimes."""
    found = _TAG.fullmatch(split_image(image)[1])
    pairs = zip((engine.value, PGVECTOR), found.groups(), strict=True) if found else ()
    return {name: version for name, version in pairs if version}


def parse_version(version: str) -> list[tuple[int, str]]:
    """Return the sort key of a released version, such as ``18.10``, ``10.5p1``, or ``2026c``."""
    return [(int(number or -1), letters) for number, letters in re.findall(r"([0-9]{1,30})|([a-z]+)", version)]


def list_newer(first: Versions, second: Versions) -> list[str]:
    """Return each package of ``first`` that is newer than in ``second``, as in ``pgvector 0.8.6``."""
    shared = (name for name in first if name in second)
    return [f"{name} {first[name]}" for name in shared if parse_version(first[name]) > parse_version(second[name])]
