"""Redirects imports of ``services`` to ``swarmbus``, for third-party drivers that use the package's former name.

Invariants:

- Each module is loaded only once, regardless of the name that it is imported by. Otherwise, a driver would get
  duplicate classes that fail the agent's type checks.
- Imports of an unrelated package that is named ``services`` aren't redirected.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

from swarmbus.kit.deprecation import warn_old_name
from swarmbus.kit.runtime.log import Log

LEGACY_NAME, CURRENT_NAME = "services", "swarmbus"
_PACKAGE_DIR = Path(__file__).resolve().parents[2]


class _LegacyNameFinder(MetaPathFinder, Loader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] != LEGACY_NAME:
            return None
        found = PathFinder.find_spec(fullname, path, target)
        if found is not None and not (found.origin and Path(found.origin).resolve().is_relative_to(_PACKAGE_DIR)):
            return None
        if fullname == LEGACY_NAME:
            warn_old_name(LEGACY_NAME, CURRENT_NAME)
            # Python hides that warning by default, and the node's operator reads only the log.
            Log("drivers").warning("a driver imports the deprecated package name 'services'; use 'swarmbus'")
        return ModuleSpec(fullname, self)

    def exec_module(self, module: ModuleType) -> None:
        """Replace the new, empty module with the real one."""
        name = module.__name__
        sys.modules[name] = import_module(CURRENT_NAME + name.removeprefix(LEGACY_NAME))


def install_legacy_import_hook() -> None:
    """Let this process import ``services.…`` as ``swarmbus.…``."""
    if not any(isinstance(finder, _LegacyNameFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _LegacyNameFinder())
