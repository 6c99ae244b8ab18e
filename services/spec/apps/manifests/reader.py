"""Chooses and reads the platform manifest of a directory."""

from __future__ import annotations

from pathlib import Path

from swarmbus.spec.apps.manifests.app_json import read_app_json
from swarmbus.spec.apps.manifests.model import AppManifest


def read_app_manifest(directory: Path) -> AppManifest:
    """Return a directory's manifest, which is empty if it has none. Errors are only warnings."""
    return read_app_json(directory)
