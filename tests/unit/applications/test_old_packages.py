"""Tests how the date of Python packages is read."""

from __future__ import annotations

from datetime import date

import pytest

from swarmbus.features.applications.builders.python.package_date import compute_newest_minor, read_package_date
from swarmbus.kit.errors import InvalidArgument


@pytest.mark.parametrize(("day", "minor"), [(date(2020, 9, 1), 8), (date(2022, 12, 1), 11), (date(2025, 4, 3), 13)])
def test_default_python_existed_on_date(day: date, minor: int) -> None:
    assert compute_newest_minor(day) == minor


def test_invalid_date_is_rejected() -> None:
    assert read_package_date({"PYTHON_PACKAGES_DATE": ""}) is None
    with pytest.raises(InvalidArgument, match="must be a date"):
        read_package_date({"PYTHON_PACKAGES_DATE": "--index-url=a"})
