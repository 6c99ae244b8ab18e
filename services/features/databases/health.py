"""Adds the issues of databases, and their notes for ``swarmctl why``, to the dispatcher."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.features.databases.core.issues import (
    find_database_issues,
    find_outage_issues,
    format_memory_command,
    list_report_remedies,
    suggest_runtime_upload,
)
from swarmbus.features.databases.core.member_issues import describe_database

PART: Final = HealthPart(
    find_service_issues=find_database_issues,
    find_outage_issues=find_outage_issues,
    describe_service=describe_database,
    list_report_remedies=list_report_remedies,
    format_memory_command=format_memory_command,
    suggest_image_upload=suggest_runtime_upload,
)
