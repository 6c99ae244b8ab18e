"""Plans the jobs that back up a stack's volumes. Like the data, the jobs remain when the stack is removed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from swarmbus.features.volume_backups.core.policy_changes import apply_options, describe_changes
from swarmbus.features.volume_backups.records import BACKUP_SERVER_SECRET, KEY
from swarmbus.features.volume_backups.spec.destinations import NodeDestination
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.stack_keys import StackBackup
from swarmbus.features.volume_backups.workflows import jobs, policies, repositories
from swarmbus.features.volume_backups.workflows.stack_jobs import encode_backups
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    find_local_volume_mounts,
    get_source_engine,
)
from swarmbus.operations.context import Context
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
    existing = await context.client.services.list()
    stored = await policies.fetch_policies(context)
    secrets = {secret.name for secret in await context.client.secrets.list() if not secret.superseded_by}
    steps: dict[tuple[str, str], ObjectDeployStep] = {}

    def add_step(verb: PlanAction, noun: str, name: str, why: str) -> None:
        steps[noun, name] = ObjectDeployStep(verb=verb.value, noun=noun, name=name, why=why)

    for key, options in wanted:
        for name in options.given.values():
            if name not in secrets and name not in planned_secrets:
                hint = f"`swarmctl secret create {name} FILE`"
                raise InvalidArgument.at("x-backup.secrets", "refers to a secret that does not exist", name, hint)
        if KEY not in secrets:
            add_step(PlanAction.CREATE, "secret", KEY, "encrypts all backups")
        assert options.to is not None, "x-backup requires a destination"
        where: tuple[str, ...] = (options.to,)
        if isinstance(options.destination, NodeDestination):
            if BACKUP_SERVER_SECRET not in secrets:
                add_step(
                    PlanAction.CREATE,
                    "secret",
                    BACKUP_SERVER_SECRET,
                    "grants access to the backup directories on nodes",
                )
            node = await context.client.nodes.get(options.destination.node)
            store = repositories.find_backup_store(existing, node, options.destination)
            if store is None:
                name = repositories.choose_backup_store_name(existing, node, options.destination)
                add_step(PlanAction.CREATE, "service", name, f"stores backups in {options.to}")
            where += (str(0 if store is None else repositories.get_backup_store_port(store)),)
        known = policies.find_policy(stored, key)
        policy = apply_options(policies.propose_policy(stored, key) if known is None else known.policy, options, where)
        assert policy.schedule is not None, "stack backups always have a schedule"
        why = f"backs up {key.name} to {options.to}, {policy.schedule.cron}"
        if known is None:
            add_step(PlanAction.CREATE, "service", await policies.choose_job_name(context, policy.repository), why)
        else:
            verb = PlanAction.LEAVE if policy == known.policy else PlanAction.UPDATE
            add_step(verb, "service", known.job.name, "; ".join((why, *describe_changes(known.policy, policy))))
    return tuple(steps.values())
