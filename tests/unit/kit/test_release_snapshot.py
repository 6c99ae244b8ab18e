"""Tests that a node keeps running the release that it started with, even if another is installed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.supervisor import release_snapshot

FIRST, SECOND = "said = 'first'\n", "said = 'second one'\n"


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """Return a site-packages directory with a stub package named swarmbus."""
    package = tmp_path / "site-packages" / "swarmbus"
    (package / "late").mkdir(parents=True)
    (package / "__init__.py").write_text("")
    (package / "late" / "__init__.py").write_text(FIRST)
    return package.parent


def install(site: Path, text: str) -> None:
    """Replace a file as pip and dpkg do."""
    fresh = site / "fresh"
    fresh.write_text(text)
    fresh.replace(site / "swarmbus" / "late" / "__init__.py")


def take_snapshot(site: Path) -> Path:
    snapshot_dir = release_snapshot.snapshot_path(site.parent / "releases", site)
    release_snapshot.create_snapshot(snapshot_dir, site)
    return snapshot_dir


def test_new_install_gets_separate_release_snapshot(site: Path) -> None:
    first = take_snapshot(site)
    install(site, SECOND)
    second = take_snapshot(site)
    assert [(snapshot_dir / "swarmbus" / "late" / "__init__.py").read_text() for snapshot_dir in (first, second)] == [
        FIRST,
        SECOND,
    ]
    assert take_snapshot(site) == second, "a restart must reuse the snapshot"


def test_only_two_newest_release_snapshots_are_retained(site: Path) -> None:
    snapshot_dirs = []
    for number in range(4):
        install(site, f"said = {10**number}\n")
        snapshot_dirs.append(take_snapshot(site))
        os.utime(snapshot_dirs[-1], (number, number))
    assert sorted(snapshot_dirs[0].parent.iterdir()) == sorted(snapshot_dirs[-2:])


def test_source_checkout_is_used_without_snapshot(tmp_path: Path) -> None:
    assert release_snapshot.snapshot_path(tmp_path / "releases", tmp_path / "src") == tmp_path / "src"
    release_snapshot.create_snapshot(tmp_path / "src", tmp_path / "src")
    assert not (tmp_path / "releases").exists()


def test_modules_imported_after_upgrade_come_from_snapshot_of_running_release(site: Path) -> None:
    snapshot_dir = take_snapshot(site)
    install(site, SECOND)
    source = Path(release_snapshot.__file__).read_text()
    program = f"""
import sys
sys.path.insert(0, {str(site)!r})
import swarmbus
space = dict(__file__="/a/b/c/d/e")
exec({source!r}, space)
space["redirect_imports_to"]("/nowhere")
space["redirect_imports_to"]({str(snapshot_dir)!r})
import swarmbus.late
print(swarmbus.late.said)
"""
    done = subprocess.run([sys.executable, "-S", "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "first\n"


def test_installed_release_path_contains_swarmbus_package() -> None:
    assert Path(release_snapshot.__file__).is_relative_to(release_snapshot.INSTALLED / "swarmbus")
