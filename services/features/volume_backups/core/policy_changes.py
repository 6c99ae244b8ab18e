"""Applies requested changes to a backup policy, and describes them. Does no I/O.

Invariant: a setting that a request doesn't specify keeps its value. Defaults apply only to a new job.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.records import JOB_ID, JOB_TAG_PREFIX
from swarmbus.features.volume_backups.spec.destinations import (
    HINT,
    format_retention,
    parse_destination,
    parse_retention,
)
from swarmbus.features.volume_backups.spec.options import DEFAULT_RETENTION, BackupOptions, build_backup_schedule
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import CronSchedule, VolumeCopy

_NONE: Final = "none"
_OWN_SNAPSHOTS: Final = JOB_TAG_PREFIX + JOB_ID


def build_default_policy(copy: VolumeCopy, repository: str) -> BackupPolicy:
    """Return a policy without a destination, for ``apply_options`` to complete."""
    return BackupPolicy(copy=copy, repository=repository, keep=parse_retention(DEFAULT_RETENTION))


def apply_options(old: BackupPolicy, options: BackupOptions, where: tuple[str, ...] = ()) -> BackupPolicy:
    """Return the policy after a request. Raises InvalidArgument if the request conflicts with a remaining setting.

    ``where`` is the requested destination, with the port of its backup store.
    """
    hooks = {name: value for name in ("stop", "before", "after") if (value := getattr(options, name)) is not None}
    copy = replace(old.copy, **hooks)
    new = replace(
        old,
        copy=copy,
        destination=where or ((options.to,) if options.to else old.destination),
        keep=old.keep if options.keep is None else options.keep,
        schedule=_merge_schedule(old.schedule, options),
        secrets=_merge_secrets(old.secrets, options),
    )
    if not new.to:
        raise InvalidArgument.at("--to", "is required to set the backup destination", hint=HINT)
    if copy.stop and (copy.before or copy.after):
        reason = "a backup job can't both stop the volume's tasks and run a command in them"
        if options.stop:
            hint = (
                "to remove the job's commands, add --before '' --after '' (in a stack file, before: '' and after: '')"
            )
            raise InvalidArgument.at("stop", f"conflicts with the job's commands: {reason}", hint=hint)
        hint = "to keep the tasks running, add --no-stop (in a stack file, stop: false)"
        raise InvalidArgument.at("before" if copy.before else "after", f"conflicts with stop: {reason}", hint=hint)
    if new.destination != old.destination:
        new = replace(new, run=replace(new.run, keep_current=""))
    # A new destination may already contain snapshots. Limit the retention policy to the job's own snapshots until a
    # request explicitly sets ``keep``.
    if options.keep is None and is_new_destination(old, new):
        return replace(new, retention_tag=_OWN_SNAPSHOTS)
    if options.keep is not None and old.retention_tag == _OWN_SNAPSHOTS:
        return replace(new, retention_tag="")
    return new


def is_new_destination(old: BackupPolicy, new: BackupPolicy) -> bool:
    return not old.to or parse_destination(old.to) != parse_destination(new.to)


def _merge_schedule(old: CronSchedule | None, options: BackupOptions) -> CronSchedule | None:
    base = old or options.schedule
    cron = base.cron if base and options.cron is None else options.cron
    if not cron:
        if options.time_zone is not None:
            hint = "add --schedule"
            raise InvalidArgument.at("--schedule-time-zone", "requires a schedule", options.time_zone, hint)
        return None
    base = base or build_backup_schedule(cron, "UTC")
    suspended = base.suspended and not options.cron
    return replace(base, cron=cron, time_zone=options.time_zone or base.time_zone, suspended=suspended)


def _merge_secrets(old: Mapping[str, str], options: BackupOptions) -> dict[str, str]:
    for variable in options.removed:
        if variable not in old:
            hint = f"the job has {', '.join(old) or 'no secrets'}"
            raise InvalidArgument.at("--secret-rm", "must name a variable of the job", variable, hint)
    remaining = {} if options.replaces_secrets else {key: old[key] for key in old if key not in options.removed}
    return {**remaining, **options.given}


def format_settings(policy: BackupPolicy) -> dict[str, str]:
    """Return each setting as text, by its key in a stack file."""
    schedule = policy.schedule
    return {
        "to": policy.to,
        "schedule": _NONE if schedule is None else f"{schedule.cron} ({schedule.time_zone})",
        "keep": format_retention(policy.keep),
        "stop": "true" if policy.copy.stop else "false",
        "before": repr(policy.copy.before) if policy.copy.before else _NONE,
        "after": repr(policy.copy.after) if policy.copy.after else _NONE,
        "secrets": ", ".join(f"{variable}={name}" for variable, name in sorted(policy.secrets.items())) or _NONE,
    }


def describe_changes(old: BackupPolicy, new: BackupPolicy) -> list[str]:
    """Return a line for each setting that differs, plus one if the scope of the retention policy does."""
    before, after = format_settings(old), format_settings(new)
    lines = [f"{name}: {before[name]} -> {after[name]}" for name in before if before[name] != after[name]]
    if old.retention_tag != new.retention_tag and new.keep:
        lines.append(describe_retention_scope(new))
    return lines


def describe_retention_scope(policy: BackupPolicy) -> str:
    if policy.retention_tag:
        return "snapshots that are already in the repository are not deleted until you set keep"
    return "keep applies to all snapshots of the volume in the repository"


def describe_unspecified_settings(policy: BackupPolicy, options: BackupOptions) -> list[str]:
    """Return a line for each job setting that ``options`` doesn't specify and that differs from its default."""
    default = build_default_policy(VolumeCopy(name=""), "")
    actual, requested = format_settings(policy), format_settings(apply_options(default, options))
    return [f"{name}: {value}" for name, value in actual.items() if value != requested[name]]
