"""Tests the commands that change an application's Python packages, and how a build's hints are completed."""

from __future__ import annotations

import pytest

from swarmbus.features.applications.builders.packaging import mask_variables
from swarmbus.features.applications.builders.python.package_changes import read_package_changes, suggest_package_changes
from swarmbus.features.applications.builders.python.unusable_packages import UnusablePackage
from swarmbus.features.applications.core.build_hints import format_env_hint, hints_for_app, retrying_with
from swarmbus.features.applications.workflows.source.failure_hints import format_failure_hint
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
        ("Error loading psycopg2 module", "", "psycopg2-binary"),
        ("No module named 'PIL'", "django-cors-headers==3.0", "'django-cors-headers==3.0 pillow'"),
        ("No module named 'PIL'", "pillow", ""),
        ("No module named 'rare'", "", ""),
        ("No module named 'django.utils.six'", "", ""),
    ],
)
def test_only_well_known_missing_packages_are_suggested(error: str, changes: str, expected: str) -> None:
    hint = format_failure_hint(error, "shop", {CHANGES: changes}, {}, "again")
    assert hint.partition(f"{CHANGES}=")[2].removesuffix(" && again") == expected
