"""Tests the extraction of conda packages, which has no sandbox on the deploying host."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime import conda_package
from tests.support.inputs.runtime_packages import PackageDirectory

ESCAPING_LINKS = {"bin": "here/..", "here": "."}
"""The first link points outside only after the second one exists."""


def build_package(directory: Path, links: dict[str, str]) -> Path:
    packages = PackageDirectory(directory / "packages")
    return packages.paths[packages.add_package("tool", {}, links).digest]


def test_extraction_rejects_outside_path_when_link_loop_hides_it(tmp_path: Path) -> None:
    (tmp_path / "notes").write_text("mine")
    package = build_package(tmp_path, {**ESCAPING_LINKS, "loop": "loop", "loop/../bin/notes": "other"})
    with pytest.raises(FailedPrecondition, match="is outside the package"):
        conda_package.extract_package(package, tmp_path / "prefix", str)
    assert (tmp_path / "notes").read_text() == "mine"


def test_entry_point_is_rejected_when_bin_points_outside(tmp_path: Path) -> None:
    conda_package.extract_package(build_package(tmp_path, ESCAPING_LINKS), tmp_path / "prefix", str)
    with pytest.raises(FailedPrecondition, match="is outside the package"):
        conda_package.write_entry_points(["tool = tool:main"], tmp_path / "prefix", "/opt")
    assert not (tmp_path / "tool").exists()


def test_extraction_needs_bz2_only_for_old_format(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = build_package(tmp_path, {})
    monkeypatch.setitem(sys.modules, "bz2", None)
    extract_package = runpy.run_path(conda_package.__file__)["extract_package"]
    with pytest.raises(FailedPrecondition, match="lacks the module bz2"):
        extract_package(package, tmp_path / "prefix", str)
