"""Reads and writes the versions that are stored with a release. ``Toolchain.pins`` describes their format."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.operations.packages.build_cache import compute_cache_key

_PACKAGE: Final = re.compile(r"([a-z0-9]+(?:-[a-z0-9]+)*)=(\d[\w.+!]*)", re.ASCII)
_RUNTIME_VERSION: Final = re.compile(r"\d{1,3}\.\d{1,3}\.\d{1,3}")


class Pin:
    """The versions for one declaration, such as a list of requirements. Another declaration has other versions."""

    def __init__(self, title: str, *declaration: object) -> None:
        self._suffix = f"#{compute_cache_key(declaration)[:16]}"
        self._key = title + self._suffix

    def read_versions(self, request: BuildRequest) -> dict[str, str]:
        """Return the versions by name. Without any, use those under another title, as for another architecture."""
        similar = (value for key, value in request.pins.items() if key.endswith(self._suffix))
        tokens = (request.pins.get(self._key) or next(similar, "")).split()
        return {found[1]: found[2] for found in map(_PACKAGE.fullmatch, tokens) if found}

    def read_runtime(self, request: BuildRequest, name: str) -> str:
        """Return a version such as ``3.12.4``, or an empty string."""
        version = self.read_versions(request).get(name, "")
        return version if _RUNTIME_VERSION.fullmatch(version) else ""

    def encode(self, versions: Mapping[str, str]) -> dict[str, str]:
        return {self._key: " ".join(map("=".join, sorted(versions.items())))} if versions else {}


def report_unavailable_pin(request: BuildRequest, runtime: str, cause: object) -> None:
    request.report(
        f"warning: the last release has {runtime}, which can't be installed, so the version changes: {cause}"
    )
