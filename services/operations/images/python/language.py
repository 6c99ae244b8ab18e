"""Adds Python to the image of an application that has Python dependencies or names a Python version."""

from __future__ import annotations

import re

from swarmbus.operations.images.python.project_files import find_dependency_file
from swarmbus.operations.images.toolchain import BuildRequest, Toolchain

_RUNS_PYTHON = re.compile(r"\bpython[\d.]*\b|\.py\b")


def prepare_python(request: BuildRequest) -> Toolchain | None:
    """Return the Python toolchain of an application, or None if it uses the nodes' Python or none at all."""
    file = find_dependency_file(request.directory.resolve())
    names_version = any((request.directory / name).is_file() for name in (".python-version", "runtime.txt"))
    if file is None and not (names_version and any(map(_RUNS_PYTHON.search, request.start_commands))):
        return None
    from swarmbus.operations.images.python.toolchain import build_python_toolchain  # noqa: PLC0415 - slow to import

    return build_python_toolchain(request, file)
