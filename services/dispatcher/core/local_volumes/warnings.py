"""Generates the warnings about volume data that a user sees when creating or updating a service.

The new spec is compared with the current one, so that each warning appears only once. The warnings explain the volume
pinning rules that ``core/local_volumes/affinity.py`` defines.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import cache

from msgspec.msgpack import encode

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.local_volumes.affinity import (
    describe_stale_copy,
    get_volume_pin_setting,
    is_pinning_enabled,
    is_volume_unpinned,
    max_concurrent_tasks,
    volume_pins_slot,
)
from swarmbus.dispatcher.core.local_volumes.duplicates import (
    describe_duplicates,
    describe_size_and_age,
    list_volume_copies,
    stale_copy_remedy,
    suggest_copy_choice,
)
from swarmbus.dispatcher.core.local_volumes.requests import list_local_volumes
from swarmbus.dispatcher.core.local_volumes.writers import list_sharing_warnings
from swarmbus.dispatcher.core.tasks.eligible_nodes import list_unmet_constraints
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.data_mounts import DataMount, list_slot_volume_mounts
from swarmbus.kit.model.objects import LocalVolume, Service, format_node_name
from swarmbus.kit.model.specs import ServiceSpec, is_global, is_job
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.storage.local_volumes import NO_PIN_OPTION, find_local_volume_mounts, is_app_directory
from swarmbus.kit.model.workloads.writers import identify_data, locate_database, map_written_data
from swarmbus.kit.state.view import StoreView, get_node_name

SLOTS_MAX = 100
"""The maximum number of slots per service whose volumes are checked."""
WORK_MAX = 20_000_000
"""The limit on the estimated cost of one request (see ``_estimate_check_cost``).

It is needed because even a user with the viewer role can send specs, which aren't validated, and checking them blocks
the leader's other work.
"""
_SPEC_BYTES_MIN = 10_000
_MOUNT_COST = 100
"""The cost of comparing a spec with one mount of another service."""
_VolumeIndex = dict[tuple[str, str], LocalVolume]
TOO_LARGE = "the volumes of some services were not checked, because the services are too large or too many"


def collect_volume_warnings(view: StoreView, specs: Sequence[ServiceSpec], removed: Container[str]) -> tuple[str, ...]:
    """Return one sentence for each new warning about these specs' data. The ``removed`` services are about to go."""
    notices: dict[str, None] = {}
    planned = {each.name: each.spec for each in view.services.values()} | {
        each.annotations.name: each for each in specs
    }
    others = [each for name, each in planned.items() if name not in removed and each.task.container.mounts]
    gone = [each for name, each in planned.items() if name in removed]
    mount_count = sum(len(each.task.container.mounts) for each in (*others, *gone))
    work = 0
    get_unused = cache(lambda: _index_unused_volumes(view))
    for spec in specs:
        if not spec.task.container.mounts:
            continue
        service = view.find_service_by_name(spec.annotations.name)
        work += _estimate_check_cost(spec) + (0 if service is None else _estimate_check_cost(service.spec))
        work += _MOUNT_COST * mount_count
        if work > WORK_MAX:
            return (*notices, TOO_LARGE)
        notices |= dict.fromkeys(list_sharing_warnings(spec, None if service is None else service.spec, others))
        changes = dict(_changed_data_notices(spec, None if service is None else service.spec, gone))
        if is_global(spec) or not is_pinning_enabled(view) or not any(find_local_volume_mounts(spec.task)):
            notices |= dict.fromkeys(changes)
            continue
        known = set() if service is None else set(_collect_spec_warnings(view, service.spec, service))
        notices |= {fact: None for fact in _collect_spec_warnings(view, spec, service) if fact not in known}
        empty = dict(_empty_volume_notices(view, spec, service, get_unused))
        notices |= {each: None for each, volume in changes.items() if volume not in empty}
        notices |= dict.fromkeys(empty.values())
    return tuple(notices)


def _estimate_check_cost(spec: ServiceSpec) -> int:
    """Estimate the cost of checking a spec for warnings. Checking one mount of one slot can process the whole spec."""
    return len(spec.task.container.mounts) * max(1, _slots_to_check(spec)) * max(_SPEC_BYTES_MIN, len(encode(spec)))


def _slots_to_check(spec: ServiceSpec) -> int:
    """Return the number of slots whose volumes are compared with the constraints."""
    return min(max_concurrent_tasks(spec), SLOTS_MAX) if spec.task.placement.constraints else 0


# -- notices about the effects of a service spec


def _collect_spec_warnings(view: StoreView, spec: ServiceSpec, service: Service | None) -> Iterator[str]:
    name, service_id = spec.annotations.name, "" if service is None else service.id
    auto_pinned = []
    for mounted in list_slot_volume_mounts(spec, service_id, 1):
        if is_volume_unpinned(view, spec, mounted) or is_app_directory(mounted.key):
            continue
        has_one_writer = mounted.is_slots_own or max_concurrent_tasks(spec) == 1
        if spec.update.order is UpdateOrder.START_FIRST and has_one_writer and not is_job(spec):
            yield f"{name}: start-first acts as stop-first, because only one task at a time can write to {mounted.mount.source}"
        pinned = view.find_pinned_volume(mounted.key)
        copies = list_volume_copies(view, mounted.key) if pinned is None else [pinned]
        old = next((each for each in copies if pinned is None and each.moved_to is not None), None)
        if old is not None:
            yield f"{name} waits for {describe_stale_copy(view, old)}: {stale_copy_remedy(view, old)}"
        elif len(copies) > 1:
            yield f"{describe_duplicates(view, name, copies)}: {suggest_copy_choice(view, spec, copies)}"
        elif get_volume_pin_setting(spec, mounted) is None:
            auto_pinned.append(_describe_volume(view, mounted, next(iter(copies), None)))
    if auto_pinned:
        noun = "volume" if len(auto_pinned) == 1 else "volumes"
        yield (
            f"{name} is pinned to its {noun} {format_name_list(auto_pinned)}: if that node is unavailable, {name} waits for it. "
            f"For a cache, set {NO_PIN_OPTION} on the mount"
        )
    yield from _unmet_constraint_notices(view, spec, service_id)


def _describe_volume(view: StoreView, mounted: DataMount, volume: LocalVolume | None) -> str:
    if volume is None or mounted.is_slots_own:
        return mounted.mount.source
    return f"{mounted.key.name} on {get_node_name(view, volume.node_id)} ({describe_size_and_age(volume)})"


def _unmet_constraint_notices(view: StoreView, spec: ServiceSpec, service_id: str) -> Iterator[str]:
    """Yield the constraints that prevent slots from running on the node that has their volumes."""
    name = spec.annotations.name
    for slot in range(1, _slots_to_check(spec) + 1):
        for mounted in list_slot_volume_mounts(spec, service_id, slot):
            volume = view.find_pinned_volume(mounted.key)
            node = None if volume is None else view.nodes.get(volume.node_id)
            if volume is None or node is None or not volume_pins_slot(view, spec, mounted, volume, slot):
                continue
            unmet = list_unmet_constraints(node, spec)
            if unmet:
                yield (
                    f"{name}.{slot} will wait: its volume {volume.name} is on {format_node_name(node)}, which does not satisfy"
                    f" {', '.join(unmet)}"
                )


# -- warnings about likely configuration errors


def _empty_volume_notices(
    view: StoreView, spec: ServiceSpec, service: Service | None, get_unused: Callable[[], _VolumeIndex]
) -> Iterator[tuple[str, str]]:
    """Yield a volume's name and a warning if a service would start with it empty while its data is under another name."""
    name = spec.annotations.name
    for mounted in list_slot_volume_mounts(spec, "" if service is None else service.id, 1):
        if (
            is_volume_unpinned(view, spec, mounted)
            or view.find_pinned_volume(mounted.key) is not None
            or list_volume_copies(view, mounted.key)
        ):
            continue
        old = (
            _previous_volume_at_target(view, mounted, service)
            if service is not None
            else get_unused().get((mounted.key.engine, mounted.key.name.rpartition("_")[2]))
        )
        if old is not None:
            lead_in = "its data is in" if service is not None else "no service uses"
            yield (
                mounted.mount.source,
                (
                    f"{name} starts with a new, empty volume {mounted.mount.source}; {lead_in} {old.name} on"
                    f" {get_node_name(view, old.node_id)} ({describe_size_and_age(old)})"
                ),
            )


def _changed_data_notices(
    spec: ServiceSpec, before: ServiceSpec | None, gone: Iterable[ServiceSpec]
) -> Iterator[tuple[str, str]]:
    """Yield a warning if a mount has other data than before, or than in a removed service that a new one may replace.

    Each warning is paired with the name of the whole volume or directory that the service switches to, if any.
    """
    name, written, files = spec.annotations.name, map_written_data(spec), locate_database(spec)
    for old in gone if before is None else (before,):
        previous, old_files = map_written_data(old), locate_database(old)
        by_target = {mount.target: data for data, mount in reversed(previous.items())}
        if files is not None and old_files is not None and files.engine == old_files.engine:
            by_target[written[files.data].target] = old_files.data  # The data directory can depend on the version.
        for data, mount in written.items():
            is_other_slots = data in identify_data(spec, mount)[1:]
            if (replaced := by_target.get(mount.target, data)) == data or is_other_slots:
                continue
            if before is not None:
                yield (
                    f"{name} switches from {replaced} to {data}, and no data is copied",
                    "" if data.subpath else data.name,
                )
            elif replaced not in written:
                owner = old.annotations.name
                yield f"warning: {name} starts on {data}, and gets none of the data that {owner} has in {replaced}", ""


def _previous_volume_at_target(view: StoreView, mounted: DataMount, service: Service) -> LocalVolume | None:
    """Return the volume that the service currently mounts at this target."""
    if any(each.mount.source == mounted.mount.source for each in list_slot_volume_mounts(service.spec, service.id, 1)):
        return None
    for each in list_slot_volume_mounts(service.spec, service.id, 1):
        if each.mount.target == mounted.mount.target:
            return view.find_pinned_volume(each.key) or next(iter(list_volume_copies(view, each.key)), None)
    return None


def _index_unused_volumes(view: StoreView) -> _VolumeIndex:
    """Return the first unused pinned volume for each engine and name without the stack prefix."""
    unused = [each.volume for each in list_local_volumes(view, Filters()) if each.volume.kept and not each.used_by]
    return {(each.held.engine, each.name.rpartition("_")[2]): each for each in reversed(unused)}
