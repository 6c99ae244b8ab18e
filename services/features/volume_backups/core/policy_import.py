"""Reads the policy of a backup job that has no record, because 0.5.0 wrote it or may still lead. Does no I/O."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.policies import BackupPolicy, BackupRun, JobOverrides
from swarmbus.features.volume_backups.system_tasks import get_backup
from swarmbus.kit.model.specs import ReplicatedJob, ServiceSpec
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.text import parse_assignments


def import_policy(job: ServiceSpec) -> BackupPolicy:
    """Return the policy from which ``build_job_spec`` derives a job."""
    backup = get_backup(job)
    container = job.task.container
    mode = job.mode if isinstance(job.mode, ReplicatedJob) else ReplicatedJob()
    env = parse_assignments(container.env)
    secrets = {reference.target.name: reference.secret_name for reference in container.secrets}
    secrets.pop(records.BACKUP_SERVER_SECRET, None)
    keys: dict[str, str] = {
        file: secrets.pop(file) for file in (records.KEY, records.RECOVERY_KEY, records.ACCESS) if file in secrets
    }
    settings = {"hooks": job.task.copies, "schedule": mode, "keep": backup.keep}
    overridden = job.annotations.labels.get(records.OVERRIDES_LABEL, "").split()
    assert job.task.copies is not None, "a backup job copies a volume"
    return BackupPolicy(
        copy=job.task.copies,
        repository=backup.repository,
        destination=backup.destination,
        secrets=secrets,
        keys=keys,
        schedule=mode.schedule,
        keep=backup.keep,
        retention_tag=env.get(records.RETENTION_TAG, ""),
        tags=tuple(filter(None, env.get(records.EXTRA_TAGS, "").split(","))),
        is_archive=records.IS_ARCHIVE in env,
        image=container.image,
        is_cluster=is_background_copy(job.task),
        overrides=replace(JobOverrides(), **{name: value for name, value in settings.items() if name in overridden}),
        run=BackupRun(
            request=env.get(records.REQUEST, ""),
            upload=env.get(records.SKIP_UNCHANGED, ""),
            keep_current=env.get(records.KEEP_CURRENT, ""),
            lost_snapshot=env.get(records.LOST_SNAPSHOT, ""),
        ),
    )
