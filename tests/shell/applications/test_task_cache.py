"""Tests the limits of the builders' cache in a build task."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmbus.features.applications.cluster_builds import task_cache
from swarmbus.operations.packages.build_cache import walk_files
from tests.support.inputs.source_apps import write_files


def test_task_cache_retains_recent_entries_and_small_downloads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_cache, "DOWNLOAD_BYTES_MAX", 10)
    cache = write_files(tmp_path, {"home/.npm/a": "12345678", "xdg/uv/a": "123"}) / "xdg/swarmbus"
    for at, name in enumerate(("builds/a", "package-sets/a", "package-sets/b", "package-sets/c", "node/.half-a")):
        os.utime(write_files(cache / name, {"f": ""}), (at, at))
    used = {"builds/b/f", "python/a/f", "python/b/f", "python/c/f"}
    with task_cache.limit_task_cache(cache, tmp_path / "home"):
        write_files(cache, dict.fromkeys(used, ""))
    assert set(walk_files(cache)) == {*used, "package-sets/b/f", "package-sets/c/f"}
    assert list(walk_files(tmp_path, without={"swarmbus"})) == ["xdg/uv/a"]
