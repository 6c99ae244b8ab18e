"""The leader's loop that advances the status of databases, and makes their services follow it.

``admission.py`` builds the task templates with each change to a record, and uses the same functions for the rest of
the specs. The loop changes only labels, placement, the archiver's scale, the input for later tasks, and the form of
the input, so it never restarts a server.

Invariants:

- The origin is removed once the server has run, before any loop replaces its task. With an origin, a server that finds
  an empty volume would fill it again, and so lose every later commit without an error.
- Only a task on the current instance's volume counts as a run, and only after it has passed its health check.
- Neither the previous spec nor a cluster backup can bring an origin back.
- An archiver stops only after its server has exited, so that it receives the last commits.
- After the removal of its node, an archiver waits for its move. On an empty volume, it would let the server discard the
  WAL with which the remote copy can be continued.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.leases.stored import find_lease_holder
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.tasks.lifecycle import with_desired_state
from swarmbus.dispatcher.core.versions.specs import list_unstored_templates, needs_new_version, next_spec_version
from swarmbus.features.databases.core import definitions, label_records, stored
from swarmbus.features.databases.core.placement import can_run_database
from swarmbus.features.databases.core.specs import LOST_ARCHIVE_CONSTRAINT, build_configuration, encode_option
from swarmbus.features.databases.records import FIRST_NODE_LABEL, MEMBER_LABEL, Configuration, DatabaseRecord, Origin
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_up, is_task_active
from swarmbus.kit.model.objects import Cluster, LocalVolume, Node, Object, Resource, Service, Task
from swarmbus.kit.model.ownership import OWNER_LABEL, get_owner_id
from swarmbus.kit.model.previous_release.database_variables import LABELS, with_variables, without_variables
from swarmbus.kit.model.previous_release.nodes import has_changed_release, needs_variables
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.spec_edits import add_labels, replace_labels, replace_task, without_keys
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.workloads.spec_equivalence import RELOADED_SECRET_LABEL
from swarmbus.kit.model.workloads.task_input import CONFIGURATION, ORIGIN, SETTINGS
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView, get_task_node

PLACEMENT_WAIT_S: Final = 30.0
"""The time that a new server gets to be assigned a node, before its archiver is placed without regard to it."""
UNPLACED_CONSTRAINT: Final = "node.id==chosen-after-server"
"""Matches no node. A new archiver has it until its server has one."""


# -- from the status to the specs


def with_server_status(spec: ServiceSpec, record: DatabaseRecord) -> ServiceSpec:
    status = record.status
    spec = _with_input(_with_input(spec, CONFIGURATION, build_configuration(record.spec)), ORIGIN, status.origin)
    spec = with_own_constraint(spec, status.server_constraint)
    spec = _with_label(spec, RELOADED_SECRET_LABEL, " ".join(status.password_ids))
    return _release(spec) if status.is_removing else spec


def with_archiver_status(
    view: StoreView, spec: ServiceSpec, record: DatabaseRecord, server: Service | None, archiver: Service | None
) -> ServiceSpec:
    is_running = archiver is not None and archiver.spec.mode != Replicated(replicas=0)
    is_needed = not record.spec.is_stopped or (is_running and server is not None and _may_run(view, server))
    spec = with_own_constraint(
        replace(spec, mode=Replicated(replicas=int(is_needed))), record.status.archiver_constraint
    )
    return _release(spec) if record.status.is_removing else spec


def _release(spec: ServiceSpec) -> ServiceSpec:
    """Return a stopped service that can be removed, and that doesn't protect its volumes."""
    return replace(_with_label(spec, RETAINED_LABEL, ""), mode=Replicated(replicas=0))


def _with_entry(entries: Mapping[str, str], name: str, value: str) -> dict[str, str]:
    return {**entries, name: value} if value else without_keys(entries, name)


def _with_label(spec: ServiceSpec, name: str, value: str) -> ServiceSpec:
    return replace_labels(spec, _with_entry(spec.annotations.labels, name, value))


def _with_input(spec: ServiceSpec, option: str, value: Configuration | Origin | None) -> ServiceSpec:
    """Set an input for later tasks. A template with the variables of 0.5.0 reads it from a label."""
    text, options = "" if value is None or value == Configuration() else encode_option(value), spec.task.driver_options
    if SETTINGS in options:
        spec, text = replace_task(spec, driver_options=_with_entry(options, option, text)), ""
    return _with_label(spec, LABELS[option], text)


def with_readable_input(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    """Return a spec whose settings every node can read. A server's then needs ``with_server_status``."""
    convert = with_variables if needs_variables(view.cluster, view.nodes.values()) else without_variables
    return replace(spec, task=convert(spec.task))


def with_own_constraint(spec: ServiceSpec, constraint: str) -> ServiceSpec:
    """Replace the constraint that the leader has added, which is the last one. A host's rejoin can change the others."""
    constraints = list(spec.task.placement.constraints)
    if constraints and constraints[-1] in (LOST_ARCHIVE_CONSTRAINT, spec.annotations.labels.get(FIRST_NODE_LABEL)):
        constraints.pop()
    placement = replace(spec.task.placement, constraints=tuple(filter(None, (*constraints, constraint))))
    marker = "" if constraint == LOST_ARCHIVE_CONSTRAINT else constraint
    return _with_label(replace_task(spec, placement=placement), FIRST_NODE_LABEL, marker)


def _without_first_start(spec: ServiceSpec) -> ServiceSpec:
    is_placed = FIRST_NODE_LABEL in spec.annotations.labels
    return _with_input(with_own_constraint(spec, "") if is_placed else spec, ORIGIN, None)


def restore_without_origin(obj: Object, _backed_up_at: float) -> Object:
    """Return an object of a cluster backup without the settings for a first start, because it may have run since."""
    if isinstance(obj, Service):
        previous_spec = obj.previous_spec and _without_first_start(obj.previous_spec)
        return replace(obj, spec=_without_first_start(obj.spec), previous_spec=previous_spec)
    if isinstance(obj, Resource) and (record := stored.RECORDS.decode(obj)):
        held = LOST_ARCHIVE_CONSTRAINT if record.status.archiver_constraint == LOST_ARCHIVE_CONSTRAINT else ""
        status = replace(record.status, origin=None, server_constraint="", archiver_constraint=held)
        return replace(obj, spec=replace(obj.spec, payload=msgspec.json.encode(replace(record, status=status))))
    return obj


# -- from the cluster to the status


def choose_archiver_constraint(
    view: StoreView, record: DatabaseRecord, server: Service | None, *, may_wait: bool
) -> str:
    """Keep a new archive off the server's node. Anti-affinity would also let the archiver keep the server from starting."""
    database, current = record.spec, record.status.archiver_constraint
    archive = view.find_pinned_volume(VolumeKey(engine="", name=database.instance.archive_volume))
    if archive is not None and archive.node_id not in view.nodes:
        return LOST_ARCHIVE_CONSTRAINT
    if archive is not None and current in {LOST_ARCHIVE_CONSTRAINT, UNPLACED_CONSTRAINT}:
        return ""
    if current != UNPLACED_CONSTRAINT:
        return current
    if sum(can_run_database(node, database, record.runtime.architectures) for node in view.nodes.values()) < 2:
        return ""
    if server is not None and (node_id := _find_server_node(view, server)):
        return f"node.id!={node_id}"
    return current if may_wait or database.is_stopped else ""


def _find_server_node(view: StoreView, server: Service) -> NodeId | None:
    """Return the node of a single server, of the primary, or else of the first member that has one."""
    tasks = sorted(view.tasks_of_service(server.id).values(), key=lambda task: task.slot)
    candidates = filter(None, (find_lease_holder(view, server), *tasks))
    return next((task.node_id for task in candidates if task.node_id and task.desired_state <= TaskState.RUNNING), None)


def _may_run(view: StoreView, service: Service) -> bool:
    tasks = view.tasks_of_service(service.id).values()
    return any(not task.status.state.terminal and is_node_up(get_task_node(view, task)) for task in tasks)


def _has_run(view: StoreView, service: Service) -> bool:
    # The tasks of another instance, such as the one that a promotion replaces, have other volumes.
    volumes = definitions.list_mounted_volumes(service.spec)
    for task in view.tasks_of_service(service.id).values():
        template = view.spec(service.id, task.spec_version)
        has_run = task.status.state is TaskState.RUNNING or task.status.ran_s > 0
        if has_run and template is not None and definitions.list_mounted_volumes(template)[:1] == volumes[:1]:
            return True
    return False


def _advance(
    view: StoreView, record: DatabaseRecord, server: Service, archiver: Service | None, now: float
) -> DatabaseRecord:
    status = record.status
    if (status.origin is not None or status.server_constraint) and _has_run(view, server):
        status = replace(status, origin=None, server_constraint="")
    if archiver is not None:
        may_wait = now < archiver.meta.updated_at + PLACEMENT_WAIT_S
        constraint = choose_archiver_constraint(view, record, server, may_wait=may_wait)
        # From then on, the volume determines the node. A constraint would keep it from being moved.
        if constraint not in {"", LOST_ARCHIVE_CONSTRAINT} and _has_run(view, archiver):
            constraint = ""
        status = replace(status, archiver_constraint=constraint)
    return replace(record, status=status)


class DatabaseLoop:
    """The work queue has the names of databases."""

    name = "databases"
    tables = frozenset({Table.SERVICE, Table.TASK, Table.NODE, Table.LOCAL_VOLUME, Table.CLUSTER})

    def __init__(self) -> None:
        self._names: dict[str, str] = {}
        """The database of each server and archiver, by ID. Tasks change often, so others must cost only a lookup."""

    def load(self, view: PlannerView) -> list[Key]:
        for service in view.services.values():
            self._index(service)
        return self._list_keys()

    def _index(self, service: Service) -> None:
        if name := service.spec.annotations.labels.get(MEMBER_LABEL):
            self._names[service.id] = name

    def _list_keys(self) -> list[Key]:
        return [*sorted(set(self._names.values()))]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        match event.object:
            case Service() as service:
                self._names.pop(service.id, None)
                if event.new is not None:
                    self._index(service)
                return (self._names[service.id],) if service.id in self._names else ()
            case LocalVolume() as volume if definitions.get_archived_volume(volume.name):
                return self._list_keys()
            case Node() as node if event.new is None or not is_node_up(node) or has_changed_release(event.old, node):
                return self._list_keys()
            case Cluster():
                return self._list_keys()
            case _:
                return ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        return (self._names[task.service_id],) if task.service_id in self._names else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            server = view.find_service_by_name(str(key))
            if server is None or (record := stored.read_record(view, server)) is None:
                continue
            archiver = stored.find_archiver(view, record.spec)
            record = _advance(view, record, server, archiver, now)
            if puts := tuple(_list_writes(view, record, server, archiver)):
                steps.append(AtomicWriteStep(key=key, puts=puts))
            if record.status.archiver_constraint == UNPLACED_CONSTRAINT and not record.spec.is_stopped:
                wakes[key] = now + 1.0
        return ReconcilePlan(steps=steps, wakes=wakes)


def _list_writes(
    view: StoreView, record: DatabaseRecord, server: Service, archiver: Service | None
) -> Iterator[Object]:
    has_labels = label_records.DEFINITION.is_set(server.spec)
    is_converted = has_labels and view.cluster is not None and view.cluster.migrated > 0
    if is_converted or not (has_labels or record == stored.read_record(view, server)):
        yield from stored.RECORDS.build(view, server.id, record)
    for service in filter(None, (server, archiver)):
        current = service
        # A restore can bring the archiver after the server's conversion.
        gains_owner = (is_converted or not has_labels) and not get_owner_id(service.spec)
        if gains_owner:  # The version stays, because an upgrade compares it to detect that a server has been started.
            owner: dict[str, str] = {OWNER_LABEL: stored.get_record_id(server.id)}
            current = replace(service, spec=add_labels(label_records.without_record_labels(service.spec), owner))
            current = replace(current, previous_spec=None, previous_spec_version=0)
            for template in view.get_spec_versions(service.id).values():
                is_current = template.version == service.spec_version
                annotations = (
                    current.spec if is_current else label_records.without_record_labels(template)
                ).annotations
                yield replace(template, annotations=annotations)
        # A stopped server keeps its version for the same reason. It is converted before it gets its next task.
        wanted = current.spec if record.spec.is_stopped else with_readable_input(view, current.spec)
        if service is server:
            wanted = with_server_status(wanted, record)
        else:
            wanted = with_archiver_status(view, wanted, record, server, archiver)
        if wanted != current.spec:
            yield from _change_spec(view, current, wanted)
        elif gains_owner:
            yield current


def _change_spec(view: StoreView, service: Service, spec: ServiceSpec) -> Iterator[Object]:
    changed = replace(service, spec=spec)
    if needs_new_version(service.spec, spec):
        changed = replace(changed, spec_version=next_spec_version(view, service))
        previous_spec = service.previous_spec and _without_first_start(service.previous_spec)
        if previous_spec != service.previous_spec:
            changed = replace(changed, previous_spec=previous_spec, previous_spec_version=changed.spec_version + 1)
    yield changed
    yield from list_unstored_templates(view, changed)
    if spec.task.placement != service.spec.task.placement:
        # A waiting task has the earlier constraints, and would be scheduled in this pass.
        for task in view.tasks_of_service(service.id).values():
            if task.status.state <= TaskState.PENDING and is_task_active(task):
                yield with_desired_state(task, TaskState.REMOVE)
