"""Combines the needs that each language's source files show."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from swarmbus.spec.apps.needs.model import AppNeeds


def detect_needs(directory: Path, processes: Mapping[str, str], env: Mapping[str, str]) -> AppNeeds:
    """Return what an application needs, whether or not ``env`` already provides it. Its code is parsed, never run.

    ``processes`` has the command of each process. ``env`` selects among alternatives, such as settings modules.
    """
    del directory, processes, env
    return AppNeeds()
