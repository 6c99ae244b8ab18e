"""Checks the autoscaling and canary settings of a request against the stored service and the cluster's volumes."""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.local_volumes.affinity import is_volume_unpinned, max_concurrent_tasks, volume_pins_slot
from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.specs import Mount, Replicated, ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import SLOT, has_mounts, is_app_directory
from swarmbus.kit.model.storage.volumes import GROUP, AccessSharing
from swarmbus.kit.model.validation.validate_scaling import CANARY_VOLUME_HINT, describe_canary_volume_conflict
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, with_autoscale
from swarmbus.kit.model.workloads.writers import locate_database, map_written_data
from swarmbus.kit.state.view import StoreView


def normalize_replicas(spec: ServiceSpec, before: ServiceSpec | None) -> ServiceSpec:
    """Return a spec whose ``mode.replicas`` is the maximum of its range, if it is autoscaled.

    Raises InvalidArgument if the request sets another number, which would have no effect.
    """
    autoscale = get_active_autoscale(spec)
    if autoscale is None or not isinstance(spec.mode, Replicated):
        return spec
    unchanged = Replicated() if before is None else before.mode
    if spec.mode != unchanged and spec.mode.replicas != autoscale.max_replicas:
        hint = "set it to autoscale.max_replicas; for a fixed number, scale the service or remove autoscale"
        raise InvalidArgument.at("mode.replicas", "cannot be set while autoscaling", str(spec.mode.replicas), hint)
    return with_autoscale(spec, autoscale)


def find_canary_volume_conflicts(view: StoreView, spec: ServiceSpec) -> Iterator[Problem]:
    """Yield a problem for each existing volume that a canary task couldn't use alongside the stable task."""
    if not spec.update.canary:
        return
    for mount in spec.task.container.mounts:
        if _is_exclusive_cluster_volume(view, mount):
            hint = "remove the canary steps, or use a volume that tasks can share"
            yield Problem(path="update.canary", reason=describe_canary_volume_conflict(mount.source), hint=hint)
    sources = list(_iter_pinned_mount_sources(view, spec))
    if (files := locate_database(spec)) is not None and SLOT not in files.data.name and max_concurrent_tasks(spec) == 1:
        sources.append(map_written_data(spec)[files.data].source)
    for source in dict.fromkeys(sources):
        yield Problem(path="update.canary", reason=describe_canary_volume_conflict(source), hint=CANARY_VOLUME_HINT)


def _iter_pinned_mount_sources(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Yield the source of each mount whose volume is pinned, or will be, and has a single writer."""
    if not has_mounts(spec.task):
        return
    service = view.find_service_by_name(spec.annotations.name)
    service_id = "" if service is None else service.id
    slots = {1, *(task.slot for task in (() if service is None else view.tasks_of_service(service.id).values()))}
    for mounted in (*list_slot_volume_mounts(spec, service_id, slot) for slot in slots):
        volume = view.find_pinned_volume(mounted.key)
        has_one_writer = mounted.is_slots_own or is_app_directory(mounted.key) or max_concurrent_tasks(spec) == 1
        if is_volume_unpinned(view, spec, mounted):  # One of the replicas that were spread can still have a pin.
            has_one_writer = bool(volume and volume.slot and volume_pins_slot(view, spec, mounted, volume, volume.slot))
        if has_one_writer:
            yield mounted.mount.source


def _is_exclusive_cluster_volume(view: StoreView, mount: Mount) -> bool:
    """Return whether only one task can use a mount's cluster volume. A group can have a volume for each task."""
    if mount.type is not MountType.CLUSTER or mount.source.startswith(GROUP):
        return False
    exclusive = {AccessSharing.NONE} if mount.read_only else {AccessSharing.NONE, AccessSharing.ONE_WRITER}
    volumes = (each for each in view.volumes.values() if each.name.lower() == mount.source.lower())
    return any(each.spec.access_mode.sharing in exclusive for each in volumes)
