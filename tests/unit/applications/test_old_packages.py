"""Tests when a failure leads to the Python packages of an earlier date, and how that date is read."""

from __future__ import annotations

from datetime import date

import pytest

from swarmbus.features.applications.builders.python.package_date import compute_newest_minor, read_package_date
from swarmbus.features.applications.core.setup.old_packages import may_be_package_change
from swarmbus.kit.errors import InvalidArgument


@pytest.mark.parametrize(
    ("error", "lacks_setup", "expected"),
    [
        ("GET / returned 500 Internal Server Error", False, True),
        ("GET / returned 500 Internal Server Error", True, False),
        ("exited with code 3\nImportError: cannot import name 'url_quote'", True, True),
        ("exited with code 3\nTypeError: 'NoneType' object is not iterable", True, False),
        ("the application uses Python 3.14\nrun `swarmctl env set shop PYTHON_VERSION=3.9`", False, True),
        ("exited with code 3\n  hint: run `swarmctl env set shop KEY=VALUE`", False, False),
        ("returned 500\nno such table: user", False, False),
        ("exited with code 127", False, False),
        ("GET / returned 400 Bad Request", False, False),
    ],
)
def test_packages_are_suspected_only_without_other_cause(error: str, *, lacks_setup: bool, expected: bool) -> None:
    assert may_be_package_change(error, lacks_setup=lacks_setup) is expected


@pytest.mark.parametrize(("day", "minor"), [(date(2020, 9, 1), 8), (date(2022, 12, 1), 11), (date(2025, 4, 3), 13)])
def test_default_python_existed_on_date(day: date, minor: int) -> None:
    assert compute_newest_minor(day) == minor


def test_invalid_date_is_rejected() -> None:
    assert read_package_date({"PYTHON_PACKAGES_DATE": ""}) is None
    with pytest.raises(InvalidArgument, match="must be a date"):
        read_package_date({"PYTHON_PACKAGES_DATE": "--index-url=a"})
