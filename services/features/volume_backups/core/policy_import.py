"""Reads the policy of a backup job that has no record, because 0.5.0 wrote it or may still lead. Does no I/O."""

from __future__ import annotations

from msgspec.structs import asdict, replace

from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.policies import BackupPolicy, JobOverrides
from swarmbus.features.volume_backups.previous_release import parse_variables
from swarmbus.features.volume_backups.system_tasks import get_backup
from swarmbus.kit.model.specs import ReplicatedJob, ServiceSpec
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.task_input import SETTINGS


def import_policy(job: ServiceSpec) -> BackupPolicy:
    """Return the policy from which ``build_job_spec`` derives a job."""
    backup = get_backup(job)
    container = job.task.container
    mode = job.mode if isinstance(job.mode, ReplicatedJob) else ReplicatedJob()
    given = decode_json_or_none(job.task.driver_options.get(SETTINGS, ""), records.JobSettings)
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
        image=container.image,
        is_cluster=is_background_copy(job.task),
        overrides=replace(JobOverrides(), **{name: value for name, value in settings.items() if name in overridden}),
        **asdict(given or parse_variables(parse_assignments(container.env))),
    )
