"""Determines which node a slot must run on because of its local volumes.

A task that mounts a named volume needs the data that its predecessor wrote. Several nodes can have a local volume with
the same name, and the store marks one of them as pinned (``LocalVolume.kept``). The slots that use the volume run only
on that node, and wait if it is unavailable.

A named volume is one set of data, unless the user chose a copy for each node (see ``is_volume_unpinned``). Copies that
already exist on several nodes stay in use until a user pins one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import SlotKey, can_node_keep_tasks
from swarmbus.dispatcher.core.tasks.lifecycle import (
    CANARY_ENDED_REASON,
    is_stopped_for_sleep,
    may_have_started,
)
from swarmbus.kit.model.data_mounts import DataMount, get_node_template_fields, list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_up, is_task_active
from swarmbus.kit.model.networking.ingress import has_fixed_host_port
from swarmbus.kit.model.objects import (
    Cluster,
    LocalVolume,
    Meta,
    Node,
    NodeDescription,
    NodeStatus,
    Object,
    Service,
    SpecVersion,
    Task,
    format_node_name,
    get_job_iteration,
)
from swarmbus.kit.model.specs import (
    Replicated,
    ReplicatedJob,
    Resources,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    is_global,
)
from swarmbus.kit.model.states import Availability, NodeState, TaskState, UpdateOrder
from swarmbus.kit.model.storage.local_volumes import (
    SLOT_SUFFIX,
    UNKNOWN_NODE,
    HeldVolume,
    VolumeKey,
    build_local_volume_id,
    can_mount_volume,
    find_local_volume_mounts,
    get_requested_pinning,
    get_volume_engine,
    get_volume_key,
    has_mounts,
    list_source_names,
)
from swarmbus.kit.model.syntax.wildcards import extract_slot_number
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.model.workloads.system_tasks import find_unapplied_restore
from swarmbus.kit.model.workloads.writers import locate_database
from swarmbus.kit.state.view import StoreView, get_node_name, get_task_spec

NEW_SERVICE_S: Final = 60.0
"""How long a new service doesn't count as a user of a deleted volume, unless it has started on the volume's node.

A node notices a deletion late, so the volume may have been deleted on purpose just before the service was created.
"""
_ANY_SLOT: Final = NodeId("\0")
"""A placeholder for the slot number in a volume name, used to extract the number from actual names."""


def iter_local_volume_mounts(task: Task, template: SpecVersion, node: Node) -> Iterator[DataMount]:
    """Yield the local volumes that a task mounts on its node.

    This includes volumes whose names contain a placeholder for the task or node, such as ``{{.Node.ID}}``.
    """
    slot = task.slot or node.id
    more = {
        ".Task.ID": task.id,
        ".Task.Name": f"{template.annotations.name}.{slot}.{task.id}",
        **get_node_template_fields(node),
    }
    return list_slot_volume_mounts(template, task.service_id, slot, more)


def get_volume_pin_setting(spec: ServiceSpec, mounted: DataMount) -> bool | None:
    """Return the user's pin setting for a volume, or None if it is unset.

    The setting comes from the service's current spec, because changing it doesn't replace existing tasks.
    """
    source = mounted.mount.source
    current_mounts = (each for each in find_local_volume_mounts(spec.task) if each.source == source)
    return get_requested_pinning(next(current_mounts, mounted.mount))


def is_volume_unpinned(view: StoreView, spec: ServiceSpec, mounted: DataMount) -> bool:
    """Return whether a service's tasks can use a volume on any node, unless another service has pinned it."""
    if is_global(spec) or not is_pinning_enabled(view):
        return True
    preference = get_volume_pin_setting(spec, mounted)
    if preference is not None:
        return not preference
    if mounted.is_optional:
        return not any(build_local_volume_id(each, mounted.key) in view.local_volumes for each in view.nodes)
    return not mounted.is_slots_own and spreads_replicas(spec)


def spreads_replicas(spec: ServiceSpec) -> bool:
    """Return whether a service's placement distributes its tasks over several nodes."""
    placement, count = spec.task.placement, max_concurrent_tasks(spec)
    avoids_itself = spec.annotations.name.lower() in map(str.lower, placement.anti_affinity)
    return count > 1 and (avoids_itself or bool(placement.preferences) or 0 < placement.max_replicas < count)


def _replicas_follow_pin(spec: ServiceSpec) -> bool:
    """Return whether all replicas use a volume once it is pinned, instead of only the one that had it first.

    If a node's limit allows several, they may share the volume already, and an added replica must not separate them.
    """
    return spec.task.placement.max_replicas > 1 or not spreads_replicas(spec)


def is_tied_to_volume(view: StoreView, service: Service, slot: SlotKey, template: ServiceSpec | SpecVersion) -> bool:
    """Return whether a slot can't change nodes, because it has a volume that is pinned or needs a pin."""
    return bool(
        find_slot_pinned_volumes(view, service, slot, template) or list_volumes_to_pin(view, service, slot, template)
    )


def can_overlap_on_volumes(view: StoreView, service: Service, slot: SlotKey) -> bool:
    """Return whether a slot's volumes let its new task start before the old one stops.

    Both would run on the volumes' node. That adds no new kind of writer if replicas already share the volumes, but the
    node must have capacity: otherwise, each task would wait for the other.
    """
    spec = service.spec
    if isinstance(slot, str) or not is_tied_to_volume(view, service, slot, spec):
        return True
    has_host_port = has_fixed_host_port(spec.endpoint)
    has_limit = spec.task.placement.max_replicas or spec.task.resources.reservations != Resources()
    if has_host_port or has_limit or spreads_replicas(spec) or max_concurrent_tasks(spec) <= 1:
        return False
    return not any(mounted.is_slots_own for mounted in list_slot_volume_mounts(spec, service.id, slot))


def starts_first(spec: ServiceSpec, config: UpdateConfig) -> bool:
    """Return whether a new task may start next to the one that it replaces. Two database servers never share files."""
    return config.order is UpdateOrder.START_FIRST and locate_database(spec) is None


def is_pinning_setting_changed(old: Object | None, new: Object | None) -> bool:
    """Return whether the cluster's volume pinning setting changed."""
    if not isinstance(old, Cluster) or not isinstance(new, Cluster):
        return False
    return old.spec.orchestration.keep_volumes is not new.spec.orchestration.keep_volumes


def max_concurrent_tasks(spec: ServiceSpec) -> int:
    """Return the number of tasks that a healthy service runs concurrently."""
    match spec.mode:
        case Replicated(replicas=replicas):
            return replicas
        case ReplicatedJob(max_concurrent=most):
            return most
        case _:
            return 1


def find_slot_pinned_volumes(
    view: StoreView, service: Service, slot: SlotKey, template: ServiceSpec | SpecVersion
) -> list[LocalVolume]:
    """Return the pinned volumes that determine a slot's node. If they are on different nodes, the slot can't run.

    For a replica that has a separate copy of a pinned volume, the result has that copy instead.
    """
    copied = template.task.copies
    if copied is not None:
        volume = None if copied.is_new else view.find_pinned_volume(get_volume_key(copied))
        return [] if volume is None else [volume]
    if not has_mounts(template.task) or is_global(service.spec):
        return []
    found = []
    for mounted in list_slot_volume_mounts(template, service.id, slot):
        volume = view.find_pinned_volume(mounted.key)
        if volume is not None and volume_pins_slot(view, service.spec, mounted, volume, slot):
            found.append(find_separate_copy(view, service, volume, slot) or volume)
    return found


def find_separate_copy(view: StoreView, service: Service, pinned: LocalVolume, slot: SlotKey) -> LocalVolume | None:
    """Return the copy that a replica last used, if that isn't the pinned one and no user has chosen between them.

    Such copies remain from replicas that were spread, or that version 0.5.0 placed. Following the pin would abandon
    their data at the next restart.
    """
    if pinned.slot in {0, slot} or max_concurrent_tasks(service.spec) <= 1:
        return None
    key, tasks = get_volume_key(pinned.held), view.tasks_of_service(service.id).values()
    node_id = find_last_used_node(view, (task for task in tasks if task.slot == slot and may_have_started(task)), key)
    if node_id is None or node_id == pinned.node_id:
        return None
    copy = view.local_volumes.get(build_local_volume_id(node_id, key))
    return copy if copy is not None and copy.moved_to is None else None


def find_last_used_node(view: StoreView, tasks: Iterable[Task], key: VolumeKey) -> NodeId | None:
    """Return the node whose copy of a volume one slot's tasks last served from, or else were last assigned to.

    The newest task doesn't decide. A failed start-first update or an aborted canary can have created an empty copy on
    another node, while an older task kept serving the data.
    """
    newest_first = sorted(tasks, key=lambda task: task.meta.created_at)[::-1]
    for task in sorted(newest_first, key=lambda task: not _has_served(task)):
        template = get_task_spec(view, task)
        if task.node_id is None or template is None:
            continue
        if any(mounted.key == key for mounted in list_slot_volume_mounts(template, task.service_id, task.slot)):
            return task.node_id
    return None


def _has_served(task: Task) -> bool:
    """Return whether a task has been running, other than as a canary that was stopped."""
    has_run = task.status.state is TaskState.RUNNING or task.status.ran_s > 0
    return has_run and task.reason != CANARY_ENDED_REASON


def has_sharing_replicas(view: StoreView, key: VolumeKey) -> bool:
    """Return whether several replicas must use one copy of a volume. A copy that a user chooses is then for all slots."""
    specs = (each.spec for each in view.services.values() if can_mount_volume(each.spec.task, key))
    replicated = (spec for spec in specs if max_concurrent_tasks(spec) > 1)
    if view.find_pinned_volume(key) is None:
        return not all(map(spreads_replicas, replicated))
    return any(map(_replicas_follow_pin, replicated))


def iter_pinned_volume_slots(
    view: StoreView, node_id: NodeId | None = None
) -> Iterator[tuple[LocalVolume, Service, int]]:
    """Yield the pinned volumes of all nodes or of one, with the slots that must run there, even if they have no task."""
    pinned = {
        get_volume_key(each.held): each
        for each in view.local_volumes.values()
        if each.kept and node_id in {None, each.node_id}
    }
    if not pinned:
        return
    for service in view.services.values():
        if is_global(service.spec) or not has_mounts(service.spec.task):
            continue
        for mounted in list_slot_volume_mounts(service.spec, service.id, _ANY_SLOT):
            if not mounted.is_slots_own:
                tasks = view.tasks_of_service(service.id).values() if mounted.key in pinned else ()
                slots = {task.slot for task in tasks if is_task_active(task) or is_stopped_for_sleep(task)} or {1}
                found = [(pinned[mounted.key], slot) for slot in sorted(slots) if mounted.key in pinned]
            elif len(names := list_source_names(mounted.mount.source)) > 1:
                keys = (replace(mounted.key, name=name) for name in names)
                found = [(pinned[key], slot) for slot, key in enumerate(keys, 1) if key in pinned]
            else:
                matches = (
                    (volume, extract_slot_number(mounted.key.name, _ANY_SLOT, key.name))
                    for key, volume in pinned.items()
                )
                found = [(volume, slot) for volume, slot in matches if slot is not None]
            for volume, slot in found:
                if volume.held.engine == mounted.key.engine and volume_pins_slot(
                    view, service.spec, mounted, volume, slot
                ):
                    yield volume, service, slot


def list_reserved_nodes(view: StoreView, task: Task) -> list[NodeId]:
    """Return the nodes that a task without a pinned volume must leave to the other slots of its service.

    With one task per node, it could otherwise take a node while that node's own slot restarts, and so lock that slot out.
    """
    template = get_task_spec(view, task)
    if template is None or template.task.placement.max_replicas != 1:
        return []
    sources = (each.source for each in template.task.container.mounts if each.source.endswith(SLOT_SUFFIX))
    engine = get_volume_engine(template.task.driver)
    keys = (VolumeKey(engine=engine, name=name) for source in sources for name in list_source_names(source))
    return [volume.node_id for key in keys if (volume := view.find_pinned_volume(key)) is not None]


def list_volumes_to_pin(
    view: StoreView, service: Service, slot: SlotKey, template: ServiceSpec | SpecVersion
) -> list[VolumeKey]:
    """Return a slot's volumes that need a pin and have none."""
    mounts = list_slot_volume_mounts(template, service.id, slot)
    needed = (each.key for each in mounts if not is_volume_unpinned(view, service.spec, each))
    return [key for key in needed if view.find_pinned_volume(key) is None]


def get_owning_slot(spec: ServiceSpec, mounted: DataMount, slot: int) -> int:
    """Return the value of ``LocalVolume.slot`` for a volume that is pinned for a slot's task."""
    is_shared = mounted.is_slots_own or get_volume_pin_setting(spec, mounted) or not isinstance(spec.mode, Replicated)
    return 0 if is_shared else slot


def find_tasks_using_volume(view: StoreView, node_id: NodeId, key: VolumeKey) -> Iterator[tuple[Task, Service | None]]:
    """Yield the tasks that have a node's copy of a volume mounted, or are about to."""
    node = view.nodes.get(node_id)
    for task in view.tasks_of_node(node_id).values():
        template = get_task_spec(view, task)
        if node is None or task.status.state.terminal or template is None or not has_mounts(template.task):
            continue
        if any(mounted.key == key for mounted in iter_local_volume_mounts(task, template, node)):
            yield task, view.services.get(task.service_id)


def is_pinning_enabled(view: StoreView) -> bool:
    return view.cluster is None or view.cluster.spec.orchestration.keep_volumes


def is_data_needed(view: StoreView, volume: LocalVolume, now: float) -> bool:
    """Return whether tasks wait for a volume that is deleted outside the cluster, instead of creating an empty one."""
    if not (volume.kept and volume.held.made_at and is_pinning_enabled(view)):
        return False
    tasks = view.tasks_of_node(volume.node_id).values()
    started = {each.service_id for each in tasks if may_have_started(each)}
    for service in view.services.values():
        if service.id in started or service.previous_spec is not None or now - service.meta.created_at >= NEW_SERVICE_S:
            task = service.spec.task
            mounts = tuple(each for each in task.container.mounts if get_requested_pinning(each) is not False)
            task = replace(task, container=replace(task.container, mounts=mounts))
            if can_mount_volume(task, get_volume_key(volume.held)):
                return True
    return False


def may_use_local_volume(template: TaskSpec) -> bool:
    """Return whether a local volume may determine a task's node."""
    return has_mounts(template) or template.copies is not None


def volume_pins_slot(
    view: StoreView, spec: ServiceSpec, mounted: DataMount, volume: LocalVolume, slot: SlotKey
) -> bool:
    """Return whether a slot must run on a pinned volume's node."""
    if not is_pinning_enabled(view):
        return False
    preference = get_volume_pin_setting(spec, mounted)
    if preference is not None:
        return preference
    return mounted.is_slots_own or _replicas_follow_pin(spec) or volume.slot in {0, slot}


def find_pinned_node(view: StoreView, service: Service, slot: SlotKey) -> NodeId | None:
    """Return the node that a slot's next task must run on, or None if the slot isn't pinned to exactly one node."""
    if isinstance(slot, str):
        return slot
    nodes = {volume.node_id for volume in find_slot_pinned_volumes(view, service, slot, service.spec)}
    return nodes.pop() if len(nodes) == 1 else None


def slots_with_data(view: StoreView, service: Service) -> Collection[SlotKey] | None:
    """Return the slots that own a pinned volume from before the service was scaled up.

    The result is empty if there are none but each slot has its own volume, and None if no slot has its own data.
    """
    mounts = list(list_slot_volume_mounts(service.spec, service.id, 1)) if has_mounts(service.spec.task) else []
    pinned = (None if each.is_slots_own else view.find_pinned_volume(each.key) for each in mounts)
    slots = {volume.slot for volume in pinned if volume is not None and volume.slot}
    has_own = any(each.is_slots_own and not is_volume_unpinned(view, service.spec, each) for each in mounts)
    return slots if slots or has_own else None


def find_first_slot(view: StoreView, service: Service) -> SlotKey:
    """Return the slot that an autoscaled service uses at one replica, as far as its volumes are concerned."""
    slots = slots_with_data(view, service) or [task.slot for task in view.tasks_of_service(service.id).values()]
    return min(slots, default=1)


def is_waiting_for_pinned_node(view: StoreView, task: Task) -> bool:
    """Return whether a task must wait for its unreachable node, because that node has its volumes."""
    if not task.slot or task.node_id is None:
        return False
    node, service = view.nodes.get(task.node_id), view.services.get(task.service_id)
    template = get_task_spec(view, task)
    if node is None or service is None or template is None:
        return False
    if is_standalone(template.task):
        return True  # The cluster can't move a standalone container to another node.
    if not may_use_local_volume(template.task):
        return False
    if is_node_up(node) or node.spec.availability is Availability.DRAIN:
        return False
    volumes = find_slot_pinned_volumes(view, service, task.slot, template)
    return bool(volumes) and all(volume.node_id == node.id for volume in volumes)


def describe_volume_wait_reason(view: StoreView, volumes: list[LocalVolume]) -> str:
    """Describe why a task can't run on its volumes' node now. The text follows "waiting for"."""
    for volume in volumes:
        if volume.move is not None:
            return f"its volume {volume.name}, which is being moved to node {get_node_name(view, volume.move.target)}"
    missing = next((volume for volume in volumes if volume.missing), None)
    if missing is not None:
        return f"its volume {missing.name}, which is missing from node {get_node_name(view, missing.node_id)}"
    first = volumes[0]
    other = next((volume for volume in volumes if volume.node_id != first.node_id), None)
    if other is not None:
        locations = " and ".join(f"{each.name} on {get_node_name(view, each.node_id)}" for each in (first, other))
        return f"its volumes to be on the same node (found {locations})"
    node = view.nodes.get(first.node_id)
    if can_node_keep_tasks(node):
        return ""
    if first.node_id == UNKNOWN_NODE:
        return f"its volume {first.name}, whose location is not known since the cluster was restored"
    if node is not None and node.backed_up_at is not None:
        return f"its volume {first.name}, which was on node {format_node_name(node)} at the time of the cluster backup"
    if node is None:
        state = "no longer in the cluster"
    elif node.spec.availability is Availability.DRAIN:
        state = "drained"
    else:
        state = "down"
    return f"node {get_node_name(view, first.node_id)}, which has its volume {first.name} and is {state}"


def find_stale_volume_copy(view: StoreView, key: VolumeKey, nodes: Iterable[NodeId]) -> LocalVolume | None:
    """Return the newest stale copy, on one of these nodes, of a volume whose data was moved."""
    found = (view.local_volumes.get(build_local_volume_id(node_id, key)) for node_id in nodes)
    stale = (volume for volume in found if volume is not None and volume.moved_to is not None)
    return max(stale, key=lambda each: (each.held.written_at, each.held.made_at), default=None)


def mark_copies_stale(
    pinned: LocalVolume, others: Iterable[LocalVolume], in_use: Collection[NodeId]
) -> Iterator[LocalVolume]:
    """Yield the other copies of a volume that is being abandoned, marked as stale."""
    for each in others:
        is_other = each.id != pinned.id and get_volume_key(each.held) == get_volume_key(pinned.held)
        if is_other and each.moved_to is None and each.node_id not in in_use:
            yield replace(each, moved_to=pinned.node_id)


def get_or_build_copy(view: StoreView, node_id: NodeId, key: VolumeKey) -> LocalVolume:
    """Return the record of a node's copy of a volume, or a new record if the node hasn't reported one."""
    volume_id, held = build_local_volume_id(node_id, key), HeldVolume(name=key.name, engine=key.engine)
    return view.local_volumes.get(volume_id) or LocalVolume(id=volume_id, node_id=node_id, held=held)


def relocate_volume(view: StoreView, pinned: LocalVolume, node_id: NodeId) -> LocalVolume:
    """Return the record that pins a volume's data on another node."""
    volume_id = build_local_volume_id(node_id, get_volume_key(pinned.held))
    copy = view.local_volumes.get(volume_id) or replace(pinned, id=volume_id, node_id=node_id, meta=Meta())
    return replace(copy, kept=True, slot=pinned.slot, missing=False, move=None, moved_to=None)


def mark_copy_old(view: StoreView, pinned: LocalVolume, node_id: NodeId) -> tuple[LocalVolume, ...]:
    """Return the write that marks the result of a canceled move or restore as an old copy."""
    copy = get_or_build_copy(view, node_id, get_volume_key(pinned.held))
    return () if copy.kept else (replace(copy, moved_to=pinned.node_id),)


def build_former_node(node_id: NodeId, backed_up_at: float) -> Node:
    """Return the record of a node from a cluster backup (see ``orchestrator/rejoined_nodes.py``)."""
    status = NodeStatus(state=NodeState.DOWN, since=backed_up_at, archived=True)
    return Node(id=node_id, status=status, backed_up_at=backed_up_at)


def build_unknown_node(backed_up_at: float) -> Node:
    return replace(build_former_node(UNKNOWN_NODE, backed_up_at), description=NodeDescription(hostname=UNKNOWN_NODE))


def is_on_former_node(view: StoreView, volume: LocalVolume) -> bool:
    node = view.nodes.get(volume.node_id)
    return node is not None and node.backed_up_at is not None


def is_lost_since_restore(view: StoreView, key: VolumeKey) -> bool:
    """Return whether a volume is pinned to a host that hasn't joined the restored cluster."""
    pinned = view.find_pinned_volume(key)
    return pinned is not None and is_on_former_node(view, pinned)


def find_restore_job(services: Iterable[Service], key: VolumeKey) -> Service | None:
    """Return the newest job that restores a volume and isn't applied. The job may have failed."""
    jobs = (each for each in services if (restore := find_unapplied_restore(each.spec)) and restore.volume == key)
    return max(jobs, key=lambda job: (job.meta.created_at, job.id), default=None)


def has_job_failed(view: StoreView, job: Service) -> bool:
    """Return whether the task of a job that runs only once has exited without completing."""
    tasks = (task for task in view.tasks_of_service(job.id).values() if task.job_iteration == get_job_iteration(job))
    return any(task.status.state in {TaskState.FAILED, TaskState.REJECTED} for task in tasks)


def describe_restore_wait(key: VolumeKey, job: Service) -> str:
    return f"its volume {key.name} to be restored by {job.name}"


def describe_copy_choice(key: VolumeKey) -> str:
    return f"user action on its volume {key.name}: several nodes have a copy, and none is pinned"


def describe_stale_copy(view: StoreView, old: LocalVolume) -> str:
    """Describe what a task waits for when its volume was abandoned and only a stale copy remains."""
    return f"user action on its volume {old.name}: the data was abandoned, and node {get_node_name(view, old.node_id)} has an old copy"
