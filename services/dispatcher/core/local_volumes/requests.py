"""Handles user requests to list, pin, and remove local volumes.

A volume is identified by its name. If a Docker volume and a volume that swarmbus manages on the node have the same
name, use ``docker/NAME`` or ``node/NAME``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_node, format_name_list
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.base.rules_part import find_volume_owner, get_volume_protection
from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_restore_job,
    find_separate_copy,
    find_tasks_using_volume,
    get_volume_pin_setting,
    has_job_failed,
    has_sharing_replicas,
    is_pinning_enabled,
    iter_local_volume_mounts,
    iter_pinned_volume_slots,
    mark_copies_stale,
    volume_pins_slot,
)
from swarmbus.dispatcher.core.local_volumes.outdated_pins import iter_unpinned_writers
from swarmbus.dispatcher.core.local_volumes.restored_hosts import record_abandoned_volume
from swarmbus.dispatcher.core.tasks.lifecycle import with_task_state
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import (
    KeepVolumeReply,
    KeepVolumeRequest,
    LocalVolumeEntry,
    OtherCopy,
    RemoveLocalVolumeRequest,
)
from swarmbus.kit.model.data_mounts import DataMount, list_slot_volume_mounts
from swarmbus.kit.model.ids import LocalVolumeId, NodeId
from swarmbus.kit.model.liveness import is_node_ready, is_node_up, is_task_active, is_task_on_node
from swarmbus.kit.model.objects import LocalVolume, Node, Object, Service, Task
from swarmbus.kit.model.retained_objects import build_retained_volume_error, find_retaining_service
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.volume_availability import describe_unavailability
from swarmbus.kit.model.storage.local_volumes import (
    HeldVolume,
    VolumeKey,
    build_local_volume_id,
    can_mount_volume,
    get_volume_key,
    get_volume_reference_names,
    has_mounts,
)
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.task_declarations import RestoreTask, VolumeTask
from swarmbus.kit.model.workloads.constraints import has_returned
from swarmbus.kit.model.workloads.scaling import is_asleep
from swarmbus.kit.model.workloads.system_tasks import classify_system_task, find_system_volume
from swarmbus.kit.state.transaction import OPS_MAX, Op, build_remove_op, build_update_op, create
from swarmbus.kit.state.view import StoreView, get_node_name, get_task_node, get_task_spec

VOLUME_ABANDONED_ERROR = "the task's volume was abandoned"

CLOCK_SKEW_S = 60.0
"""The tolerance for comparing a time from a node with a time from the leader."""


class _TaskVolumeMount(Struct, frozen=True):
    """A task that has a volume mounted, or is about to."""

    service: Service
    task: Task
    mounted: DataMount
    node: Node


def list_local_volumes(view: StoreView, filters: Filters) -> tuple[LocalVolumeEntry, ...]:
    """Return local volumes with the services and slots that use them, sorted by name and then by node."""
    volumes = [volume for volume in view.local_volumes.values() if _matches_filters(volume, filters)]
    if not volumes:
        return ()
    users: dict[LocalVolumeId, dict[str, None]] = {volume.id: {} for volume in volumes}
    for volume, slot in _iter_pinned_volume_slots(view):
        users.get(volume.id, {})[slot] = None
    for use in _iter_volume_mounts(view):
        volume_id = build_local_volume_id(use.node.id, use.mounted.key)
        if f"{use.service.name}.{use.task.slot}" not in users.get(volume_id, ()):
            users.get(volume_id, {})[use.service.name] = None
    owners = {key: each.name for each in view.services.values() if (key := find_system_volume(each.spec))}
    for volume in volumes:
        if not users[volume.id] and (owner := owners.get(get_volume_key(volume.held))):
            users[volume.id][owner] = None
    return tuple(
        LocalVolumeEntry(volume=volume, used_by=tuple(sorted(users[volume.id])))
        for volume in sorted(volumes, key=lambda each: (each.name, each.held.engine, get_node_name(view, each.node_id)))
    )


def pin_volume(view: StoreView, request: KeepVolumeRequest) -> tuple[RequestResult, KeepVolumeReply]:
    """Return the writes that pin a volume to one node's copy, and the tasks that currently use another copy."""
    if not is_pinning_enabled(view):
        raise FailedPrecondition(
            "volume pinning is disabled in this cluster: enable it with `swarmctl cluster update --pin-volumes always`"
        )
    node = find_node(view, request.node)
    volume = _find_on_node(view, request.name, node)
    if volume is None and not request.force:
        hint = "use --force to start its tasks on that node with an empty volume"
        raise FailedPrecondition(f"{_not_found_message(view, request.name, node)}; {hint}")
    if volume is not None and volume.missing and not request.force:
        raise FailedPrecondition(
            f"volume {volume.name} is missing on node {get_node_name(view, node.id)}: restore its disk, or use "
            "--force to start its tasks on that node with an empty volume"
        )
    key = get_volume_key(volume.held) if volume is not None else _resolve_volume_key(view, request.name)
    if volume is None or volume.missing:
        fresh = LocalVolume(
            id=build_local_volume_id(node.id, key), node_id=node.id, held=HeldVolume(name=key.name, engine=key.engine)
        )
        volume = fresh if volume is None else replace(fresh, meta=volume.meta)
    old = view.find_pinned_volume(key)
    if old is not None:
        _check_not_moving(view, old)
    if old is not None and volume.moved_to is not None and not request.force:
        raise FailedPrecondition(
            f"node {get_node_name(view, node.id)} has an old copy of volume {volume.name}: the current data is on "
            f"{get_node_name(view, old.node_id)}; move it with `swarmctl volume mv`, or use --force to discard the "
            "newer data"
        )
    uses = [use for use in _iter_volume_mounts(view) if use.mounted.key == key]
    has_other_writer = any(iter_unpinned_writers(view, volume, (use.task for use in uses)))
    is_chosen = volume.is_chosen or has_other_writer or _must_record_choice(view, volume, old)
    slot = 0 if has_sharing_replicas(view, key) else _find_owning_slot(old, node, uses)
    pinned = replace(volume, kept=True, is_chosen=is_chosen, slot=slot, moved_to=None)
    ops: list[Op] = []
    if old is not None and old.id != pinned.id:
        ops.append(build_update_op(replace(old, kept=False, slot=0)))
        # Cancel a move that is still copying, because it may replace a copy that tasks write to from now on.
        ops += map(build_remove_op, _list_services_canceled_by_pin(view, key))
    if pinned != view.local_volumes.get(pinned.id):
        ops.append(build_update_op(pinned) if pinned.id in view.local_volumes else create(pinned))
    others = [
        OtherCopy(
            service=use.service.name,
            slot=use.task.slot,
            node=get_node_name(view, use.node.id),
            follows=bool(use.task.slot)
            and volume_pins_slot(view, use.service.spec, use.mounted, pinned, use.task.slot),
        )
        for use in uses
        if use.node.id != node.id and (use.task.status.state is TaskState.RUNNING or is_job(use.service.spec))
    ]
    reply = KeepVolumeReply(volume=pinned, others=tuple(sorted(others, key=lambda each: (each.service, each.slot))))
    return RequestResult(ops=tuple(ops), obj=pinned), reply


def _must_record_choice(view: StoreView, volume: LocalVolume, old: LocalVolume | None) -> bool:
    """Return whether a pin confirms a copy despite a late one, or requests an empty replacement.

    Other pins omit ``is_chosen``, so that they can become outdated (``outdated_pins.py``).
    """
    key = get_volume_key(volume.held)
    if volume.held.made_at:
        copies = (each for each in view.local_volumes.values() if get_volume_key(each.held) == key)
        return any(is_late_copy(view, each, volume) for each in copies)
    jobs = (classify_system_task(service.spec) for service in view.services.values())
    return old is not None and not any(isinstance(job, RestoreTask) and job.volume == key for job in jobs)


def is_late_copy(view: StoreView, copy: LocalVolume, pinned: LocalVolume) -> bool:
    """Return whether a copy already existed, unknown to the cluster, when the pinned one was recorded.

    The pinned copy may then be an empty replacement, or the outdated copy of a host that rejoined a restored cluster.
    """
    recorded_at, node = pinned.meta.created_at, view.nodes.get(copy.node_id)
    if node is not None and 0 < copy.held.made_at < recorded_at < node.meta.created_at:
        return True
    return (
        0 < copy.held.made_at < recorded_at - CLOCK_SKEW_S <= pinned.held.made_at and copy.meta.created_at > recorded_at
    )


def _list_services_canceled_by_pin(view: StoreView, key: VolumeKey) -> Iterator[Service]:
    for service in view.services.values():
        kind = classify_system_task(service.spec)
        if isinstance(kind, VolumeTask) and kind.IS_CANCELED_BY_PIN and kind.volume == key:
            yield service


def _find_owning_slot(old: LocalVolume | None, node: Node, uses: Iterable[_TaskVolumeMount]) -> int:
    """Return the slot that owns a volume that is being pinned.

    Returns 0, which means all slots, unless the volume's name was already pinned for a single slot.
    """
    if old is None or not old.slot:
        return 0
    return next((use.task.slot for use in uses if use.node.id == node.id and use.task.slot), old.slot)


def volume_to_remove(view: StoreView, request: RemoveLocalVolumeRequest) -> LocalVolume:
    """Return the volume to remove. Raises FailedPrecondition if it can't be removed."""
    node = find_node(view, request.node)
    # After a cluster restore, a new host can have the name of the former node that had the volume.
    former = (each for each in view.nodes.values() if each.backed_up_at is not None and each.name == request.node)
    node = next((each for each in (node, *former) if _find_on_node(view, request.name, each)), node)
    volume = _find_on_node(view, request.name, node)
    if volume is None:
        raise NotFound(_not_found_message(view, request.name, node))
    _check_not_moving(view, volume)
    if request.unless_pinned and volume.kept:
        raise FailedPrecondition(
            f"volume {volume.name} is now pinned to {node.name}, so that copy has the current data"
        )
    _check_not_retained(view, volume)
    is_ready = is_node_ready(node)
    uses = list(_find_mounts_of_volume(view, volume)) if is_ready else []
    if uses:
        users = format_name_list(f"{use.service.name}.{use.task.slot or node.name}" for use in uses)
        hint = f"first scale {uses[0].service.name} to 0 or remove it"
        raise FailedPrecondition(f"volume {volume.name} on {get_node_name(view, node.id)} is used by {users}: {hint}")
    sleeping = _find_sleeping_user(view, volume) if is_ready and not volume.missing else None
    if sleeping is not None:
        raise FailedPrecondition(
            f"volume {volume.name} on {get_node_name(view, node.id)} is used by {sleeping.name}, which is asleep: "
            f"first scale {sleeping.name} to 0 or remove it"
        )
    if volume.held.made_at and not is_removable(view, volume) and not request.force:
        reason = "cannot find it" if is_ready else f"is {describe_unavailability(volume, view.nodes)}"
        raise FailedPrecondition(
            f"node {get_node_name(view, node.id)} cannot remove volume {volume.name} because it {reason}: use "
            "--force to abandon the volume, so that its tasks start on another node with an empty one"
        )
    return volume


def _check_not_retained(view: StoreView, volume: LocalVolume) -> None:
    """Raise FailedPrecondition if a retained service needs a volume. A move or a restore leaves copies that it doesn't."""
    key = get_volume_key(volume.held)
    service, pinned = find_retaining_service(view.services.values(), key), view.find_pinned_volume(key)
    if service is None or (pinned is not None and pinned.id != volume.id and is_removable(view, pinned)):
        return
    owner = find_volume_owner(view, key)
    if volume.moved_to is not None and owner is not None and owner.is_replicated:
        return
    remedy = ""
    if volume.kept and volume.held.made_at and not is_removable(view, volume):
        start_empty = f"restore it, or start empty with `swarmctl volume pin --force {volume.name} NODE`"
        remedy = f"if its data is lost, {start_empty if owner is None else owner.remedy.text}"
    raise build_retained_volume_error(volume.name, service, remedy)


def _find_sleeping_user(view: StoreView, volume: LocalVolume) -> Service | None:
    """Return a service that is scaled to zero by autoscaling, and needs a pinned volume when it wakes."""
    names = (slot.rpartition(".")[0] for pinned, slot in _iter_pinned_volume_slots(view) if pinned.id == volume.id)
    return next((each for each in map(view.find_service_by_name, names) if each is not None and is_asleep(each)), None)


def _check_not_moving(view: StoreView, volume: LocalVolume) -> None:
    """Raise FailedPrecondition if the volume is being moved."""
    mover = None if volume.move is None else view.services.get(volume.move.service)
    if mover is not None:
        raise FailedPrecondition(
            f"volume {volume.name} is being moved to another node: wait, or cancel the move with `swarmctl "
            f"service rm {mover.name}`"
        )


def is_removable(view: StoreView, volume: LocalVolume) -> bool:
    """Return whether the volume's node can remove it now."""
    node = view.nodes.get(volume.node_id)
    is_ready = is_node_ready(node)
    return is_ready and not volume.missing and volume.held.made_at > 0


def abandon_volume(view: StoreView, request: RemoveLocalVolumeRequest, now: float) -> RequestResult:
    """Return the writes that abandon a volume: they delete its record, although its node can't remove its data.

    The tasks that use the volume are marked as orphaned. If the node reconnects, it stops them.
    """
    volume = volume_to_remove(view, request)
    orphaned = (
        with_task_state(use.task, TaskState.ORPHANED, now, "task orphaned", VOLUME_ABANDONED_ERROR)
        for use in _find_mounts_of_volume(view, volume)
    )
    in_use = {use.node.id for use in _iter_volume_mounts(view) if use.mounted.key == get_volume_key(volume.held)}
    others = mark_copies_stale(volume, view.local_volumes.values(), in_use) if volume.kept else ()
    # A failed restore would keep the tasks waiting. A running restore replaces the abandoned volume.
    job = find_restore_job(view.services.values(), get_volume_key(volume.held)) if volume.kept else None
    removed: tuple[Object, ...] = (volume, job) if job is not None and has_job_failed(view, job) else (volume,)
    records = record_abandoned_volume(view, get_volume_key(volume.held)) if volume.kept else ()
    ops = (*map(build_remove_op, removed), *map(build_update_op, (*records, *others, *orphaned)))
    return RequestResult(ops=ops[:OPS_MAX], obj=volume)


def describe_volumes_lost_with_node(view: StoreView, node_id: NodeId, *, omits_replicated: bool = False) -> str:
    """Describe the pinned volumes that would be lost with a node, and the slots that use them.

    Returns an empty string if there are none. A volume that has returned to Docker Swarm with its stack isn't lost, and
    with ``omits_replicated``, neither is one whose data other running tasks have.
    """
    pinned = (each for each in view.local_volumes.values() if each.node_id == node_id and each.kept)
    volumes = [each for each in pinned if each.held.made_at and list_users_after_return(view, each) != []]
    if omits_replicated:
        owners = ((each, find_volume_owner(view, get_volume_key(each.held))) for each in volumes)
        volumes = [each for each, owner in owners if owner is None or not owner.is_replicated]
    users: dict[LocalVolumeId, dict[str, None]] = {volume.id: {} for volume in volumes}
    if volumes:
        for volume, slot in _iter_pinned_volume_slots(view):
            users.get(volume.id, {})[slot] = None
    return format_name_list(
        f"{volume.name} ({', '.join((*users[volume.id], *_format_volume_size(volume))) or 'not used by any service'})"
        for volume in volumes
    )


def list_users_after_return(view: StoreView, volume: LocalVolume) -> list[str] | None:
    """Return the services that still need a Docker volume whose stack has returned, or None for any other volume."""
    key = get_volume_key(volume.held)
    users = [each for each in view.services.values() if can_mount_volume(each.spec.task, key)]
    if not key.engine or not any(has_returned(each.spec) for each in users):
        return None
    running = {
        each.name if each else task.service_id for task, each in find_tasks_using_volume(view, volume.node_id, key)
    }
    return sorted(running | {each.name for each in users if not has_returned(each.spec)})


def _format_volume_size(volume: LocalVolume) -> tuple[str, ...]:
    return (format_size(volume.held.size_bytes),) if volume.held.size_bytes else ()


def volume_exists(view: StoreView, volume: LocalVolume) -> bool:
    """Return whether the node still has this volume, rather than a newer one with the same name."""
    found = view.local_volumes.get(volume.id)
    return found is not None and found.held.made_at == volume.held.made_at


def removal_pending_message(view: StoreView, volume: LocalVolume) -> str:
    """Return the message for a volume that its node has not removed yet."""
    return (
        f"node {get_node_name(view, volume.node_id)} has not yet confirmed the removal of volume {volume.name}: it "
        "may be large or still in use; `swarmctl volume ls` lists it until it is removed"
    )


# -- volume usage


def _iter_volume_mounts(view: StoreView) -> Iterator[_TaskVolumeMount]:
    """Yield each local volume that a task has mounted or is about to mount."""
    for service in view.services.values():
        if not any(has_mounts(spec.task) for spec in view.get_spec_versions(service.id).values()):
            continue
        for task in view.tasks_of_service(service.id).values():
            node = get_task_node(view, task)
            template = get_task_spec(view, task)
            if node is None or template is None or not is_task_on_node(task):
                continue
            for mounted in iter_local_volume_mounts(task, template, node):
                yield _TaskVolumeMount(service, task, mounted, node)


def _find_mounts_of_volume(view: StoreView, volume: LocalVolume) -> Iterator[_TaskVolumeMount]:
    return (
        use for use in _iter_volume_mounts(view) if build_local_volume_id(use.node.id, use.mounted.key) == volume.id
    )


def _iter_pinned_volume_slots(view: StoreView) -> Iterator[tuple[LocalVolume, str]]:
    return ((volume, f"{service.name}.{slot}") for volume, service, slot in iter_pinned_volume_slots(view))


def iter_tasks_on_other_copies(view: StoreView) -> Iterator[tuple[Service, Task, LocalVolume, bool]]:
    """Yield each running task that uses an unpinned copy of a pinned volume, and whether its slot follows the pin.

    A task that doesn't follow the pin counts if it can write to the copy, unless its mount turns pinning off.
    """
    if not is_pinning_enabled(view):
        return
    for use in _iter_volume_mounts(view):
        pinned, task = view.find_pinned_volume(use.mounted.key), use.task
        is_running = is_task_active(task) and task.status.state is TaskState.RUNNING and is_node_up(use.node)
        if pinned is None or pinned.node_id == use.node.id or not is_running:
            continue
        spec, mounted = use.service.spec, use.mounted
        follows = bool(task.slot) and volume_pins_slot(view, spec, mounted, pinned, task.slot)
        follows = follows and find_separate_copy(view, use.service, pinned, task.slot) is None
        if follows or not (mounted.mount.read_only or get_volume_pin_setting(spec, mounted) is False):
            yield use.service, task, pinned, follows


# -- resolving volume references


def _matches_filters(volume: LocalVolume, filters: Filters) -> bool:
    if filters.labels or (filters.node_ids and volume.node_id not in filters.node_ids):
        return False
    if not (filters.names or filters.name_prefixes or filters.id_prefixes):
        return True
    names = get_volume_reference_names(get_volume_key(volume.held))
    return (
        any(name in filters.names for name in names)
        or any(volume.name.startswith(prefix) for prefix in filters.name_prefixes)
        or any(volume.id.startswith(prefix) for prefix in filters.id_prefixes)
    )


def _find_on_node(view: StoreView, ref: str, node: Node) -> LocalVolume | None:
    """Return the node's volume that ``ref`` names, or None. Raises FailedPrecondition if ``ref`` is ambiguous."""
    volumes = [each for each in view.local_volumes.values() if each.node_id == node.id]
    keys = [key for each in volumes if ref in get_volume_reference_names(key := get_volume_key(each.held))]
    return view.local_volumes[build_local_volume_id(node.id, _require_unambiguous_volume(ref, keys))] if keys else None


def _resolve_volume_key(view: StoreView, ref: str) -> VolumeKey:
    """Resolve a reference to a volume that the node has not reported.

    The volume can be one that a service mounts or has just restored, or one on another node.
    """
    mounted = {
        each.key
        for service in view.services.values()
        for slot in {task.slot for task in view.tasks_of_service(service.id).values()} | {1}
        for each in list_slot_volume_mounts(service.spec, service.id, slot)
    }
    copied = (service.spec.task.copies for service in view.services.values())
    mounted |= {get_volume_key(each) for each in copied if each is not None}
    keys = [
        key
        for key in mounted | {get_volume_key(each.held) for each in view.local_volumes.values()}
        if ref in get_volume_reference_names(key)
    ]
    if not keys:
        raise NotFound(f"no such volume: {ref!r} is not mounted by any service and does not exist on any node")
    return _require_unambiguous_volume(ref, keys)


def _require_unambiguous_volume(ref: str, keys: Iterable[VolumeKey]) -> VolumeKey:
    found = sorted(set(keys))
    if len(found) > 1:
        names = " or ".join(get_volume_reference_names(key)[1] for key in found)
        raise FailedPrecondition(
            f"volume {ref!r} is ambiguous, because a Docker volume and a node volume have that name: use {names}"
        )
    return found[0]


def _not_found_message(view: StoreView, ref: str, node: Node) -> str:
    """Return the message for a volume that a node doesn't have, naming the nodes that do have it."""
    elsewhere = [
        each for each in view.local_volumes.values() if ref in get_volume_reference_names(get_volume_key(each.held))
    ]
    text = f"node {get_node_name(view, node.id)} has no volume {ref!r}"
    if elsewhere:
        return f"{text}: it is on {format_name_list({get_node_name(view, each.node_id) for each in elsewhere})}"
    import difflib  # noqa: PLC0415 - only needed for errors

    close = difflib.get_close_matches(ref, {each.name for each in view.local_volumes.values()}, n=1)
    return f"{text}; did you mean {close[0]!r}?" if close else text


def list_with_backups(view: StoreView, filters: Filters) -> tuple[LocalVolumeEntry, ...]:
    """Return local volumes, with the fields about their backups."""
    entries = []
    for entry in get_volume_protection().add_status(view, list_local_volumes(view, filters)):
        owner = find_volume_owner(view, get_volume_key(entry.volume.held)) if entry.volume.kept else None
        entries.append(entry if owner is None else replace(entry, backed_up_by=owner.backed_up_by))
    return tuple(entries)
