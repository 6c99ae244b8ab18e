"""Plans the jobs that back up a stack's volumes. Like the data, the jobs remain when the stack is removed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from swarmbus.features.volume_backups.records import BACKUP_SERVER_SECRET, KEY
from swarmbus.features.volume_backups.spec.destinations import NodeDestination
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.stack_keys import StackBackup
from swarmbus.features.volume_backups.workflows import jobs, repositories
from swarmbus.features.volume_backups.workflows.settings import get_job_settings
from swarmbus.features.volume_backups.workflows.stack_jobs import encode_backups
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Secret, Service
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.specs import Annotations, Replicated, SecretReference, SecretSpec, ServiceSpec
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    find_local_volume_mounts,
    get_source_engine,
)
from swarmbus.kit.model.task_declarations import DECLARATION_LABEL
from swarmbus.operations.context import Context
from swarmbus.spec.field_differences import diff_specs
from swarmbus.spec.stack.secret_changes import ObjectDeployStep


def list_backup_volume_keys(backup: StackBackup, services: Iterable[ServiceSpec]) -> Iterator[VolumeKey]:
    """Yield the volumes that a backup covers, one per slot if the volume name contains the slot template."""
    for spec in services:
        if all(mount.source != backup.source for mount in find_local_volume_mounts(spec.task)):
            continue
        name = jobs.SERVICE.sub(lambda _, own=spec.annotations.name: own, backup.source)  # type: ignore[misc]
        slots = spec.mode.replicas if isinstance(spec.mode, Replicated) and jobs.SLOT.search(name) else 1
        for slot in range(1, slots + 1):
            yield VolumeKey(engine=get_source_engine(spec.task, name), name=jobs.SLOT.sub(str(slot), name))


def list_backups(
    backups: Iterable[StackBackup], services: Iterable[ServiceSpec]
) -> list[tuple[VolumeKey, BackupOptions]]:
    """Return each volume of a stack that is backed up, with the settings of its job."""
    specs = tuple(services)
    return [(key, each.options) for each in backups for key in dict.fromkeys(list_backup_volume_keys(each, specs))]


def encode_steps(backups: Iterable[StackBackup], services: Iterable[ServiceSpec]) -> bytes:
    return encode_backups(list_backups(backups, services))


async def plan_steps(
    context: Context, backups: Iterable[StackBackup], services: Iterable[ServiceSpec], planned_secrets: Collection[str]
) -> tuple[ObjectDeployStep, ...]:
    """Return a step for each backup job and its dependencies. ``planned_secrets`` lists secrets that the deployment creates."""
    wanted = list_backups(backups, services)
    if not wanted:
        return ()
    planner = _BackupPlanner(await context.client.services.list(), await context.client.secrets.list(), planned_secrets)
    for key, options in wanted:
        await planner.add_volume_backup(context, key, options)
    return tuple(planner.steps.values())


class _BackupPlanner:
    def __init__(
        self, services: Iterable[Service], secrets: Iterable[Secret], planned_secrets: Collection[str]
    ) -> None:
        self._services = tuple(services)
        self._secrets = {secret.name: secret for secret in secrets if not secret.superseded_by}
        self._coming = planned_secrets
        self.steps: dict[tuple[str, str], ObjectDeployStep] = {}

    async def add_volume_backup(self, context: Context, key: VolumeKey, options: BackupOptions) -> None:
        """Add the steps for the backup of one volume."""
        given = [self._build_secret_reference(name, file) for file, name in options.given.items()]
        given.append(self._plan_builtin_secret(KEY, "encrypts all backups"))
        assert options.to is not None, "x-backup requires a destination"
        destination: tuple[str, ...] = (options.to,)
        if isinstance(options.destination, NodeDestination):
            given.append(
                self._plan_builtin_secret(BACKUP_SERVER_SECRET, "grants access to the backup directories on nodes")
            )
            node = await context.client.nodes.get(options.destination.node)
            store_service = repositories.find_backup_store(self._services, node, options.destination)
            if store_service is None:
                self._add_step(
                    PlanAction.CREATE,
                    "service",
                    repositories.choose_backup_store_name(self._services, node, options.destination),
                    f"stores backups in {options.to}",
                )
            destination = (
                options.to,
                str(0 if store_service is None else repositories.get_backup_store_port(store_service)),
            )
        known = jobs.find_backup_job(self._services, key)
        job = jobs.apply_backup_options(
            jobs.build_default_backup_job(self._services, key) if known is None else known.spec,
            options,
            destination,
            given,
        )
        settings = get_job_settings(job)
        assert settings.schedule is not None, "stack backups always have a schedule"
        why = f"backs up {key.name} to {options.to}, {settings.schedule.cron}"
        if known is None:
            self._add_step(PlanAction.CREATE, "service", job.annotations.name, why)
        elif job == known.spec:
            self._add_step(PlanAction.LEAVE, "service", known.name, why)
        else:
            differences = diff_specs(known.spec, job)
            fields = ", ".join(each.field for each in differences if not each.field.endswith(DECLARATION_LABEL))
            changes = "".join(f"; {line}" for line in jobs.describe_job_changes(known.spec, job))
            self._add_step(PlanAction.UPDATE, "service", known.name, f"{why}; changes {fields}{changes}")

    def _plan_builtin_secret(self, name: str, why: str) -> SecretReference:
        """Return a reference to a built-in secret, and plan to create the secret if it is missing."""
        if name not in self._secrets:
            self._add_step(PlanAction.CREATE, "secret", name, why)
        return self._build_secret_reference(name, name, is_planned=True)

    def _build_secret_reference(self, name: str, file: str, *, is_planned: bool = False) -> SecretReference:
        known = self._secrets.get(name)
        if known is None and not is_planned and name not in self._coming:
            hint = f"`swarmctl secret create {name} FILE`"
            raise InvalidArgument.at("x-backup.secrets", "refers to a secret that does not exist", name, hint)
        placeholder = Secret(id=SecretId(""), spec=SecretSpec(annotations=Annotations(name=name)))
        return build_secret_reference(known or placeholder, file)

    def _add_step(self, verb: PlanAction, noun: str, name: str, why: str) -> None:
        self.steps[noun, name] = ObjectDeployStep(verb=verb.value, noun=noun, name=name, why=why)
