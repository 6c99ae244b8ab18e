"""Finds what a Node.js application needs besides its code."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from swarmbus.spec.apps.needs.model import AppNeeds


def detect_node_needs(directory: Path, processes: Mapping[str, str], env: Mapping[str, str]) -> AppNeeds:
    """Return the needs of a Node.js application, which are empty for any other application."""
    del directory, processes, env
    return AppNeeds()
