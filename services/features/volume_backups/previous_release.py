"""Converts between the input of a backup job and the variables that 0.5.0 has instead."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from swarmbus.features.volume_backups.records import BackupRun, JobSettings

VARIABLES: Final = (
    "SWARMBUS_BACKUP_SKIP_UNCHANGED",
    "SWARMBUS_BACKUP_TAGS",
    "SWARMBUS_BACKUP_IS_ARCHIVE",
    "SWARMBUS_RETENTION_TAG",
    "SWARMBUS_BACKUP_KEEP_CURRENT",
    "SWARMBUS_BACKUP_LOST_SNAPSHOT",
    "SWARMBUS_BACKUP_REQUEST",
)


def format_variables(settings: JobSettings) -> dict[str, str]:
    run, tags, is_archive = settings.run, ",".join(settings.tags), "yes" if settings.is_archive else ""
    values = (run.upload, tags, is_archive, settings.retention_tag, run.keep_current, run.lost_snapshot, run.request)
    return dict(zip(VARIABLES, values, strict=True))


def parse_variables(env: Mapping[str, str]) -> JobSettings:
    upload, tags, is_archive, retention_tag, keep_current, lost_snapshot, request = (env.get(x, "") for x in VARIABLES)
    return JobSettings(
        retention_tag=retention_tag,
        tags=tuple(filter(None, tags.split(","))),
        is_archive=bool(is_archive),
        run=BackupRun(request=request, upload=upload, keep_current=keep_current, lost_snapshot=lost_snapshot),
    )
