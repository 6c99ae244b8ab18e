"""Locates the files of swarmbus and its Python. Tasks need them, because databases and static sites run ``swarmctl``."""

from __future__ import annotations

import re
import site
import sys
from functools import cache
from pathlib import Path
from typing import Final

from swarmbus.kit.model.specs import ContainerSpec, get_argv

_PREFIX_ENTRIES: Final = ("bin", "lib", "lib64", "pyvenv.cfg", "ssl/cacert.pem", "ssl/cert.pem", "share/zoneinfo")
"""A prefix such as ``~/.local`` also has private data, so tasks get only these parts."""
_STATIC_SERVER: Final = re.compile(r"\bswarmctl static\b")


@cache
def list_installation_paths() -> tuple[Path, ...]:
    """Return the existing paths that ``swarmctl`` needs, with symbolic links unresolved.

    The agent's own modules are no guide, because it loads them from a snapshot in the state directory.
    """
    prefixes = map(Path, (sys.prefix, sys.base_prefix))
    paths = [Path(sys.executable), *(prefix / name for prefix in prefixes for name in _PREFIX_ENTRIES)]
    for entry in filter(Path.is_absolute, map(Path, sys.path)):
        if entry.name.endswith("-packages"):
            paths.append(entry)
        elif not entry.match("run/releases/*"):  # An editable installation refers to a checkout.
            paths.append(entry / "swarmbus")
    if user_base := _find_user_base():
        paths.append(Path(user_base, "bin", "swarmctl"))
    return tuple(filter(Path.exists, dict.fromkeys(paths)))


def runs_swarmctl(container: ContainerSpec) -> bool:
    args = get_argv(container)
    return args[0] == "swarmctl" or bool(_STATIC_SERVER.search(" ".join(args)))


def build_installation_env_vars(container: ContainerSpec) -> dict[str, str]:
    """Return the variables with which a task that has its own home directory finds a ``pip install --user``."""
    return {"PYTHONUSERBASE": base} if (base := _find_user_base()) and runs_swarmctl(container) else {}


def _find_user_base() -> str | None:
    return site.USER_BASE if site.USER_SITE in sys.path else None
