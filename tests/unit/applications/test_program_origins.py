"""Tests that an application is recognized from any clone or directory, and distinguished from another one with its
name.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from swarmbus.features.applications.workflows.source.app_source import (
    AppOrigin,
    compute_version_name,
    detect_app_origin,
    format_origin,
    is_different_app,
    update_origin_label,
)
from tests.support.fakes.clock_and_ids import ManualClock


def git(folder: Path, *arguments: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    identity = ("-c", "user.name=a", "-c", "user.email=a@example.org")
    subprocess.run(("git", "-C", str(folder), *identity, *arguments), check=True, capture_output=True)


def clone(folder: Path, *urls: str) -> AppOrigin:
    """Return the origin of a directory that has these Git remotes."""
    git(folder, "init", "-q")
    for name, url in zip(("origin", "upstream"), urls, strict=False):
        git(folder, "remote", "add", name, url)
    return detect_app_origin(folder)


@pytest.mark.parametrize(
    "url",
    [
        "git@Example.org:ana/shop.git",
        "https://example.org/ana/shop",
        "https://ci:token@example.org/ana/shop.git",
        "ssh://git@example.org:2222/ana/shop.git/",
        "git+ssh://example.org/ana/shop",
    ],
)
def test_git_remote_url_forms_normalize_to_same_repository(tmp_path: Path, url: str) -> None:
    origin = clone(tmp_path / "a/shop", url)
    assert origin.repositories == ("example.org/ana/shop",)
    known = clone(tmp_path / "other", "https://example.org/ana/shop").label
    assert not is_different_app(known, origin)
    assert "token" not in origin.label


def test_app_from_different_repository_is_different_app_unless_it_is_fork_of_original(tmp_path: Path) -> None:
    known = clone(tmp_path / "a/shop", "https://example.org/ana/shop").label
    assert is_different_app(known, clone(tmp_path / "b/shop", "https://example.org/bob/shop"))
    assert not is_different_app(known, clone(tmp_path / "c/shop", "git@x.org:bob/shop", "git@example.org:ana/shop"))
    assert format_origin(known) == "example.org/ana/shop"


def test_app_keeps_identity_when_moved_but_two_directories_in_one_repo_are_different_apps(tmp_path: Path) -> None:
    clone(tmp_path / "all", "https://example.org/ana/all")
    one, two = tmp_path / "all/one/shop", tmp_path / "all/two/shop"
    one.mkdir(parents=True)
    two.mkdir(parents=True)
    known = detect_app_origin(one).label
    assert format_origin(known) == "example.org/ana/all/one/shop"
    assert is_different_app(known, detect_app_origin(two))
    assert not is_different_app(known, detect_app_origin(one))
    one.rmdir()
    assert not is_different_app(known, detect_app_origin(two))


def test_two_directories_without_git_are_distinct_applications(tmp_path: Path) -> None:
    one, two = tmp_path / "my shop", tmp_path / "b/shop"
    one.mkdir()
    two.mkdir(parents=True)
    known = detect_app_origin(one).label
    assert format_origin(known) == known == detect_app_origin(one).location
    assert not is_different_app(known, detect_app_origin(one))
    assert is_different_app(known, detect_app_origin(two))
    assert not is_different_app(f"elsewhere:{one}", detect_app_origin(two)), (
        "an origin on another host can't be compared"
    )
    one.rmdir()
    assert not is_different_app(known, detect_app_origin(two)), "a renamed directory is the same application"
    assert update_origin_label(known, detect_app_origin(two)) == known


def test_app_identity_is_preserved_when_directory_becomes_git_repository(tmp_path: Path) -> None:
    folder = tmp_path / "shop"
    folder.mkdir()
    known = detect_app_origin(folder).label
    url = "https://example.org/ana/shop"
    origin = clone(folder, url)
    assert not is_different_app(known, origin)
    assert not is_different_app(known, clone(tmp_path / "clone", url)), (
        "the first directory now has the same repository"
    )
    assert update_origin_label(known, origin) == origin.label
    assert update_origin_label(origin.label, detect_app_origin(tmp_path)) == origin.label


def test_app_version_is_git_commit_with_timestamp_added_for_uncommitted_changes(tmp_path: Path) -> None:
    clock = ManualClock()
    folder = tmp_path / "shop"
    folder.mkdir()
    time = compute_version_name(folder, clock)
    assert len(time) == len("19700101-000000")
    git(folder, "init", "-q")
    assert compute_version_name(folder, clock) == time
    (folder / "app.py").write_text("")
    git(folder, "add", ".")
    git(folder, "commit", "-qm", "first")
    commit = compute_version_name(folder, clock)
    assert time not in commit
    (folder / "app.py").write_text("changed")
    assert compute_version_name(folder, clock) == f"{commit}-{time}"
