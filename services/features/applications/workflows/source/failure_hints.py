"""Suggests the package or the example values that a failed deployment's error names."""

from __future__ import annotations

import re
from collections.abc import Mapping

from swarmbus.features.applications.builders.python.package_changes import format_changes_assignment
from swarmbus.features.applications.core.setup.model import format_env_command
from swarmbus.features.applications.detection.python_packages import find_missing_package


def format_failure_hint(
    error: str, app: str, env: Mapping[str, str] | None, examples: Mapping[str, str], deploy: str
) -> str:
    """Return the hint, if any. ``env`` is None for an image. ``examples`` has values for the unset variables."""
    package = find_missing_package(error)
    if package and env is not None and (assignment := format_changes_assignment(env, [package])):
        return f"hint: {app} doesn't list {package}; to install it, run:\n    swarmctl env set {app} {assignment} && {deploy}"
    if named := next((each for each in re.findall(r"\w+_\w+", error) if each in examples), ""):
        return (
            f"hint: the error names {named}, which isn't set; check that these values from the example file are safe in "
            f"production, and run:\n    {format_env_command(app, examples)} && {deploy}"
        )
    return ""
