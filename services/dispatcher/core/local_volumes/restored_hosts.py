"""The record of the hosts that a restored cluster still expects, which may have the current data of any volume.

``backup restore`` writes the record, and ``orchestrator/rejoined_nodes.py`` updates it. A recovery from a kit writes
none, because it takes the data from backups and expects no host.

Invariant: a host leaves the record only by rejoining with its former ID. Removing its former node doesn't show which
volumes it had, so only a user can then vouch for the remaining copies.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.kit.model.extensions import RESTORED_HOSTS_KIND
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Extension, Node, Object, Resource
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.storage.local_volumes import VolumeKey, list_volume_sources
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.view import StoreView

_KEY: Final = "cluster"


class RestoredHosts(Value):
    absent: tuple[NodeId, ...] = ()
    """The former nodes whose hosts haven't rejoined, including those that were removed since."""
    abandoned: tuple[VolumeKey, ...] = ()
    """The volumes that a user has abandoned, so that no host is awaited for them."""


_RECORDS: Final = RecordKind(RESTORED_HOSTS_KIND, "the hosts that haven't rejoined the restored cluster", RestoredHosts)


def find_hosts_record(view: StoreView) -> Resource | None:
    return _RECORDS.find(view, _KEY)


def read_absent_ids(objects: Iterable[Object]) -> set[NodeId]:
    """Return the absent hosts of the record, if it is among these objects."""
    records = (each for each in objects if isinstance(each, Resource) and _RECORDS.get_key(each))
    return {*msgspec.json.decode(each.spec.payload, type=RestoredHosts).absent for each in records}


def record_absent_hosts(
    view: StoreView, former: set[NodeId], restored: Iterable[Object]
) -> tuple[Extension | Resource, ...]:
    """Return the writes that add former nodes to the record. ``restored`` can have that of an earlier restore."""
    old = _RECORDS.read(view, _KEY) or RestoredHosts()
    new = replace(old, absent=tuple(sorted(former | set(old.absent) | read_absent_ids(restored))))
    return () if new == old else _RECORDS.build(view, _KEY, new)


def record_rejoined_hosts(view: StoreView, nodes: set[NodeId]) -> tuple[Extension | Resource, ...]:
    old = _RECORDS.read(view, _KEY)
    if old is None or nodes.isdisjoint(old.absent):
        return ()
    return _RECORDS.build(view, _KEY, replace(old, absent=tuple(each for each in old.absent if each not in nodes)))


def record_abandoned_volume(view: StoreView, key: VolumeKey) -> tuple[Extension | Resource, ...]:
    old = _RECORDS.read(view, _KEY)
    if old is None or not list_awaited_hosts(view, key):
        return ()
    return _RECORDS.build(view, _KEY, replace(old, abandoned=(*old.abandoned, key)))


def have_other_hosts_rejoined(view: StoreView, former_id: NodeId) -> bool:
    """Return whether every host of the backup has reported its volumes, except for one former node's."""
    record = _RECORDS.read(view, _KEY)
    return record is not None and all(each == former_id for each in record.absent)


def has_host_rejoined(view: StoreView, former_id: NodeId) -> bool:
    record = _RECORDS.read(view, _KEY)
    return record is not None and former_id not in record.absent


def list_absent_hosts(view: StoreView) -> list[Node]:
    """Return the former nodes whose hosts can still rejoin."""
    record = _RECORDS.read(view, _KEY) or RestoredHosts()
    return [view.nodes[each] for each in record.absent if each in view.nodes]


def list_awaited_hosts(view: StoreView, key: VolumeKey) -> list[Node]:
    """Return the former nodes that a volume without a pin waits for. It may have been created there after the backup.

    A service's age proves nothing, because users deploy the services that the backup lacks again after the restore.
    """
    record = _RECORDS.read(view, _KEY)
    if record is None or key in record.abandoned or _has_generated_name(view, key):
        return []
    return list_absent_hosts(view)


def _has_generated_name(view: StoreView, key: VolumeKey) -> bool:
    """Return whether a volume is named after a new node, or belongs to a data store, which has a random part in it.

    No former host can have such a volume without a pin, and the replacement of a lost database must not wait for one.
    """
    node = view.nodes.get(NodeId(key.name.rpartition("-")[2]))
    if node is not None and node.backed_up_at is None:
        return True
    stores = (each.spec for each in view.services.values() if get_data_store_name(each.spec.annotations))
    return any(key.name in list_volume_sources(spec.task) for spec in stores)


def describe_host_wait(key: VolumeKey) -> str:
    return f"the hosts of the restored cluster to rejoin, because they may have its volume {key.name}"
