"""Records the release that replaces this computer's own Node.js or Go, so that later deployments don't downgrade."""

from __future__ import annotations

from swarmbus.features.applications.detection.source_tree import read_optional_text
from swarmbus.operations.packages.build_cache import compute_cache_key
from swarmbus.operations.packages.runtime_request import RuntimeRequest


class RuntimeUpdate:
    def __init__(self, request: RuntimeRequest, *replaced: object) -> None:
        """``replaced`` includes the installed version, so that the record stops applying when that version changes."""
        self._path = request.cache / "runtime-updates" / compute_cache_key(replaced)

    def read_version(self) -> str:
        """Return the recorded version, or an empty string."""
        return read_optional_text(self._path)

    def store_version(self, version: str) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text(version)
