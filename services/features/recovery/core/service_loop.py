"""Creates, updates, and removes the services that write a cluster's backups: its jobs, and the state store."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.rules_part import get_system_task_rules
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.tasks.lifecycle import NewId
from swarmbus.dispatcher.core.versions.specs import build_spec_version, needs_new_version, next_spec_version
from swarmbus.features.databases.core.stored import RECORDS
from swarmbus.features.recovery.core.access import choose_store_port, has_access
from swarmbus.features.recovery.core.settings import find_resource, find_settings, plan_jobs, read_destination
from swarmbus.features.recovery.core.store_service import build_store_service, is_store_service
from swarmbus.features.recovery.records import ACCESS_SECRET_SPEC, RECOVERY_KIND, STATUS_NAME, Mode, encode_record
from swarmbus.features.volume_backups.core.backup_loop import is_last_snapshot_lost
from swarmbus.features.volume_backups.core.cluster_location import ACCESS_SECRET, SETTINGS_NAME
from swarmbus.features.volume_backups.core.job_specs import build_job_spec
from swarmbus.features.volume_backups.core.stored_policies import POLICIES, attach_policy, list_policies, read_policy
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.system_tasks import is_cluster_job, is_same_repository
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import SecretId, ServiceId
from swarmbus.kit.model.objects import JobStatus, Resource, Secret, Service
from swarmbus.kit.model.previous_release.nodes import is_outdated
from swarmbus.kit.model.specs import ServiceSpec, is_job
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

INTERVAL_S: Final = 2.0
"""A pass reads all services and volumes, so changes to other objects cause at most one pass in this time."""
_URGENT, _ROUTINE = "urgent", "routine"


class BackupServiceLoop:
    """Both keys reconcile all services. ``_URGENT`` never waits, so that no job runs after backups are disabled."""

    name = "cluster backups"
    tables = frozenset({Table.RESOURCE, Table.SERVICE, Table.LOCAL_VOLUME, Table.CONFIG, Table.SECRET, Table.NODE})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self._is_configured = False
        """Whether the cluster has or had settings. Any other cluster spends no time on this loop."""
        self._next_pass_at = 0.0

    def load(self, view: PlannerView) -> list[Key]:
        self._is_configured = any(each.name == RECOVERY_KIND for each in view.extensions.values())
        return [_URGENT] if self._is_configured else []

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        obj = event.object
        if isinstance(obj, Resource) and not RECORDS.get_key(obj):
            self._is_configured |= obj.name == SETTINGS_NAME
            return {SETTINGS_NAME: (_URGENT,), STATUS_NAME: (_ROUTINE,)}.get(obj.name, ())
        if not self._is_configured:
            return ()
        if isinstance(event.old, Service) and isinstance(event.new, Service) and event.old.spec == event.new.spec:
            return ()
        is_new = isinstance(obj, Service) and event.old is None and (_is_own(obj) or has_access(obj.spec.task))
        return (_URGENT if is_new else _ROUTINE,)

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        if _URGENT not in keys and now < self._next_pass_at:
            return ReconcilePlan(wakes={_ROUTINE: self._next_pass_at})
        self._next_pass_at = now + INTERVAL_S
        if _needs_access_secret(view):
            secret = Secret(id=SecretId(self._new_id()), spec=ACCESS_SECRET_SPEC)
            return ReconcilePlan(steps=[AtomicWriteStep(key=_URGENT, puts=(secret,))], wakes={_URGENT: now})
        existing = {each.name: each for each in view.services.values() if _is_own(each)}
        steps = []
        for spec, policy in list(_iter_wanted_specs(view, [each.spec for each in existing.values()])):
            old = existing.pop(spec.annotations.name, None)
            service_id = ServiceId(self._new_id()) if old is None else old.id
            wanted, puts = attach_policy(view, service_id, spec, policy) if policy else (spec, ())
            if old is None or old.spec != wanted:
                new = (
                    _build_service(service_id, wanted, now)
                    if old is None
                    else _update_service(view, old, wanted, policy, now)
                )
                puts += (new,) if view.spec(new.id, new.spec_version) else (new, build_spec_version(new))
            if puts:
                steps.append(AtomicWriteStep(key=_ROUTINE, puts=puts))
        for service in existing.values():
            record = POLICIES.find(view, service.id)
            steps.append(AtomicWriteStep(key=_URGENT, removes=(service, record) if record else (service,)))
        steps += _remove_applied_overrides(view)
        return ReconcilePlan(steps=steps)


def _build_service(service_id: ServiceId, spec: ServiceSpec, now: float) -> Service:
    # A run that stops the volume's tasks waits for its schedule.
    iteration = 0 if spec.task.copies and spec.task.copies.stop else 1
    status = JobStatus(iteration=iteration, last_execution=now) if is_job(spec) else None
    return Service(id=service_id, spec=spec, job_status=status)


def _remove_applied_overrides(view: PlannerView) -> Iterator[AtomicWriteStep]:
    """Remove the recovered settings of existing jobs, so that a later volume with the same name doesn't get them."""
    settings, resource = find_settings(view), find_resource(view, SETTINGS_NAME)
    if resource is None or settings is None or settings.mode is not Mode.ENABLED or not settings.job_overrides:
        return
    applied = {each.policy.repository for each in list_policies(view) if each.policy.is_cluster}
    pending = {name: each for name, each in settings.job_overrides.items() if name not in applied}
    if pending != settings.job_overrides:
        spec = encode_record(replace(settings, job_overrides=pending))
        yield AtomicWriteStep(key=_ROUTINE, puts=(replace(resource, spec=spec),))


def _needs_access_secret(view: PlannerView) -> bool:
    """Return whether to stop giving tasks the credentials. That is final, so a node can't get them by claiming 0.5.0."""
    is_missing = find_settings(view) is not None and view.find_secret_by_name(ACCESS_SECRET) is None
    return is_missing and not any(map(is_outdated, view.nodes.values()))


def _is_own(service: Service) -> bool:
    return is_cluster_job(service.spec) or is_store_service(service.spec)


def _iter_wanted_specs(
    view: PlannerView, existing: Sequence[ServiceSpec]
) -> Iterator[tuple[ServiceSpec, BackupPolicy | None]]:
    """Yield each service, with its policy if it is a job that may change."""
    settings = find_settings(view)
    if settings is None:
        return
    if settings.mode in {Mode.DISABLED, Mode.RESTORED} and not any(
        has_access(each.spec.task) and not is_cluster_job(each.spec) for each in view.services.values()
    ):
        return
    try:
        destination = read_destination(view, settings)
    except FailedPrecondition:  # The status reports the secret, and the services still have the versions that worked.
        yield from ((each, None) for each in existing if settings.mode is Mode.ENABLED or is_store_service(each))
        return
    current = next(filter(is_store_service, existing), None)
    store = build_store_service(destination, choose_store_port(view) if destination.access else 0)
    if current is not None:
        task = replace(store.task, force_update=current.task.force_update)
        yield replace(store, annotations=current.annotations, task=task), None
    else:  # Any operator can take the usual name first.
        names = chain((store.annotations.name,), (f"{store.annotations.name}-{number}" for number in count(2)))
        name = next(each for each in names if view.find_service_by_name(each) is None)
        yield replace(store, annotations=replace(store.annotations, name=name)), None
    if settings.mode is Mode.ENABLED:
        try:
            policies = plan_jobs(view, settings, destination)
        except FailedPrecondition:  # The status reports the error.
            yield from ((each, None) for each in existing if is_cluster_job(each))
            return
        specs = {each.annotations.name: each for each in existing}
        for name, policy in policies.items():
            yield build_job_spec(view, name, policy, specs.get(name)), policy


def _update_service(
    view: PlannerView, old: Service, spec: ServiceSpec, policy: BackupPolicy | None, now: float
) -> Service:
    """Return a service with a new spec. It has no previous spec, because a rollback would be undone."""
    status = old.job_status
    if status is not None and policy is not None:
        has_same_secrets = old.spec.task.container.secrets == spec.task.container.secrets
        is_newly_lost = is_last_snapshot_lost(old, policy) and not is_last_snapshot_lost(old, read_policy(view, old))
        needs_upload = is_newly_lost or not (has_same_secrets and is_same_repository(old.spec.task, spec.task))
        if needs_upload and not policy.copy.stop:  # A run that stops the volume's tasks waits for its schedule.
            status = replace(status, iteration=status.iteration + 1, last_execution=now)
        elif old.spec.mode != spec.mode:
            status = replace(status, last_execution=now)
    new = replace(
        old,
        spec=spec,
        spec_version=next_spec_version(view, old) if needs_new_version(old.spec, spec) else old.spec_version,
        previous_spec=None,
        previous_spec_version=0,
        update_status=None,
        job_status=status,
    )
    return get_system_task_rules(old).apply_update(old, new)
