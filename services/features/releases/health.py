"""Adds the issues of releases to the dispatcher."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.dispatcher.core.health.releases import (
    find_release_issues,
    find_unsafe_settings_issue,
    was_job_left_behind,
)

PART: Final = HealthPart(
    find_service_issues=find_release_issues,
    find_outage_issues=find_unsafe_settings_issue,  # An update that was rolled back must not hide it.
    was_job_left_behind=was_job_left_behind,
)
