"""Derives the job of every backup policy: a user's, a database's, and the cluster's. Does no I/O."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.previous_release import VARIABLES, format_variables
from swarmbus.features.volume_backups.system_tasks import Backup, get_backup
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.spec_edits import replace_container, replace_task, without_keys
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    ReplicatedJob,
    RestartPolicy,
    SecretReference,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.storage.local_volumes import BACKGROUND_COPY_LABEL
from swarmbus.kit.model.task_declarations import declare_system_task, update_declaration
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.task_input import SETTINGS
from swarmbus.kit.state.view import StoreView

_TASK: Final = TaskSpec(
    driver="process",
    container=ContainerSpec(isolation="none"),
    restart=RestartPolicy(condition=RestartCondition.ON_FAILURE, delay_s=60.0, max_attempts=2),
)
_CLUSTER_TASK: Final = TaskSpec(
    driver="process",
    container=ContainerSpec(isolation="none", labels={BACKGROUND_COPY_LABEL: "yes"}),
    restart=RestartPolicy(condition=RestartCondition.ON_FAILURE, delay_s=15.0, max_attempts=1),
)


def build_job_spec(view: StoreView, name: str, policy: BackupPolicy, current: ServiceSpec | None) -> ServiceSpec:
    """Return the spec of a policy's job, without its input. Raises NotFound if a secret is missing.

    A user's job keeps the settings of ``current`` that no policy has, such as limits that were set under 0.5.0.
    """
    spec = current or ServiceSpec(annotations=Annotations(name=name), task=_TASK)
    task = replace(_CLUSTER_TASK, force_update=spec.task.force_update) if policy.is_cluster else spec.task
    files = policy.secrets | policy.keys
    if len(policy.destination) > 1:
        files[records.BACKUP_SERVER_SECRET] = records.BACKUP_SERVER_SECRET
    still = ("--still",) if policy.copy.stop else ()
    container = replace(
        task.container,
        image=policy.image,
        command=(*records.SAVE, *still, *policy.keep, policy.repository, *policy.destination),
        args=(),
        secrets=tuple(_find_reference(view, task, file, secret) for file, secret in files.items()),
    )
    task = replace(task, container=container, copies=policy.copy)
    kind = Backup(volume=policy.volume, repository=policy.repository, destination=policy.destination, keep=policy.keep)
    new = replace(spec, mode=ReplicatedJob(schedule=policy.schedule), task=task)
    return new if task == spec.task else declare_system_task(new, kind)


def with_job_input(spec: ServiceSpec, job_id: str, policy: BackupPolicy, *, has_variables: bool) -> ServiceSpec:
    """Return a job with the input for its next run, as a file or else as the variables of 0.5.0."""
    env, options = parse_assignments(spec.task.container.env), without_keys(spec.task.driver_options, SETTINGS)
    if has_variables:
        env |= format_variables(policy)
    else:
        tag = policy.retention_tag.replace(records.JOB_ID, job_id)
        settings = records.JobSettings(
            retention_tag=tag, tags=policy.tags, is_archive=policy.is_archive, run=policy.run
        )
        env, options[SETTINGS] = without_keys(env, *VARIABLES), msgspec.json.encode(settings).decode()
    entries = tuple(f"{key}={value}" for key, value in env.items() if value or key not in VARIABLES)
    new = replace_task(replace_container(spec, env=entries), driver_options=options)
    return update_declaration(spec, new, get_backup(spec))


def _find_reference(view: StoreView, task: TaskSpec, file: str, name: str) -> SecretReference:
    """Prefer the version that the job has, because only that key opens its repository."""
    for reference in task.container.secrets:
        if (reference.target.name, reference.secret_name) == (file, name):
            return reference
    if (secret := view.find_secret_by_name(name)) is None:
        raise NotFound(f"secret {name} not found")
    return build_secret_reference(secret, file)
