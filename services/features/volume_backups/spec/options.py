"""Backup options for a volume, from either flags or a stack file."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from swarmbus.features.volume_backups.spec.destinations import Destination, parse_destination
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import CronSchedule
from swarmbus.kit.model.syntax.cron import parse_cron, parse_zone

DEFAULT_RETENTION: Final = "7d,4w,6m"
"""The default retention policy."""
NIGHTLY: Final = "0 3 * * *"
MISSED_WINDOW_S: Final = 12 * 3600.0
"""A backup that was missed while its node was down still runs within this window."""
RUN_HISTORY_LIMIT: Final = 5
NO_TASK_FOR_COMMAND: Final = "stops the tasks, so a command can't run in them"


class BackupOptions(Struct, frozen=True, kw_only=True):
    """A request to create or change a backup job. A setting that is None keeps its current value."""

    to: str | None = None
    """The destination as the user wrote it."""
    keep: tuple[str, ...] | None = None
    given: Mapping[str, str] = {}
    """Maps each environment variable that the destination requires to the name of the secret that has its value."""
    removed: tuple[str, ...] = ()
    """Variables whose secrets are removed from the job."""
    replaces_secrets: bool = False
    """Whether ``given`` replaces all secrets of the job, instead of adding to them."""
    cron: str | None = None
    """The cron expression of the schedule. An empty string removes the schedule."""
    time_zone: str | None = None
    schedule: CronSchedule | None = None
    """The default schedule, used only if the job doesn't have one yet."""
    stop: bool | None = None
    before: str | None = None
    after: str | None = None

    @property
    def destination(self) -> Destination | None:
        return None if self.to is None else parse_destination(self.to)


def parse_restic_variable_name(text: str, path: str) -> str:
    """Return the name of a variable that restic reads from a secret; raises InvalidArgument."""
    if not re.fullmatch(r"[A-Z][A-Z0-9_]*", text):
        raise InvalidArgument.at(path, "must be an uppercase variable name", text, "for example, AWS_ACCESS_KEY_ID")
    return text


def parse_cron_expression(text: str, path: str) -> str:
    """Validate and return a cron expression. Raises InvalidArgument."""
    try:
        parse_cron(text)
    except ValueError as error:
        raise InvalidArgument.at(path, str(error), text) from None
    return text


def parse_time_zone(text: str, path: str) -> str:
    """Validate and return a time zone name. Raises InvalidArgument."""
    try:
        parse_zone(text)
    except ValueError as error:
        raise InvalidArgument.at(path, str(error), text) from None
    return text


def build_backup_schedule(cron: str, zone: str) -> CronSchedule:
    return CronSchedule(cron=cron, time_zone=zone, missed_window_s=MISSED_WINDOW_S, keep_last=RUN_HISTORY_LIMIT)
