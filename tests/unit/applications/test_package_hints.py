"""Tests the commands that change an application's Python packages, and how a build's hints are completed."""

from __future__ import annotations

import subprocess
from datetime import date
from pathlib import Path

import pytest

from swarmbus.features.applications.builders.packaging import mask_variables
from swarmbus.features.applications.builders.python.package_changes import read_package_changes, suggest_package_changes
from swarmbus.features.applications.builders.python.unusable_packages import UnusablePackage
from swarmbus.features.applications.core.build_hints import format_env_hint, hints_for_app, retrying_with
from swarmbus.features.applications.workflows.source.package_hints import (
    PythonSource,
    find_package_date,
    format_missing_package_hint,
)
from swarmbus.kit.errors import InvalidArgument

CHANGES = "PYTHON_PACKAGE_CHANGES"


def test_hint_of_build_is_one_command() -> None:
    with hints_for_app("shop", "swarmctl deploy --name shop"):
        plain = format_env_hint("A=1")
        assert plain == "run `swarmctl env set shop A=1 && swarmctl deploy --name shop`"
        with retrying_with(lambda: "swarmctl deploy --setup"):
            assert format_env_hint("A=1") == "run `swarmctl env set shop A=1 && swarmctl deploy --setup`"
            assert format_env_hint("A=1", has_failed=False) == plain
    with hints_for_app("a", ""):
        assert format_env_hint("A=1") == "run `swarmctl env set a A=1`, and deploy again"


@pytest.mark.parametrize("value", ["--index-url=a", "a@https://a", "./a", "a-1-py3-none-any.whl", "a>", "a,b"])
def test_changes_name_only_packages(value: str) -> None:
    with pytest.raises(InvalidArgument, match="has an invalid entry"):
        read_package_changes({CHANGES: value})


@pytest.mark.parametrize(("value", "is_allowed"), [("Flask pillow>6 -rare", True), ("flask rare", False)])
def test_operator_adds_only_well_known_packages(value: str, *, is_allowed: bool) -> None:
    assert bool(mask_variables({CHANGES: value}, {CHANGES}, is_operator=True)) is is_allowed
    assert not mask_variables({CHANGES: value}, {CHANGES})


def test_unusable_package_is_upgraded_and_then_omitted() -> None:
    old = UnusablePackage("pillow", "pillow 6.2", "", "", needs_wheel=True)
    assert suggest_package_changes({}, [old]).endswith("='pillow>6.2'`")
    assert suggest_package_changes({CHANGES: "six pillow>6"}, [old]).endswith("='six -pillow'`")
    assert not suggest_package_changes({}, [old._replace(is_changeable=False)])


@pytest.mark.parametrize(
    ("error", "changes", "expected"),
    [
        ("Error loading psycopg2 module", "", "'psycopg2-binary django-cors-headers pillow'"),
        ("No module named 'PIL'", "django-cors-headers==3.0", "'django-cors-headers==3.0 pillow'"),
        ("No module named 'PIL'", "pillow", ""),
        ("No module named 'rare'", "", ""),
        ("No module named 'django.utils.six'", "", ""),
    ],
)
def test_only_well_known_missing_packages_are_suggested(
    tmp_path: Path, error: str, changes: str, expected: str
) -> None:
    (tmp_path / "requirements.txt").write_text("Django\n")
    (tmp_path / "a.py").write_text("import django\nINSTALLED_APPS = ['corsheaders', 'rare']\nmodels.ImageField()\n")
    source = PythonSource(tmp_path, tmp_path / "requirements.txt", {CHANGES: changes})
    hint = format_missing_package_hint(source, error, "shop", "again")
    assert hint.partition(f"{CHANGES}=")[2].removesuffix(" && again") == expected


def test_date_is_that_of_dependency_file_and_then_of_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    full, shallow = tmp_path / "full", tmp_path / "shallow"
    subprocess.run(("git", "init", "-q", full), check=True)
    for name, year in {"requirements.txt": 2019, "app.py": 2021, "README.md": 2025}.items():
        (full / name).write_text("a")
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"{year}-01-01T12:00:00Z")
        for args in ("add .", "-c user.name=a -c user.email=a@example.org commit -qm a"):
            subprocess.run(("git", *args.split()), cwd=full, check=True)
    subprocess.run(("git", "clone", "-q", "--depth=1", full.as_uri(), shallow), check=True)

    def find(folder: Path, current: str, year: int = 2026) -> str:
        source = PythonSource(folder, folder / "requirements.txt", {"PYTHON_PACKAGES_DATE": current})
        return str(find_package_date(source, date(year, 1, 2)) or "")

    assert [find(full, each) for each in ("", "2019-12-01", "2021-01-01")] == ["2019-12-01", "2021-01-01", ""]
    assert not find(full, "", 2021)
    assert find(shallow, "") == "2025-01-01"
