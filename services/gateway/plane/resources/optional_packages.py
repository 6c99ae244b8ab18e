"""Imports installed packages on demand. A worker starts without ``site``, so they aren't on its module path."""

from __future__ import annotations

import importlib
import os
import sys
from types import ModuleType

PACKAGE_PATH_VARIABLE = "SWARMBUS_PLANE_PACKAGES"
"""The environment variable in which the gateway passes its own module path to a worker."""


def import_installed(name: str) -> ModuleType:
    """Import a module from the gateway's installed packages. Raises ImportError."""
    for directory in os.environ.get(PACKAGE_PATH_VARIABLE, "").split(os.pathsep):
        if directory and directory not in sys.path:
            sys.path.append(directory)
    return importlib.import_module(name)
