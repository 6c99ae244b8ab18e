"""Selects the reports that inform nodes whether their copies of volumes are the pinned ones.

Only stored pins are reported. A pin on a former node or a missing volume isn't, because it may come from an outdated
cluster backup, and the report would erase what the node knows (``orchestrator/rejoined_nodes.py``).
"""

from __future__ import annotations

from swarmbus.dispatcher.core.local_volumes.affinity import is_on_former_node
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.local_volumes.requests import is_late_copy
from swarmbus.kit.messages.session import VolumePin
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView


def list_pins_for_node(stored: StoreView, index: VolumePinningLoop, node_id: NodeId) -> list[VolumePin]:
    """Return the pins of a node's volumes, for a node that has connected."""
    return [pin for each in index.list_node_volumes(stored, node_id) if (pin := _build_volume_pin(stored, each))]


def list_changed_pins(
    stored: StoreView, index: VolumePinningLoop, event: ObjectChangeEvent
) -> list[tuple[NodeId, VolumePin]]:
    """Return the pins to send to nodes after a change to a volume."""
    old, new = event.old, event.new
    if not isinstance(new, LocalVolume):
        return []
    before = (old.kept, old.is_chosen, old.missing) if isinstance(old, LocalVolume) else None
    is_pin_changed = new.kept and before != (new.kept, new.is_chosen, new.missing)
    copies = index.list_copies(stored, get_volume_key(new.held)) if is_pin_changed else [new]
    return [(each.node_id, pin) for each in copies if (pin := _build_volume_pin(stored, each))]


def _build_volume_pin(stored: StoreView, copy: LocalVolume) -> VolumePin | None:
    pinned = stored.find_pinned_volume(get_volume_key(copy.held))
    if pinned is None or pinned.missing or is_on_former_node(stored, pinned):
        return None
    if not (pinned.is_chosen or copy.moved_to) and is_late_copy(stored, copy, pinned):
        return None  # This copy may be the current one, until an admin chooses.
    return VolumePin(volume=get_volume_key(copy.held), is_elsewhere=pinned.id != copy.id)
