"""Copies the running swarmbus release to the node's state directory, so that an upgrade has no effect until a restart.

Processes that start later and modules that are imported later load their code from this snapshot. So do the gateway's
data plane and ``taskd``, which outlive the node. A source checkout isn't copied, so that developers see their changes.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from pathlib import Path

INSTALLED = Path(__file__).parents[2]
"""The directory that contains the package."""
_PACKAGE = "swarmbus"
_SNAPSHOTS_MAX = 2
"""The number of release snapshots to keep: the current one and the previous one, which may still be serving connections
to published ports.
"""


def snapshot_path(directory: Path, installed: Path = INSTALLED) -> Path:
    """Return the snapshot path under ``directory`` for the release at ``installed``, or ``installed`` for a checkout."""
    if not installed.name.endswith("-packages"):
        return installed
    digest = hashlib.sha256()
    for path in sorted((installed / _PACKAGE).rglob("*.py")):
        status = path.stat()
        digest.update(f"{path.relative_to(installed)} {status.st_size} {status.st_mtime_ns}\n".encode())
    return directory / digest.hexdigest()[:16]


def create_snapshot(snapshot: Path, installed: Path = INSTALLED) -> None:
    """Create the snapshot if it is missing, and remove older ones. Raises OSError."""
    if snapshot == installed:
        return
    if not snapshot.exists():
        staging = snapshot.with_name("new")
        shutil.rmtree(staging, ignore_errors=True)
        shutil.copytree(installed / _PACKAGE, staging / _PACKAGE, copy_function=_hard_link_or_copy)
        staging.replace(snapshot)
    os.utime(snapshot)
    releases = sorted(snapshot.parent.iterdir(), key=lambda path: path.stat().st_mtime, reverse=True)
    for older in releases[_SNAPSHOTS_MAX:]:
        shutil.rmtree(older, ignore_errors=True)


def redirect_imports_to(source: str) -> None:
    """Make this process import all further swarmbus modules from ``source``, if that directory has the package."""
    if not os.path.isdir(os.path.join(source, _PACKAGE)):
        return
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == _PACKAGE and hasattr(module, "__path__"):
            module.__path__ = [os.path.join(source, *name.split("."))]


def _hard_link_or_copy(source: str, target: str) -> None:
    """Hard-link a file, which uses no disk space, or copy it if that fails.

    A hard link is safe, because installers replace files instead of modifying them.
    """
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
