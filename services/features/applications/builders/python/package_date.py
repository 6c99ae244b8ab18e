"""Reads the date as of which an application's packages are resolved, and derives the options for it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import date
from typing import Final

from swarmbus.features.applications.special_variables import PYTHON_PACKAGES_DATE
from swarmbus.kit.errors import InvalidArgument

_BUILD_TOOLS: Final = ("setuptools", "wheel")
"""These have no date limit, because their old releases can't build a source package for uv."""


def read_package_date(env: Mapping[str, str]) -> date | None:
    """Return the date, or None if it isn't set. Raises InvalidArgument."""
    if not (text := env.get(PYTHON_PACKAGES_DATE, "").strip()):
        return None
    try:
        return date.fromisoformat(text)
    except ValueError:
        raise InvalidArgument.at(PYTHON_PACKAGES_DATE, "must be a date such as 2024-01-31", ascii(text[:40])) from None


def list_date_flags(day: date | None) -> list[str]:
    """Return the options that hide later releases from uv. Without a time, uv would use the local time zone."""
    if day is None:
        return []
    exempt = (f"--exclude-newer-package={name}=2999-01-01T00:00:00Z" for name in _BUILD_TOOLS)
    return [f"--exclude-newer={day}T23:59:59Z", *exempt]


def compute_newest_minor(day: date) -> int:
    """Return the newest minor version of Python 3 on a day. Since 3.8 in 2019, each October has had a new one."""
    return day.year - 2011 - (day.month <= 10)
