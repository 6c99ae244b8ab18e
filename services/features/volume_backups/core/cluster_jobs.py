"""Defines the policies of cluster jobs, which copy a volume to the one destination of the cluster. Does no I/O.

A cluster job is an ordinary backup job that uploads through the state store. It exists in addition to the user's job,
if the volume has one. The feature ``recovery`` decides which volumes get one.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.features.volume_backups.core.policy_changes import apply_options
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.records import (
    COPY_SQLITE,
)
from swarmbus.features.volume_backups.spec.options import NIGHTLY, BackupOptions, build_backup_schedule
from swarmbus.features.volume_backups.system_tasks import is_cluster_job, list_backup_jobs
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import (
    CronSchedule,
    ReplicatedJob,
    VolumeCopy,
)
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy
from swarmbus.kit.model.storage.local_volumes import (
    NODE_ENGINE_NAME,
    VolumeKey,
)
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.view import StoreView

VOLUME_KIND: Final = "volume"
EVERY_MINUTE: Final = "* * * * *"
EVERY_FIVE_MINUTES: Final = "*/5 * * * *"
HOURLY: Final = "0 * * * *"


class ItemCoverage(Value):
    """The status of the cluster's copy of one volume or database."""

    kind: str
    name: str
    as_of: float = 0.0
    """The time up to which the copy has the data, or 0 if there is no copy."""
    uploaded_at: float = 0.0
    """The time of the last upload's data. A later ``as_of`` means that the data hasn't changed since."""
    repository: str = ""
    problem: str = ""
    """A clause that names the item. It is empty while the first copy is on schedule."""
    remedy: Remedy = NO_REMEDY
    is_warning: bool = False
    """Whether the copy is current despite the problem."""
    is_unreachable: bool = False
    """Whether the destination is the cause, so that all items share the problem."""
    is_deferred: bool = False
    """Whether the problem is that the first copy waits for its schedule."""


def index_cluster_jobs(view: StoreView) -> dict[VolumeKey, Service]:
    return {backup.volume: job for job, backup in list_backup_jobs(view.services.values()) if is_cluster_job(job.spec)}


def name_cluster_repository(key: VolumeKey) -> str:
    """Return the repository of a plain volume. Its suffix separates it from those of other kinds of data."""
    return f"{key.name}.{key.engine or NODE_ENGINE_NAME}"


def choose_default_schedule(copy: VolumeCopy) -> CronSchedule:
    """Return a schedule that suits the cost of a run: a stop is downtime, and a hook usually writes a full dump.

    Other volumes are copied as often as PostgreSQL, so that a recovered row doesn't refer to a file that is missing.
    """
    cron = HOURLY if copy.after or copy.before not in {"", f"{COPY_SQLITE} {copy.name}"} else EVERY_MINUTE
    return build_backup_schedule(NIGHTLY if copy.stop else cron, "UTC")


def override_settings(old: BackupPolicy, options: BackupOptions) -> BackupPolicy:
    """Return a cluster job's policy with settings that the leader then leaves unchanged. Raises InvalidArgument."""
    if options.given or options.removed:
        hint = "use `swarmctl backup enable`, or add --to with another destination for a separate job"
        raise InvalidArgument.at("--secret", "cannot change the credentials of the cluster's backups", hint=hint)
    if options.cron == "":
        hint = "to back up less often, use --schedule; to stop all of them, run `swarmctl backup disable`"
        raise InvalidArgument.at("--no-schedule", "does not apply to the cluster's backups", hint=hint)
    new = apply_options(old, options, old.destination)
    overrides = old.overrides
    if options.cron or options.time_zone:
        overrides = replace(overrides, schedule=ReplicatedJob(schedule=new.schedule))
    if options.keep is not None:
        overrides = replace(overrides, keep=options.keep)
    if new.copy != old.copy:
        # After --no-stop, the job inherits the user's hooks again.
        is_chosen = new.copy.stop or options.before is not None or options.after is not None
        overrides = replace(overrides, hooks=new.copy if is_chosen else None)
        if overrides.schedule is None:
            new = replace(new, schedule=choose_default_schedule(new.copy))
    return replace(new, overrides=overrides)
