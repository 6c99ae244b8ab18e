"""Determines which data a mount refers to, and whether two mounts on one host share data.

A node's check for second writers and the plans of a stack migration both use these rules.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import NamedTuple

_VOLUME_DIRECTORY = re.compile(r"/volumes/([^/]+)/_data(?:/|$)")


class DataLocation(NamedTuple):
    volume: str
    """The name of the Docker volume that has the data, if any."""
    path: str
    """The normalized host path of the data, if it is known."""

    def __str__(self) -> str:
        return f"volume {self.volume}" if self.volume else self.path

    def overlaps(self, other: DataLocation, *, counts_parent: bool) -> bool:
        """Return whether a writer of ``other`` writes to this data.

        With ``counts_parent``, a directory above a host path counts too. One above Docker's own directory for a volume
        never counts, because monitoring agents mount ``/``.
        """
        if self.volume and self.volume == other.volume:
            return True
        counts_parent = counts_parent and not self.path.endswith("/_data")
        return _contains(self.path, other.path) or (counts_parent and _contains(other.path, self.path))


def locate_data(source: str, options: Mapping[str, str] | None = None, directory: str = "") -> DataLocation:
    """Return the data of a host path or a volume name.

    ``options`` are a volume's driver options, which can bind it to a host path. ``directory`` is where the engine keeps
    the volume, if that is known.
    """
    if source.startswith("/"):
        found = _VOLUME_DIRECTORY.search(path := _normalize(source))
        return DataLocation(found[1] if found else "", path)
    device = options.get("device", "") if options and "bind" in options.get("o", "") else ""
    return DataLocation(source, _normalize(device) or _normalize(directory))


def _normalize(path: str) -> str:
    """Return an absolute path as Docker resolves it, or an empty string for any other text."""
    return posixpath.normpath(f"/{path.lstrip('/')}") if path.startswith("/") else ""


def _contains(directory: str, path: str) -> bool:
    return bool(directory and path) and f"{path}/".startswith(f"{directory.rstrip('/')}/")
