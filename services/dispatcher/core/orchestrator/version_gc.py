"""Deletes the versions of task templates, secrets, and configs that nothing refers to.

As a safeguard, the store rejects the deletion of a version that is still referenced. A bug here therefore causes a
retry, but never leaves a task without its template.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from swarmbus.dispatcher.core.base.stack_history import is_version_retained
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.versions.secret_rotation import is_rotating_secrets
from swarmbus.dispatcher.core.versions.specs import iter_secret_and_config_ids
from swarmbus.kit.model.ids import ConfigId, SecretId, ServiceId, build_spec_version_id
from swarmbus.kit.model.objects import Config, Secret, Service, Task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table


class SpecVersionCollector:
    """Deletes unused templates. A service's current and previous versions are always retained, for rollback."""

    name = "specs"
    tables = frozenset({Table.TASK, Table.SERVICE})

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        services: dict[ServiceId, None] = {}
        for known in iter_batches(view.services):
            yield
            services.update(dict.fromkeys(known))
        for batch in iter_batches(view.tasks.values()):
            yield
            services.update(dict.fromkeys(task.service_id for task in batch))
        keys: list[Key] = []
        for service_batch in iter_batches(services):
            yield
            keys += [(service, version) for service in service_batch for version in view.get_spec_versions(service)]
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return all versions of a service that changed."""
        obj = event.object
        if isinstance(obj, Service) and event.old is not None:
            return [(obj.id, version) for version in view.get_spec_versions(obj.id)]
        return ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """If a task was deleted, return its (service ID, spec version), because that template may now be unused."""
        return () if new is not None else ((task.service_id, task.spec_version),)

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        """Delete versions that no task refers to and that aren't a service's current or previous version."""
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            assert isinstance(key, tuple)
            service_id, version = ServiceId(key[0]), int(key[1])
            spec = view.spec(service_id, version)
            service = view.services.get(service_id)
            if spec is None or (
                service is not None and version in {service.spec_version, service.previous_spec_version}
            ):
                continue
            slots = view.get_tasks_by_slot(service_id).values()
            if not any(task.spec_version == version for slot in slots for task in slot.values()):
                assert spec.id == build_spec_version_id(service_id, version)
                steps.append(AtomicWriteStep(key=key, removes=(spec,)))
        return ReconcilePlan(steps=steps)


class SecretConfigVersionCollector:
    """Deletes superseded secrets and configs that no service spec, template, volume, or feature refers to."""

    name = "versions"
    tables = frozenset({Table.SERVICE, Table.SPEC, Table.SECRET, Table.CONFIG, Table.VOLUME, Table.RESOURCE})

    def __init__(self) -> None:
        self._superseded: dict[str, None] = {}

    def load(self, view: PlannerView) -> list[Key]:
        payloads: tuple[Secret | Config, ...] = (*view.secrets.values(), *view.configs.values())
        self._superseded = {obj.id: None for obj in payloads if obj.superseded_by is not None}
        return list(self._superseded)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return a newly superseded version, or all superseded versions if a reference may have been removed."""
        obj = event.object
        if isinstance(obj, Secret | Config):
            if event.new is None or obj.superseded_by is None:
                self._superseded.pop(obj.id, None)
                return ()
            self._superseded[obj.id] = None
            return (obj.id,)
        return tuple(self._superseded) if event.old is not None else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        used = set(_referenced_secret_config_ids(view)) if keys else set()
        steps: list[AtomicWriteStep] = []
        for key in keys:
            obj = view.secrets.get(SecretId(str(key))) or view.configs.get(ConfigId(str(key)))
            if (
                obj is not None
                and obj.superseded_by is not None
                and obj.id not in used
                and not is_version_retained(view, obj)
            ):
                steps.append(AtomicWriteStep(key=key, removes=(obj,)))
        return ReconcilePlan(steps=steps)


def _referenced_secret_config_ids(view: PlannerView) -> Iterator[str]:
    for volume in view.volumes.values():
        yield from (secret.secret_id for secret in volume.spec.secrets)
    for service in view.services.values():
        yield from iter_secret_and_config_ids(service.spec.task.container)
        if is_rotating_secrets(service):  # A failure restores an earlier version, even if its last task is gone.
            names = {each.secret_name for each in service.spec.task.container.secrets}
            yield from (each.id for each in view.secrets.values() if each.name in names)
        if service.previous_spec is not None:
            yield from iter_secret_and_config_ids(service.previous_spec.task.container)
    for service_id in {service.id for service in view.services.values()} | {t.service_id for t in view.tasks.values()}:
        for spec in view.get_spec_versions(service_id).values():
            yield from iter_secret_and_config_ids(spec.task.container)
