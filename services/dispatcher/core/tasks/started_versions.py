"""Records which versions of a service have run, because ``depends_on`` delays only a version's first start.

Tasks aren't enough evidence: scaling to zero deletes them, the task history is limited, and a stack's rollback sends an
earlier spec as a new version. So each service with dependencies has a record with the fingerprints of its versions.

The loop's work queue is keyed by service ID.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.tasks.lifecycle import has_run
from swarmbus.kit.model.extensions import STARTED_VERSIONS_KIND
from swarmbus.kit.model.ids import SecretId, ServiceId
from swarmbus.kit.model.objects import Service, Task, get_job_iteration
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.spec_equivalence import normalize_task_spec
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

VERSIONS_MAX: Final = 50
"""The number of versions in a record. The oldest are dropped first, and then count as new."""
STARTED_VERSIONS: Final = RecordKind(STARTED_VERSIONS_KIND, "the versions of each service that have run", list[str])


def has_version_run(view: StoreView, service: Service, version: int) -> bool:
    """Return whether a spec version, or another one with the same code, has run.

    Each run of an unscheduled job is a deployment of its own, so only the current run counts.
    """
    template = view.spec(service.id, version)
    if template is None or template.task.copies is not None:
        return False  # The job that sends a volume needs its receiver in every attempt.
    fingerprint = compute_fingerprint(template.task)
    if _is_recorded(service) and fingerprint in (STARTED_VERSIONS.read(view, service.id) or ()):
        return True
    return fingerprint in _list_fingerprints_of_tasks(view, service)


def compute_fingerprint(task: TaskSpec) -> str:
    """Return a digest that a forced restart, a secret's rotation, and a change of placement don't affect."""
    task = normalize_task_spec(task)
    secrets = tuple(replace(each, secret_id=SecretId("")) for each in task.container.secrets)
    task = replace(task, force_update=0, container=replace(task.container, secrets=secrets))
    return sha256(msgspec.json.encode(task, order="deterministic")).hexdigest()[:16]


def _list_fingerprints_of_tasks(view: StoreView, service: Service) -> list[str]:
    tasks, iteration = view.tasks_of_service(service.id).values(), get_job_iteration(service)
    versions = {task.spec_version for task in tasks if has_run(task) and task.job_iteration == iteration}
    templates = (view.spec(service.id, version) for version in sorted(versions))
    return [compute_fingerprint(each.task) for each in templates if each is not None]


def _is_recorded(service: Service) -> bool:
    return bool(service.spec.depends_on) and not is_unscheduled_job(service.spec)


class StartedVersionLoop:
    """Writes the records, and deletes those of removed services."""

    name = "started"
    tables = frozenset({Table.SERVICE, Table.TASK})

    def __init__(self) -> None:
        self._seen: dict[ServiceId, set[int]] = {}
        """The services that need a record, each with the spec versions whose tasks ran since it last changed."""

    def load(self, view: PlannerView) -> list[Key]:
        self._seen = {service.id: set() for service in view.services.values() if _is_recorded(service)}
        return [*self._seen, *filter(None, map(STARTED_VERSIONS.get_key, view.resources.values()))]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        service_id = ServiceId(event.object.id)
        if isinstance(event.new, Service) and _is_recorded(event.new):
            is_known = service_id in self._seen
            self._seen[service_id] = set()
            return () if is_known else (service_id,)
        self._seen.pop(service_id, None)
        return (service_id,) if event.new is None else ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        seen = self._seen.get(task.service_id)
        if seen is None or task.spec_version in seen or not has_run(task):
            return ()
        seen.add(task.spec_version)
        return (task.service_id,)

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        for key in map(str, keys):
            yield
            service, record = view.services.get(ServiceId(key)), STARTED_VERSIONS.find(view, key)
            if service is None and record is not None:
                steps.append(AtomicWriteStep(key=key, removes=(record,)))
            elif service is not None and _is_recorded(service):
                known = STARTED_VERSIONS.read(view, key) or []
                found = list(dict.fromkeys((*known, *_list_fingerprints_of_tasks(view, service))))
                if found != known:
                    steps.append(
                        AtomicWriteStep(key=key, puts=STARTED_VERSIONS.build(view, key, found[-VERSIONS_MAX:]))
                    )
        return ReconcilePlan(steps=steps)
