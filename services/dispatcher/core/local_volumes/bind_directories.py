"""Keeps a service from starting on a new, empty directory after it has used that bind mount on another node.

The leader records the node on which a service last ran with each host directory. On any other node, the directory is
*required*: the node rejects the task instead of creating it. The leader can't see which nodes have a directory, for
example on a shared file system, so the scheduler tries the recorded node first and then each of the others.

As with local volumes, tasks that share a path on several nodes each have their own directory, and none is required.
That applies to global services, and to replicas except the one that had the directory before the service was scaled up.

Invariant: a record is keyed by the service's name, and outlasts the service, its tasks, and the node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.local_volumes.affinity import max_concurrent_tasks
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.tasks.lifecycle import may_have_started
from swarmbus.kit.model.data_mounts import expand_slot_path
from swarmbus.kit.model.extensions import DIRECTORIES_KIND
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_task_live, is_task_running
from swarmbus.kit.model.objects import Resource, Service, SpecVersion, Task, get_stack_name
from swarmbus.kit.model.specs import Mount, ServiceSpec, is_global
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import SLOT, get_requested_pinning
from swarmbus.kit.model.storage.mounted_data import locate_data
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL, is_one_off
from swarmbus.kit.model.workloads.restore_tests import ORIGINAL_LABEL
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.model.workloads.writers import has_anti_affinity, is_turned_off
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView, get_node_name, get_task_spec

RECORD_LENGTH_MAX: Final = 200_000
"""The approximate size limit of a record. The paths that were added first are dropped first."""
REMOVED_SERVICES_MAX: Final = 200
"""The number of removed services whose records are retained. The oldest records are deleted first."""
_USE_LENGTH: Final = 150


class DirectoryUse(Value):
    """The place where a service last ran with a directory."""

    node_id: NodeId
    node_name: str
    slot: int
    """The slot that owns the data, or 0 if the service has had several replicas with this path from the start."""
    since: float
    """The creation time of the first task there. Older tasks can report their status late, and are ignored."""


class RequiredDirectory(NamedTuple):
    mount: Mount
    path: str
    use: DirectoryUse


DIRECTORIES: Final = RecordKind(
    DIRECTORIES_KIND, "the nodes that have the bind mounts of each service", dict[str, DirectoryUse]
)


def list_slot_directories(
    view: StoreView, service: Service, slot: int, template: ServiceSpec | SpecVersion | None
) -> list[RequiredDirectory]:
    """Return the directories whose data a slot's task needs. A one-off task needs those of its application."""
    if template is None or not template.task.container.mounts or is_global(service.spec):
        return []
    is_copy, required = is_one_off(service.spec), []
    name = service.spec.annotations.labels[ONE_OFF_LABEL] if is_copy else service.name
    uses = DIRECTORIES.read(view, name.lower()) or {}
    for mount, path in _iter_slot_paths(service, slot, template):
        is_exclusive = _is_exclusive(service, mount) and not is_copy
        use = uses.get(path) or (_find_previous_use(view, service, path) if is_exclusive else None)
        if use is not None and (is_exclusive or use.slot == slot):
            required.append(RequiredDirectory(mount, path, use))
    return required


def _find_previous_use(view: StoreView, service: Service, path: str) -> DirectoryUse | None:
    """Return the last use of a path by another service of the stack, which this one replaces or shares files with."""
    stack, found = get_stack_name(service).lower(), []
    for name in map(DIRECTORIES.get_key, view.resources.values() if stack else ()):
        if name.startswith(f"{stack}_") and (use := (DIRECTORIES.read(view, name) or {}).get(path)):
            other = view.find_service_by_name(name)
            if other is None or is_turned_off(other.spec) or (use.slot and _may_join(view, service, other, use)):
                found.append(use)
    return max(found, key=lambda each: each.since, default=None)


def _may_join(view: StoreView, service: Service, other: Service, use: DirectoryUse) -> bool:
    """Return whether a service may run next to another. A primary and its replica have one path on separate nodes."""
    placement, node = service.spec.task.placement, view.nodes.get(use.node_id)
    if has_anti_affinity(service.spec, other.spec):
        return False
    return node is not None and satisfies_all_constraints(node, parse_constraints(placement.constraints))


def list_task_directories(view: StoreView, task: Task) -> list[RequiredDirectory]:
    service, template = view.services.get(task.service_id), get_task_spec(view, task)
    return [] if service is None else list_slot_directories(view, service, task.slot, template)


def list_slots_with_directories(view: StoreView, service: Service) -> set[int]:
    """Return the slots that own the data of a path that all replicas mount. A scale-down retains them."""
    uses = DIRECTORIES.read(view, service.name.lower()) or {}
    shared = (path for mount, path in _iter_slot_paths(service, 1, service.spec) if not mount.read_only)
    return {uses[path].slot for path in shared if path in uses} - {0}


def iter_node_directories(view: StoreView, node_id: NodeId) -> Iterator[tuple[Service, RequiredDirectory]]:
    """Yield the writable directories that services last used on a node, and still need."""
    for service in view.services.values():
        uses = DIRECTORIES.read(view, service.name.lower()) or {}
        for slot in sorted({each.slot for each in uses.values() if each.node_id == node_id}):
            for each in list_slot_directories(view, service, slot, service.spec):
                if each.use.node_id == node_id and each.use.slot == slot and not each.mount.read_only:
                    yield service, each


def _is_exclusive(service: Service, mount: Mount) -> bool:
    """Return whether only one of a service's tasks uses a mount's path at a time."""
    return SLOT in mount.source or max_concurrent_tasks(service.spec) <= 1


def list_unpinned_sources(service: Service) -> tuple[str, ...]:
    """Return the bind mounts that may lose their data. A change to this setting creates no new template."""
    binds = (each for each in service.spec.task.container.mounts if each.type is MountType.BIND)
    return tuple(each.source for each in binds if get_requested_pinning(each) is False)


def _iter_slot_paths(service: Service, slot: int, template: ServiceSpec | SpecVersion) -> Iterator[tuple[Mount, str]]:
    """Yield a slot's bind mounts with their paths, except sockets, unpinned mounts, and paths that vary by node or task."""
    if template.task.driver == "fake":  # The fake driver ignores bind mounts.
        return
    unpinned = list_unpinned_sources(service)
    for mount in template.task.container.mounts:
        if mount.type is MountType.BIND and not mount.source.endswith(".sock") and mount.source not in unpinned:
            expanded = expand_slot_path(mount.source, template, service.id, slot)
            if expanded and (path := locate_data(expanded).path):
                yield mount, path


def _is_recorded(spec: ServiceSpec) -> bool:
    """Return whether a service needs a record. Temporary and system services don't."""
    if is_global(spec) or not any(each.type is MountType.BIND for each in spec.task.container.mounts):
        return False
    is_temporary = is_one_off(spec) or is_standalone(spec.task) or ORIGINAL_LABEL in spec.annotations.labels
    return not is_temporary and classify_system_task(spec) is None


def _has_run(task: Task) -> bool:
    """Return whether a task has certainly run. A task that is starting, or failed then, may be rejected."""
    status = task.status
    has_evidence = bool(status.pid or status.container_id or status.ran_s) or status.exit_code is not None
    return has_evidence or status.state in {TaskState.RUNNING, TaskState.COMPLETE}


class BindDirectoryLoop:
    """Writes the records. The work queue has (service ID, slot) pairs, and the IDs of removed services."""

    name = "directories"
    tables = frozenset({Table.SERVICE, Table.TASK})

    def __init__(self) -> None:
        self._services: set[ServiceId] = set()
        """The services that need a record. A single lookup in this set is enough to skip any other task."""

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        keys: list[Key] = []
        for service in view.services.values():
            yield
            keys += self._track_service(view, service)
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        if isinstance(event.new, Service):
            is_same = isinstance(event.old, Service) and event.old.spec == event.new.spec
            return () if is_same else self._track_service(view, event.new)
        was_recorded = event.object.id in self._services
        self._services.discard(ServiceId(event.object.id))
        return (event.object.id,) if was_recorded else ()

    def _track_service(self, view: PlannerView, service: Service) -> list[Key]:
        if not _is_recorded(service.spec):
            return []
        self._services.add(service.id)
        return [(service.id, slot) for slot in view.get_tasks_by_slot(service.id)]

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        is_relevant = task.service_id in self._services and task.status.state >= TaskState.STARTING
        return ((task.service_id, task.slot),) if is_relevant else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        records: dict[str, Mapping[str, DirectoryUse]] = {}
        for key in keys:
            yield
            if not isinstance(key, tuple):
                steps += (AtomicWriteStep(key=key, removes=(each,)) for each in _list_expired_records(view))
            elif (service := view.services.get(ServiceId(key[0]))) is not None:
                name = service.name.lower()
                known = records.get(name) or DIRECTORIES.read(view, name) or {}
                if changes := _find_new_uses(view, service, cast("int", key[1]), known):
                    records[name] = uses = _limit_size({**known, **changes})
                    steps.append(AtomicWriteStep(key=key, puts=DIRECTORIES.build(view, name, uses)))
        return ReconcilePlan(steps=steps)


def _find_new_uses(
    view: PlannerView, service: Service, slot: int, known: Mapping[str, DirectoryUse]
) -> dict[str, DirectoryUse]:
    """Return the changes that a slot's tasks make to a record."""
    found: dict[str, DirectoryUse] = {}
    for task in view.get_slot_tasks(service.id, slot):
        template = view.spec(service.id, task.spec_version)
        if template is None or task.node_id is None or not (_has_run(task) or may_have_started(task)):
            continue
        name = get_node_name(view, task.node_id)
        use = DirectoryUse(node_id=task.node_id, node_name=name, slot=slot, since=task.meta.created_at)
        for mount, path in _iter_slot_paths(service, slot, template):
            old, is_exclusive = found.get(path) or known.get(path), _is_exclusive(service, mount)
            if old is None:
                found[path] = use if is_exclusive else replace(use, slot=0)
            elif _takes_over(view, task, old, is_exclusive=is_exclusive):
                found[path] = use
    return {path: use for path, use in found.items() if use != known.get(path)}


def _takes_over(view: PlannerView, task: Task, old: DirectoryUse, *, is_exclusive: bool) -> bool:
    """Return whether a task's node now has the current data of a directory."""
    is_newer = _has_run(task) and task.meta.created_at > old.since and task.desired_state < TaskState.REMOVE
    if not (is_newer or is_task_running(task)):
        return False
    if old.slot == task.slot:
        return old.node_id != task.node_id
    # Just after a scale-down to one replica, the other replicas are still running with their own directories.
    owners = view.get_slot_tasks(task.service_id, old.slot)
    return is_exclusive and not any(is_task_live(each) for each in owners)


def _limit_size(uses: dict[str, DirectoryUse]) -> dict[str, DirectoryUse]:
    while sum(map(len, uses)) + _USE_LENGTH * len(uses) > RECORD_LENGTH_MAX:
        del uses[next(iter(uses))]
    return uses


def _list_expired_records(view: StoreView) -> list[Resource]:
    records = ((DIRECTORIES.get_key(each), each) for each in view.resources.values())
    unused = [each for name, each in records if name and view.find_service_by_name(name) is None]
    return sorted(unused, key=lambda each: each.meta.version)[:-REMOVED_SERVICES_MAX]
