"""Rejects a change whose placement would give some replicas an empty copy of a pinned volume.

Placement that spreads the replicas chooses a copy for each node only while the volume has no pin.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.local_volumes.affinity import (
    get_volume_pin_setting,
    is_pinning_enabled,
    max_concurrent_tasks,
    volume_pins_slot,
)
from swarmbus.dispatcher.core.local_volumes.duplicates import list_volume_copies
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.objects import LocalVolume, Service
from swarmbus.kit.model.specs import is_global
from swarmbus.kit.model.storage.local_volumes import NO_PIN_OPTION, get_volume_key
from swarmbus.kit.model.workloads.scaling import with_fixed_replicas
from swarmbus.kit.state.view import StoreView, get_node_name

_OTHER_SLOT = -1
"""Stands for any slot but the one that a volume was pinned for."""


def check_volumes_not_split(view: StoreView, service: Service) -> None:
    """Raise FailedPrecondition if storing a service splits a pinned volume that it hasn't split yet."""
    stored = view.services.get(service.id)
    for volume in _list_split_volumes(view, service):
        if stored is None or not _is_already_split(view, stored, service, volume):
            raise FailedPrecondition(
                f"the placement of {service.name} spreads its replicas, so some would get a separate copy of volume "
                f"{volume.name}, whose data is on {get_node_name(view, volume.node_id)}: to share the data, remove the "
                f"limit per node, preference, or anti-affinity; for a copy on each node, set {NO_PIN_OPTION} on the "
                "mount (`x-pin: false` in a stack file)"
            )


def _is_already_split(view: StoreView, stored: Service, service: Service, volume: LocalVolume) -> bool:
    """Return whether a stored service splits a volume, or did before it was scaled to zero."""
    if max_concurrent_tasks(stored.spec) == 0 and stored.spec.task.placement == service.spec.task.placement:
        copies = list_volume_copies(view, get_volume_key(volume.held))
        if any(not each.kept and each.moved_to is None for each in copies):
            return True
    return volume in _list_split_volumes(view, stored)


def _list_split_volumes(view: StoreView, service: Service) -> list[LocalVolume]:
    """Return the pinned volumes that some replicas wouldn't use at the service's largest size, only due to placement."""
    spec = service.spec
    if is_global(spec) or not is_pinning_enabled(view):
        return []
    if spec.autoscale is not None and not spec.autoscale.is_pinned:
        spec = with_fixed_replicas(spec, max(spec.autoscale.max_replicas, max_concurrent_tasks(spec)))
    return [
        volume
        for mounted in list_slot_volume_mounts(spec, service.id, 1)
        if (volume := view.find_pinned_volume(mounted.key)) is not None
        and get_volume_pin_setting(spec, mounted) is None
        and not volume_pins_slot(view, spec, mounted, volume, _OTHER_SLOT)
    ]
