"""Copies the source tree, with a virtual environment that imports swarmbus from the copy.

``PYTHONPATH`` isn't enough, because tasks don't inherit it, and would run the checkout's code.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
import venv
from pathlib import Path

from tests.support.paths import PACKAGE_CACHE, ROOT
from tests.support.third_party.restic_versions import NEWEST as NEWEST_RESTIC

COPIED = ("services", "tests", "docs", "examples", "tools", "pyproject.toml", "CHANGELOG.md", "README.md", "Makefile")
EXCLUDED = shutil.ignore_patterns("__pycache__", "*.pyc")
PYTHON = ".venv/bin/python"


def copy_tree(tree: Path) -> Path:
    tree.mkdir()
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, tree / name, ignore=EXCLUDED)
        else:
            shutil.copy(source, tree / name)
    (tree / "swarmbus").symlink_to("services")
    create_environment(tree)
    return tree


def create_environment(tree: Path) -> None:
    prefix = tree / ".venv"
    venv.create(prefix, symlinks=True)
    # Python ignores the .pth files in a listed directory, so an unreadable copy can't fall back to the checkout.
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))
    (packages / "copy.pth").write_text(f"{tree}\n{sysconfig.get_path('purelib')}\n", encoding="utf-8")
    for script in Path(sys.prefix, "bin").glob("swarm*"):
        copy = Path(shutil.copy(script, prefix / "bin"))
        copy.write_bytes(script.read_bytes().replace(os.fsencode(sys.prefix), os.fsencode(prefix)))
    # Installed engines contain their own path, so only the downloads are shared.
    for download in (PACKAGE_CACHE, NEWEST_RESTIC.parents[1]):
        if download.exists():
            (prefix / download.name).symlink_to(download)
