"""Decides whether newer Python packages may have caused a failure, and describes how to get the older ones."""

from __future__ import annotations

import re
from datetime import date, timedelta
from typing import Final

from swarmbus.features.applications.core.setup.model import format_env_command
from swarmbus.kit.model.status.legacy_text import has_known_release_cause, reports_application_failure
from swarmbus.kit.model.workloads.app_variables import PYTHON_PACKAGES_DATE, PYTHON_VERSION

AGE_MIN: Final = timedelta(days=90)
_DATE_MIN: Final = date(2019, 12, 1)
"""Earlier packages often fail on Python 3.8, the oldest available version. Django 3.0 followed a day later."""
_SYMPTOM: Final = re.compile(r'Traceback|File ".*", line')
_INCOMPATIBILITY: Final = re.compile(r"\b(?:Attribute|Import|ModuleNotFound|Type|Name|Config|Pydantic\w+)Error: ")
_OTHER_CAUSE: Final = re.compile("no such table|SyntaxError: ")


def may_be_package_change(error: str, *, lacks_setup: bool) -> bool:
    """Return whether an error, with its hints, has no known cause that older packages would leave in place."""
    if _OTHER_CAUSE.search(error) or has_known_release_cause(error, ignored_variable=PYTHON_VERSION):
        return False
    if lacks_setup:  # A missing variable is None, which causes some of the same exceptions.
        return bool(_INCOMPATIBILITY.search(error)) and "NoneType" not in error
    return reports_application_failure(error) or bool(_SYMPTOM.search(error) or _INCOMPATIBILITY.search(error))


def choose_package_date(listed: date | None, coded: date, current: str, today: date) -> date | None:
    """Return the next value to try after ``current``, given the last changes of the dependency file and of the code.

    The packages were chosen when they were listed, but later code may need newer ones. Recent code gets no suggestion,
    because it is the more likely cause of a failure.
    """
    days = sorted(max(each, _DATE_MIN) for each in (listed or coded, coded) if each >= (listed or coded))
    return next((each for each in days if str(each) > current), None) if days[-1] + AGE_MIN <= today else None


def format_date_hint(app: str, day: date, deploy_command: str) -> str:
    return (
        f"hint: newer Python packages may have broken {app}, so it may need those of {day}\n"
        "  to use the packages of that day, which lack later security fixes, run:\n"
        f"    {format_env_command(app, {PYTHON_PACKAGES_DATE: str(day)})} && {deploy_command}"
    )
