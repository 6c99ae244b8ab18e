"""Defines the settings of a backup job, applies requested changes to them, and describes the changes. Does no I/O.

Invariant: a setting that a request doesn't specify keeps its value. Defaults apply only to a new job.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.features.volume_backups.records import ACCESS, BACKUP_SERVER_SECRET, KEY, RECOVERY_KEY
from swarmbus.features.volume_backups.spec.destinations import HINT, format_retention, parse_retention
from swarmbus.features.volume_backups.spec.options import DEFAULT_RETENTION, BackupOptions, build_backup_schedule
from swarmbus.features.volume_backups.system_tasks import Backup
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import CronSchedule, ReplicatedJob, ServiceSpec
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

_NONE: Final = "none"


class BackupJobSettings(Struct, frozen=True, kw_only=True):
    """The settings of a backup job; the defaults are those of a new job."""

    to: str = ""
    schedule: CronSchedule | None = None
    keep: tuple[str, ...] = parse_retention(DEFAULT_RETENTION)
    stop: bool = False
    before: str = ""
    after: str = ""
    secrets: Mapping[str, str] = {}
    """Maps each environment variable that restic reads to the name of the secret that has its value."""


def get_job_settings(spec: ServiceSpec) -> BackupJobSettings:
    backup, copy = classify_system_task(spec), spec.task.copies
    assert isinstance(backup, Backup), "the caller found the job by its kind"
    assert copy is not None, "a backup job copies a volume"
    files = ((each.target.name, each.secret_name) for each in spec.task.container.secrets)
    return BackupJobSettings(
        to=next(iter(backup.destination), ""),
        schedule=spec.mode.schedule if isinstance(spec.mode, ReplicatedJob) else None,
        keep=backup.keep,
        stop=copy.stop,
        before=copy.before,
        after=copy.after,
        secrets={
            variable: name
            for variable, name in files
            if variable not in {KEY, RECOVERY_KEY, ACCESS, BACKUP_SERVER_SECRET}
        },
    )


def apply_options(old: BackupJobSettings, options: BackupOptions) -> BackupJobSettings:
    """Return the settings after a request; raises InvalidArgument if the request conflicts with a remaining setting."""
    named = {name: getattr(options, name) for name in ("to", "keep", "stop", "before", "after")}
    new = replace(
        old,
        **{name: value for name, value in named.items() if value is not None},
        schedule=_merge_schedule(old.schedule, options),
        secrets=_merge_secrets(old.secrets, options),
    )
    if not new.to:
        raise InvalidArgument.at("--to", "is required to set the backup destination", hint=HINT)
    if new.stop and (new.before or new.after):
        reason = "a backup job can't both stop the volume's tasks and run a command in them"
        if options.stop:
            hint = (
                "to remove the job's commands, add --before '' --after '' (in a stack file, before: '' and after: '')"
            )
            raise InvalidArgument.at("stop", f"conflicts with the job's commands: {reason}", hint=hint)
        hint = "to keep the tasks running, add --no-stop (in a stack file, stop: false)"
        raise InvalidArgument.at("before" if new.before else "after", f"conflicts with stop: {reason}", hint=hint)
    return new


def _merge_schedule(old: CronSchedule | None, options: BackupOptions) -> CronSchedule | None:
    base = old or options.schedule
    if options.cron is not None:
        cron = options.cron
    elif base is None:
        cron = ""
    else:
        cron = base.cron
    if not cron:
        if options.time_zone is not None:
            hint = "add --schedule"
            raise InvalidArgument.at("--schedule-time-zone", "requires a schedule", options.time_zone, hint)
        return None
    base = base or build_backup_schedule(cron, "UTC")
    return replace(base, cron=cron, time_zone=options.time_zone or base.time_zone)


def _merge_secrets(old: Mapping[str, str], options: BackupOptions) -> dict[str, str]:
    for variable in options.removed:
        if variable not in old:
            hint = f"the job has {', '.join(old) or 'no secrets'}"
            raise InvalidArgument.at("--secret-rm", "must name a variable of the job", variable, hint)
    remaining = {} if options.replaces_secrets else {key: old[key] for key in old if key not in options.removed}
    return {**remaining, **options.given}


def format_settings(settings: BackupJobSettings) -> dict[str, str]:
    """Return each setting as text, by its key in a stack file."""
    schedule = settings.schedule
    return {
        "to": settings.to,
        "schedule": _NONE if schedule is None else f"{schedule.cron} ({schedule.time_zone})",
        "keep": format_retention(settings.keep),
        "stop": "true" if settings.stop else "false",
        "before": repr(settings.before) if settings.before else _NONE,
        "after": repr(settings.after) if settings.after else _NONE,
        "secrets": ", ".join(f"{variable}={name}" for variable, name in sorted(settings.secrets.items())) or _NONE,
    }


def describe_changes(old: BackupJobSettings, new: BackupJobSettings) -> list[str]:
    """Return a line for each setting that differs."""
    before, after = format_settings(old), format_settings(new)
    return [f"{name}: {before[name]} -> {after[name]}" for name in before if before[name] != after[name]]


def describe_unspecified_settings(settings: BackupJobSettings, options: BackupOptions) -> list[str]:
    """Return a line for each job setting that ``options`` doesn't specify and that differs from its default."""
    actual, requested = format_settings(settings), format_settings(apply_options(BackupJobSettings(), options))
    return [f"{name}: {value}" for name, value in actual.items() if value != requested[name]]
