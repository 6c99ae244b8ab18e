"""Removes the settings that apply only until a database's service has run: the origin, and the choice of a node.

With an origin, a server that finds an empty volume would fill it again, and so lose every later commit without an error.
A node constraint would keep the volume from being moved, or from being used after a cluster restore.

Invariants:

- The change restarts no task, because it affects only labels and placement.
- Only a task on the current instance's volume counts, and only after it has passed its health check.
- Neither the previous spec nor a cluster backup can bring an origin back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.versions.specs import list_unstored_templates, next_spec_version
from swarmbus.features.databases.core.definitions import list_mounted_volumes
from swarmbus.features.databases.core.service_keys import ORIGIN
from swarmbus.features.databases.records import FIRST_NODE_LABEL
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Object, Service, Task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table


class FirstStartLoop:
    """The work queue has the IDs of services."""

    name = "database start"
    tables = frozenset({Table.SERVICE, Table.TASK})

    def __init__(self) -> None:
        self._new: set[str] = set()
        """The services that have such settings. Tasks change often, so other services must cost only a lookup."""

    def load(self, view: PlannerView) -> list[Key]:
        self._new = {each.id for each in view.services.values() if _is_new(each.spec)}
        return [*sorted(self._new)]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        if isinstance(event.new, Service) and _is_new(event.new.spec):
            self._new.add(event.new.id)
            return (event.new.id,)
        self._new.discard(event.object.id)
        return ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        return (task.service_id,) if task.service_id in self._new else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        services = filter(None, (view.services.get(ServiceId(str(key))) for key in keys))
        started = (each for each in services if _is_new(each.spec) and _has_run(view, each))
        return ReconcilePlan(steps=[_build_step(view, each) for each in started])


def restore_without_origin(obj: Object, _backed_up_at: float) -> Object:
    """Return a service of a cluster backup without these settings, because it may have run since the backup."""
    if not isinstance(obj, Service):
        return obj
    return replace(obj, spec=_settle(obj.spec), previous_spec=obj.previous_spec and _settle(obj.previous_spec))


def _is_new(spec: ServiceSpec) -> bool:
    return ORIGIN.is_set(spec) or FIRST_NODE_LABEL in spec.annotations.labels


def _has_run(view: PlannerView, service: Service) -> bool:
    # The tasks of another instance, such as the one that a promotion replaces, have other volumes.
    volumes = list_mounted_volumes(service.spec)
    for task in view.tasks_of_service(service.id).values():
        template = view.spec(service.id, task.spec_version)
        has_run = task.status.state is TaskState.RUNNING or task.status.ran_s > 0
        if has_run and template is not None and list_mounted_volumes(template)[:1] == volumes[:1]:
            return True
    return False


def _build_step(view: PlannerView, service: Service) -> AtomicWriteStep:
    version = next_spec_version(view, service)
    settled = replace(service, spec=_settle(service.spec), spec_version=version)
    if service.previous_spec is not None and _is_new(service.previous_spec):
        settled = replace(settled, previous_spec=_settle(service.previous_spec), previous_spec_version=version + 1)
    templates = list_unstored_templates(view, settled)
    return AtomicWriteStep(key=service.id, puts=(settled, *templates))


def _settle(spec: ServiceSpec) -> ServiceSpec:
    if not _is_new(spec):
        return spec
    labels = dict(ORIGIN.write(spec, None).annotations.labels)
    constraints = list(spec.task.placement.constraints)
    if constraints[-1:] == [labels.pop(FIRST_NODE_LABEL, None)]:
        constraints.pop()
    task = replace(spec.task, placement=replace(spec.task.placement, constraints=tuple(constraints)))
    return replace(spec, annotations=replace(spec.annotations, labels=labels), task=task)
