"""The control loop that chooses which node's copy of a local volume tasks use (see ``core/local_volumes/affinity.py``).

Nodes report their local volumes, and this loop writes those reports to the store. When a service mounts a volume that
needs pinning, the loop pins the volume to the only node that has a copy or runs a task that mounts it. If several nodes
have a copy, the correct one is unknown, so the volume stays unpinned until a user chooses. Until then, a task starts only
on the copy that is already in use. A pin lasts until the volume is removed, its node leaves the cluster, or its
copy becomes outdated (``outdated_pins.py``).

The loop's work queue has two kinds of keys: node IDs, and (engine, name) pairs that identify volumes.

Invariants:

- Nothing is pinned until every ready node has reported its volumes, because a node may have a copy that isn't in the
  store yet.
- Nothing is pinned or created while a restored cluster awaits its hosts (``restored_hosts.py``), for the same reason.
- A pinned volume that is missing on its node stays in the store, because its disk may be only temporarily unavailable.
  So does one that was deleted outside the cluster, if a service still uses it.
- A copy that a restore job is creating is neither pinned nor counted as found (``features/volume_backups/core/restore_loop.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import (
    describe_copy_choice,
    describe_restore_wait,
    describe_stale_copy,
    describe_volume_wait_reason,
    find_last_used_node,
    find_restore_job,
    find_slot_pinned_volumes,
    find_stale_volume_copy,
    get_or_build_copy,
    get_owning_slot,
    get_volume_pin_setting,
    is_data_needed,
    is_pinning_enabled,
    is_pinning_setting_changed,
    is_volume_unpinned,
    list_volumes_to_pin,
    mark_copies_stale,
    may_use_local_volume,
    spreads_replicas,
)
from swarmbus.dispatcher.core.local_volumes.app_directories import replace_misplaced_tasks
from swarmbus.dispatcher.core.local_volumes.autoscaled_hooks import find_service_to_await
from swarmbus.dispatcher.core.local_volumes.duplicates import list_used_nodes
from swarmbus.dispatcher.core.local_volumes.outdated_pins import is_pin_outdated
from swarmbus.dispatcher.core.local_volumes.placement import UNPINNED, VolumePlacement, get_move_task_placement
from swarmbus.dispatcher.core.local_volumes.repinned_tasks import replace_repinned_task
from swarmbus.dispatcher.core.local_volumes.restored_hosts import describe_host_wait, list_awaited_hosts
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    can_node_keep_tasks,
    remove_from_index,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import build_replacement_task, is_node_lost, may_still_be_running
from swarmbus.kit.messages.session import ReportVolumes
from swarmbus.kit.model.data_mounts import DataMount, list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_ready, is_task_active, is_task_live, is_task_on_node
from swarmbus.kit.model.objects import Cluster, LocalVolume, Node, Object, Service, SpecVersion, Task
from swarmbus.kit.model.specs import ServiceSpec, is_global
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.local_volumes import (
    NAME_MAX,
    UNKNOWN_NODE,
    VOLUMES_MAX,
    HeldVolume,
    VolumeKey,
    build_local_volume_id,
    find_local_volume_mounts,
    get_requested_pinning,
    get_volume_key,
    has_mounts,
    is_app_directory,
)
from swarmbus.kit.model.workloads.system_tasks import find_unapplied_restore
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView, get_task_spec

WRITES_MAX = 256
"""The maximum number of one node's volumes to write to the store at a time. The rest are written later."""
VOLUME_REPORT_S = 15.0
"""How long to wait for a newly ready node to report its volumes. After that, no report is expected."""
CANCELED_RESTORE_S = 15.0
"""How long tasks still wait after a restore job is removed.

A client removes a job just before it retries, and the job's node needs time to delete the unfinished copy.
"""


class VolumePinningLoop:
    """Collects the nodes' volume reports, and pins volumes to nodes."""

    name = "homes"
    tables = frozenset({Table.CLUSTER, Table.NODE, Table.SERVICE, Table.SPEC, Table.TASK, Table.LOCAL_VOLUME})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self.reports: dict[NodeId, ReportVolumes] = {}
        """Each node's latest report, which is written again if the store rejects it."""
        self._unreported: dict[NodeId, None] = {}
        """The ready nodes that haven't reported their volumes in the current leadership term."""
        self._reported: set[NodeId] = set()
        self._templates: dict[tuple[ServiceId, int], None] = {}
        """The (service ID, spec version) of each task template that mounts local volumes.

        A single lookup in this set is enough to skip any other task.
        """
        self._users: dict[VolumeKey, dict[TaskId, None]] = {}
        """The live tasks that mount each volume."""
        self._nodes: dict[VolumeKey, dict[NodeId, None]] = {}
        """The nodes that have each volume or are about to create it."""
        self._first: dict[VolumeKey, TaskId] = {}
        """For each new volume, the first task that was allowed to be scheduled.

        That task creates the volume, and the other tasks that mount it are then placed on the same node.
        """
        self._volumes: dict[NodeId, dict[VolumeKey, None]] = {}
        self._restores: dict[ServiceId, None] = {}
        """The restore jobs that aren't applied."""
        self._canceled: dict[VolumeKey, float | None] = {}
        """The volumes whose restore job was just removed, with the end of the wait once ``plan`` has set it."""
        self._mounts: dict[tuple[ServiceId, int, int], dict[VolumeKey, DataMount]] = {}
        """The volume mounts for each (service ID, spec version, slot), cached for one call to ``plan``."""

    # -- inputs

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for nodes in iter_batches(view.nodes.values()):
            yield
            self._unreported.update({node.id: None for node in nodes if is_node_ready(node)})
        for volumes in iter_batches(view.local_volumes.values()):
            yield
            for volume in volumes:
                self._index_volume(None, volume)
        for services in iter_batches(view.services.values()):
            yield
            for service in services:
                self._index_restore(view, service)
                for spec in view.get_spec_versions(service.id).values():
                    self._index_template(spec)
        if self._templates:
            for tasks in iter_batches(view.tasks.values()):
                yield
                for task in tasks:
                    self._index_task(view, None, task)
        return [*map(_to_work_queue_key, self._users), *(node for node in self._volumes if node not in view.nodes)]

    def has_report_from(self, node_id: NodeId) -> bool:
        return node_id in self._reported

    def apply_volume_report(self, node_id: NodeId, report: ReportVolumes) -> Iterable[Key]:
        """Record a node's volume report, truncated to the size limits. Return the node and volumes to process next."""
        self.reports[node_id] = replace(
            report,
            volumes=_filter_valid_volumes(report.volumes),
            removed=_filter_valid_volumes(report.removed),
            unrequested=report.unrequested[:VOLUMES_MAX],
            superseded=report.superseded[:VOLUMES_MAX],
            former_ids=report.former_ids[:VOLUMES_MAX],
            app_directories=report.app_directories[:VOLUMES_MAX],
            retained_files=report.retained_files[:VOLUMES_MAX],
        )
        self._reported.add(node_id)
        return (node_id, *self._stop_waiting_for_report(node_id))

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the nodes and volumes to process after a change to a volume, node, task template, or pinning setting."""
        obj, old, new = event.object, event.old, event.new
        match obj:
            case Node():
                return self._on_node_change(obj, is_gone=new is None)
            case LocalVolume():
                assert isinstance(old, LocalVolume | None)
                assert isinstance(new, LocalVolume | None)
                self._index_volume(old, new)
                return (_to_work_queue_key(get_volume_key(obj.held)),)
            case SpecVersion() if new is not None:
                self._index_template(obj)
                return self._volumes_with_changed_preference(view, obj)
            case SpecVersion():
                self._templates.pop((obj.service_id, obj.version), None)
            case Cluster() if is_pinning_setting_changed(old, new):
                return map(_to_work_queue_key, list(self._users))
            case Service() if obj.spec.task.copies is not None:
                return self._index_restore(view, obj)
            case Service() if isinstance(old, Service) and spreads_replicas(old.spec) is not spreads_replicas(obj.spec):
                return _mounted_volume_keys(view, obj.id, obj.spec)
            case _:
                pass
        return ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        if not self._templates or (task.service_id, task.spec_version) not in self._templates:
            return ()
        return map(_to_work_queue_key, self._index_task(view, old, new))

    def _on_node_change(self, node: Node, *, is_gone: bool) -> Iterable[Key]:
        if is_gone:
            self._reported.discard(node.id)
            self.reports.pop(node.id, None)
            return (*((node.id,) if node.id in self._volumes else ()), *self._stop_waiting_for_report(node.id))
        if not is_node_ready(node):
            self._reported.discard(node.id)  # The node sends a new report when it reconnects.
            return self._stop_waiting_for_report(node.id)
        if node.id not in self._reported:
            self._unreported[node.id] = None
        return ()

    def _stop_waiting_for_report(self, node_id: NodeId) -> Iterable[Key]:
        """Stop waiting for a node's volume report.

        If no other reports are outstanding, pinning can proceed, so return all volumes that are in use.
        """
        if node_id not in self._unreported:
            return ()
        del self._unreported[node_id]
        return () if self._unreported else map(_to_work_queue_key, list(self._users))

    def _index_restore(self, view: PlannerView, job: Service) -> Iterable[Key]:
        """Track a restore job. If it was applied or removed, return its volume and the nodes that have a copy."""
        if job.id in view.services and find_unapplied_restore(job.spec):
            self._restores[job.id] = None
        elif job.id in self._restores and (copied := job.spec.task.copies) is not None:
            del self._restores[job.id]
            key = get_volume_key(copied)
            if job.id not in view.services:
                self._canceled[key] = None
            return (*self._nodes.get(key, ()), _to_work_queue_key(key))
        return ()

    def _index_template(self, spec: SpecVersion) -> None:
        if any(True for _ in find_local_volume_mounts(spec.task)):
            self._templates[spec.service_id, spec.version] = None

    def _volumes_with_changed_preference(self, view: PlannerView, spec: SpecVersion) -> Iterable[Key]:
        """Return a service's volumes if its pin settings changed."""
        before = view.spec(spec.service_id, spec.version - 1)
        if before is None or _pin_settings_by_source(before) == _pin_settings_by_source(spec):
            return ()
        return _mounted_volume_keys(view, spec.service_id, spec)

    def _index_task(self, view: PlannerView, old: Task | None, new: Task | None) -> list[VolumeKey]:
        """Index a task by the volumes that it mounts, and return those volumes."""
        task = new or old
        assert task is not None
        template = get_task_spec(view, task)
        if template is None or not task.slot:
            return []
        keys = [mounted.key for mounted in list_slot_volume_mounts(template, task.service_id, task.slot)]
        for key in keys:
            if new is not None and (is_task_on_node(new) or (is_task_live(new))):
                self._users.setdefault(key, {})[new.id] = None
            else:
                remove_from_index(self._users, key, task.id)
        return keys

    def _index_volume(self, old: LocalVolume | None, new: LocalVolume | None) -> None:
        volume = new or old
        assert volume is not None
        key = get_volume_key(volume.held)
        if new is not None:
            self._nodes.setdefault(key, {})[volume.node_id] = None
            self._volumes.setdefault(volume.node_id, {})[key] = None
            return
        remove_from_index(self._nodes, key, volume.node_id)
        remove_from_index(self._volumes, volume.node_id, key)

    # -- queries

    def get_required_placement(self, view: PlannerView, service: Service, task: Task, now: float) -> VolumePlacement:
        """Return the placement that a new task's volumes require."""
        template = get_task_spec(view, task)
        if template is None or not may_use_local_volume(template.task) or is_global(service.spec):
            return UNPINNED
        volumes = find_slot_pinned_volumes(view, service, task.slot, template)
        is_copy_ready = template.task.copies is not None and volumes and not describe_volume_wait_reason(view, volumes)
        # A backup hook runs in one of the service's tasks, so without this wait it fails while the service is asleep.
        if is_copy_ready and (awaited := find_service_to_await(view, task, now)) is not None:
            return VolumePlacement(waits_for=f"service {awaited.name} to wake", is_brief=True, awaited=awaited)
        if template.task.copies is not None and template.task.copies.moves_to:
            return get_move_task_placement(view, service, template.task.copies, volumes)
        keys = list_volumes_to_pin(view, service, task.slot, template)
        unpinned = self._get_placement_without_pins(view, task, keys, now) if keys else UNPINNED
        if unpinned.waits_for:
            return unpinned
        if volumes:
            waits_for = describe_volume_wait_reason(view, volumes)
            if not waits_for and unpinned.node_id not in {None, volumes[0].node_id}:
                waits_for = describe_copy_choice(keys[0])
            return VolumePlacement(node_id=volumes[0].node_id, waits_for=waits_for)
        copied = template.task.copies
        if copied is not None and not copied.is_new:
            return VolumePlacement(waits_for=f"volume {copied.name}, which is not pinned to any node")
        for key in keys:
            first = self._find_task_creating_volume(view, key, task)
            if first is not None:
                other = view.services.get(first.service_id)
                name = first.service_id if other is None else other.name
                return VolumePlacement(
                    waits_for=f"volume {key.name} to be created by task {name}.{first.slot}", is_brief=True
                )
        self._first.update({key: task.id for key in keys if key not in self._nodes})
        return unpinned

    def _get_placement_without_pins(
        self, view: PlannerView, task: Task, keys: Sequence[VolumeKey], now: float
    ) -> VolumePlacement:
        """Return the placement that keeps a task from starting on an empty or outdated copy of volumes without a pin."""
        if self.is_report_expected(view, now):
            return VolumePlacement(waits_for="nodes to report their volumes", is_brief=True)
        node_id = None
        for key in keys:
            if job := self.find_restore_job(view, key):
                return VolumePlacement(waits_for=describe_restore_wait(key, job), is_brief=True)
            if key in self._canceled:
                return VolumePlacement(waits_for=f"the restore of its volume {key.name} to stop", is_brief=True)
            if list_awaited_hosts(view, key):
                return VolumePlacement(waits_for=describe_host_wait(key), is_brief=True)
            # Without this wait, a task starts on the outdated copy that a move left behind, once the current copy is
            # abandoned.
            if old := find_stale_volume_copy(view, key, self._nodes.get(key, ())):
                return VolumePlacement(waits_for=describe_stale_copy(view, old))
            nodes = self._nodes.get(key, {}).keys() | self._list_writing_nodes(view, key)
            if not nodes:
                continue
            used = next(iter(nodes)) if len(nodes) == 1 else self._find_copy_in_use(view, task, key)
            if used is None or node_id not in {None, used}:
                return VolumePlacement(waits_for=describe_copy_choice(key))
            if not can_node_keep_tasks(view.nodes.get(used)):
                unavailable = describe_volume_wait_reason(view, [get_or_build_copy(view, used, key)])
                return VolumePlacement(waits_for=unavailable if len(nodes) == 1 else describe_copy_choice(key))
            node_id = used
        return VolumePlacement(node_id=node_id)

    def _list_writing_nodes(self, view: PlannerView, key: VolumeKey) -> set[NodeId]:
        """Return the nodes where tasks use a volume, except lost ones, whose copy a user may have abandoned."""
        users = filter(None, map(view.tasks.get, self._users.get(key, ())))
        nodes = {task.node_id for task in users if task.node_id is not None and is_task_on_node(task)}
        return {each for each in nodes if not is_node_lost(view, each)}

    def _find_copy_in_use(self, view: PlannerView, task: Task, key: VolumeKey) -> NodeId | None:
        """Return the node whose copy a task's predecessor used, or else the only node where tasks use the volume."""
        earlier = (each for each in view.get_slot_tasks(task.service_id, task.slot) if each.id != task.id)
        last = find_last_used_node(view, earlier, key)
        users = (view.tasks.get(each) for each in self._users.get(key, ()))
        writing = {each.node_id for each in users if each and each.node_id and is_task_on_node(each)}
        nodes = list(writing) if last is None else [last]
        return nodes[0] if len(nodes) == 1 and nodes[0] in self._nodes.get(key, ()) else None

    def find_restore_job(self, view: PlannerView, key: VolumeKey) -> Service | None:
        return find_restore_job((view.services[each] for each in self._restores), key)

    def list_copies(self, view: StoreView, key: VolumeKey) -> list[LocalVolume]:
        found = (view.local_volumes.get(build_local_volume_id(each, key)) for each in self._nodes.get(key, ()))
        return [each for each in found if each is not None]

    def list_node_volumes(self, view: StoreView, node_id: NodeId) -> list[LocalVolume]:
        found = (view.local_volumes.get(build_local_volume_id(node_id, key)) for key in self._volumes.get(node_id, ()))
        return [each for each in found if each is not None]

    def is_report_expected(self, view: PlannerView, now: float) -> bool:
        """Return whether a newly ready node may still report its volumes."""
        nodes = (view.nodes.get(node_id) for node_id in self._unreported)
        return any(node is not None and now < node.status.since + VOLUME_REPORT_S for node in nodes)

    def _find_task_creating_volume(self, view: PlannerView, key: VolumeKey, task: Task) -> Task | None:
        """Return another task that is about to be assigned a node and create the volume there."""
        admitted_id = self._first.get(key)
        for task_id in (*(() if admitted_id is None else (admitted_id,)), *self._users.get(key, ())):
            other = view.tasks.get(task_id)
            if other is None or other.id == task.id or other.node_id is not None or other.status.error:
                continue
            if is_task_active(other) and (other.status.state is TaskState.PENDING or other.id == admitted_id):
                return other
        self._first.pop(key, None)
        return None

    def has_last_copy(self, view: PlannerView, node_id: NodeId) -> bool:
        """Return whether a node has a pinned volume."""
        return any(volume.kept for volume in self.list_node_volumes(view, node_id))

    # -- planning

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        self._mounts = {}
        for key in keys:
            yield
            if isinstance(key, tuple):
                volume_key = VolumeKey(engine=key[0], name=str(key[1]))
                wakes |= self._expire_canceled_restore(volume_key, now)
                steps += self._pin_volume_if_needed(view, key, volume_key, now)
                continue
            node_id = NodeId(key)
            writes = list(self._plan_volume_writes(view, node_id, now))
            if writes:
                steps.append(_build_volume_write_step(key, writes[:WRITES_MAX]))
            if len(writes) > WRITES_MAX:
                wakes[key] = now
            directories = self.reports[node_id].app_directories if node_id in self.reports else ()
            for puts in replace_misplaced_tasks(view, node_id, directories, self._new_id, now):
                steps.append(AtomicWriteStep(key=key, puts=puts))
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _expire_canceled_restore(self, key: VolumeKey, now: float) -> dict[Key, float]:
        """End the wait after a canceled restore if it is due, and return the keys to process later."""
        if key not in self._canceled:
            return {}
        until = self._canceled[key] = self._canceled[key] or now + CANCELED_RESTORE_S
        if now < until:
            return {_to_work_queue_key(key): until}
        del self._canceled[key]
        return dict.fromkeys(self._nodes.get(key, ()), now)

    def _is_being_restored(self, view: PlannerView, key: VolumeKey) -> bool:
        return key in self._canceled or self.find_restore_job(view, key) is not None

    def _plan_volume_writes(self, view: PlannerView, node_id: NodeId, now: float) -> Iterator[tuple[LocalVolume, bool]]:
        """Yield a node's changed volumes, each with True to store it or False to remove it."""
        volumes = self.list_node_volumes(view, node_id)
        if node_id not in view.nodes:
            for volume in volumes:
                yield from self._plan_volume_removal(view, volume)
        elif (report := self.reports.get(node_id)) is not None:
            yield from self._compare_with_report(view, node_id, volumes, report, now)

    def _compare_with_report(
        self, view: PlannerView, node_id: NodeId, volumes: Iterable[LocalVolume], report: ReportVolumes, now: float
    ) -> Iterator[tuple[LocalVolume, bool]]:
        known = {get_volume_key(each.held): each for each in volumes}
        held = {get_volume_key(each): each for each in report.volumes}
        removed = {get_volume_key(each) for each in report.removed}
        for key, each in held.items():
            volume = known.get(key) or LocalVolume(id=build_local_volume_id(node_id, key), node_id=node_id, held=each)
            # An unfinished restore also creates a volume with this name. If that copy counted as found, tasks would
            # start on partial data.
            if volume.missing and each.made_at != volume.held.made_at and self._is_being_restored(view, key):
                continue
            fresh = replace(volume, held=each, missing=False)
            # A host from an earlier cluster knows that this copy was replaced, even if the backup has no such volume.
            if key not in known and key in report.superseded and view.find_pinned_volume(key) is None:
                fresh = replace(fresh, moved_to=UNKNOWN_NODE)
            if fresh != known.get(key):
                yield fresh, True
        for key, known_volume in known.items():
            if key in held or key.engine not in report.engines:
                continue
            # The node can't have seen the removal of a missing volume, but only that of a failed restore's empty one.
            is_removed = key in removed and not known_volume.missing
            # If a deletion outside the cluster released a pin that a service needs, its next task would start on an
            # empty volume.
            if is_removed and key in report.unrequested:
                is_removed = not is_data_needed(view, known_volume, now)
            if is_removed or (known_volume.held.made_at and not known_volume.kept):
                yield from self._plan_volume_removal(view, known_volume)
            elif known_volume.held.made_at and not known_volume.missing:
                yield replace(known_volume, missing=True), True

    def _plan_volume_removal(self, view: PlannerView, volume: LocalVolume) -> Iterator[tuple[LocalVolume, bool]]:
        """Yield the writes that remove a volume from the store.

        If the volume was pinned, also mark its copies on other nodes as stale, so that tasks don't use one of them
        instead.
        """
        key = get_volume_key(volume.held)
        if volume.kept:
            users = (view.tasks.get(task_id) for task_id in self._users.get(key, ()))
            in_use = {task.node_id for task in users if task is not None and task.node_id is not None}
            yield from ((old, True) for old in mark_copies_stale(volume, self.list_copies(view, key), in_use))
        yield volume, False

    def _pin_volume_if_needed(
        self, view: PlannerView, key: Key, volume_key: VolumeKey, now: float
    ) -> Iterator[AtomicWriteStep]:
        """Pin a volume if it needs pinning, and replace its unstarted tasks that aren't bound to the pinned node."""
        users = [task for each in self._users.get(volume_key, ()) if (task := view.tasks.get(each)) is not None]
        pinned = view.find_pinned_volume(volume_key)
        if pinned is None:
            pinned = self._choose_copy_to_pin(view, volume_key, users)
            if pinned is None:
                return
            yield AtomicWriteStep(key=key, puts=(pinned,))
        elif self._was_never_created(view, pinned) and not any(task.node_id == pinned.node_id for task in users):
            yield AtomicWriteStep(key=key, removes=(pinned,))
            return
        elif is_pin_outdated(view, pinned, users):
            yield AtomicWriteStep(key=key, puts=(replace(pinned, kept=False, is_chosen=False, slot=0),))
            return
        for task in users:
            if puts := replace_repinned_task(view, task, pinned, self._new_id, now):
                yield AtomicWriteStep(key=key, puts=puts)
            service = view.services.get(task.service_id)
            if service is None or not is_task_active(task) or task.status.state is not TaskState.PENDING:
                continue
            placement = self.get_required_placement(view, service, task, now)
            if placement.node_id not in {None, task.node_id}:
                fresh = build_replacement_task(view, service, task, self._new_id, now)
                yield AtomicWriteStep(key=key, puts=(with_desired_state(task, TaskState.REMOVE), fresh))

    def _choose_copy_to_pin(self, view: PlannerView, key: VolumeKey, users: list[Task]) -> LocalVolume | None:
        """Return the copy of this volume to pin, if any."""
        bound = [
            (task, service, mounted)
            for task in users
            if (service := view.services.get(task.service_id)) is not None
            if (mounted := self._find_task_mount(view, task, key)) is not None
            and not is_volume_unpinned(view, service.spec, mounted)
        ]
        copies = {each for each in self._nodes.get(key, ()) if not find_stale_volume_copy(view, key, (each,))}
        # Only a node with data has an application's directory, whose writer may have exited by now.
        is_written = len(copies) == 1 and is_app_directory(key) and _has_directory_user(view, key)
        if (
            not (bound or is_written)
            or self._unreported
            or self._is_being_restored(view, key)
            or list_awaited_hosts(view, key)
        ):
            return None
        # Ignore tasks on lost nodes, because a user may have abandoned the copy of the volume on such a node.
        active_users = (task for task in users if may_still_be_running(view, task))
        nodes = {task.node_id: None for task in active_users if task.node_id is not None}
        nodes = {each: None for each in nodes if each in copies or not is_written}
        if not nodes and find_stale_volume_copy(view, key, self._nodes.get(key, ())):
            return None
        is_explicitly_pinned = any(get_volume_pin_setting(service.spec, mounted) for _, service, mounted in bound)
        if is_explicitly_pinned and len(nodes) == 1 and copies - nodes.keys():
            # An explicit pin selects the copy in use, but a task that is restarting still uses its own.
            copies &= {each for each in list_used_nodes(view, key) if not is_node_lost(view, each)}
        nodes |= dict.fromkeys(copies)
        if len(nodes) != 1:
            return None
        node_id = next(iter(nodes))
        owners = sorted(bound, key=lambda each: each[0].node_id != node_id) if not is_explicitly_pinned else ()
        slot = next((get_owning_slot(service.spec, mounted, task.slot) for task, service, mounted in owners), 0)
        return replace(get_or_build_copy(view, node_id, key), kept=True, slot=slot, moved_to=None)

    def _find_task_mount(self, view: PlannerView, task: Task, key: VolumeKey) -> DataMount | None:
        name = (task.service_id, task.spec_version, task.slot)
        found = self._mounts.get(name)
        if found is None:
            template = get_task_spec(view, task)
            mounts = () if template is None else list_slot_volume_mounts(template, task.service_id, task.slot)
            found = self._mounts[name] = {}
            for each in mounts:
                found.setdefault(each.key, each)
        return found.get(key)

    def _was_never_created(self, view: PlannerView, volume: LocalVolume) -> bool:
        """Return whether a volume is pinned only for tasks that were all rejected before they created it."""
        if volume.held.made_at or volume.is_chosen:
            return False
        key, tasks = get_volume_key(volume.held), view.tasks_of_node(volume.node_id).values()
        users = [task for task in tasks if self._find_task_mount(view, task, key) is not None]
        return bool(users) and all(task.status.state is TaskState.REJECTED for task in users)


def _has_directory_user(view: StoreView, key: VolumeKey) -> bool:
    specs = (each.spec for each in view.services.values() if get_app_directory(each.spec.task) == key.name)
    return is_pinning_enabled(view) and not all(map(is_global, specs))


def _filter_valid_volumes(reported: Sequence[HeldVolume]) -> tuple[HeldVolume, ...]:
    """Return the reported volumes that are within the limits on count and name length.

    The length is limited because a volume's name is part of its ID in the store.
    """
    return tuple(
        each for each in reported[:VOLUMES_MAX] if 0 < len(each.name) <= NAME_MAX and len(each.engine) <= NAME_MAX
    )


def _pin_settings_by_source(spec: SpecVersion) -> dict[str, bool | None]:
    """Return the user's pin setting for each mount source."""
    return {mount.source: get_requested_pinning(mount) for mount in find_local_volume_mounts(spec.task)}


def _mounted_volume_keys(view: PlannerView, service: ServiceId, template: ServiceSpec | SpecVersion) -> Iterable[Key]:
    slots = view.get_tasks_by_slot(service) if has_mounts(template.task) else ()
    return {
        _to_work_queue_key(mounted.key): None
        for slot in slots
        for mounted in list_slot_volume_mounts(template, service, slot)
    }


def _to_work_queue_key(key: VolumeKey) -> Key:
    return key.engine, key.name


def _build_volume_write_step(key: Key, writes: Sequence[tuple[LocalVolume, bool]]) -> AtomicWriteStep:
    puts: tuple[Object, ...] = tuple(volume for volume, stays in writes if stays)
    return AtomicWriteStep(key=key, puts=puts, removes=tuple(volume for volume, stays in writes if not stays))
