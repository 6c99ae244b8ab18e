"""An overlay of pending changes on the store's state. Reads see the changes, and the base state isn't modified."""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, Mapping, Sequence, ValuesView
from typing import cast

from swarmbus.dispatcher.core.planning.control_loop import SlotKey
from swarmbus.dispatcher.core.planning.slot_index import ServiceSlotsView, TaskSlotIndex
from swarmbus.dispatcher.core.planning.time_slicing import BATCH_SIZE, Slices, iter_batches, run_to_completion
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import Cluster, LocalVolume, Object, Secret, Service, SpecVersion, Task
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key
from swarmbus.kit.state.ports import get_published_ports
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import TYPES, Table
from swarmbus.kit.state.transaction import Action


class CachedTableValues[ItemT](ValuesView[ItemT]):
    """A table's values, read once and cached for work that iterates over them repeatedly."""

    def __init__(self, items: Sequence[ItemT]) -> None:
        self._items = items

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[ItemT]:
        return iter(self._items)

    def __contains__(self, item: object) -> bool:
        return item in self._items


class TableWithPendingChanges[KeyT: str, ItemT](Mapping[KeyT, ItemT]):
    """A mapping that overlays changes on a base mapping. A change to None hides the base entry."""

    __slots__ = ("at_hand", "below", "changes")

    def __init__(self, below: Mapping[KeyT, ItemT]) -> None:
        self.below = below
        self.changes: dict[KeyT, ItemT | None] = {}
        self.at_hand: CachedTableValues[ItemT] | None = None
        """A cache of the base values. It is set only during work that makes no changes to the table."""

    def __getitem__(self, key: KeyT) -> ItemT:
        found = self.get(key)
        if found is None:
            raise KeyError(key)
        return found

    def get(self, key: KeyT, default: ItemT | None = None) -> ItemT | None:  # type: ignore[override]
        if self.changes and key in self.changes:
            found = self.changes[key]
            return default if found is None else found
        return self.below.get(key, default)

    def values(self) -> ValuesView[ItemT]:
        """Return all visible values. Without changes, these are the base values."""
        if self.at_hand is not None:
            return self.at_hand
        return super().values() if self.changes else self.below.values()

    def items(self) -> ItemsView[KeyT, ItemT]:
        return super().items() if self.changes else self.below.items()

    def __contains__(self, key: object) -> bool:
        return self.get(key) is not None  # type: ignore[arg-type]

    def __iter__(self) -> Iterator[KeyT]:
        """Yield the base keys first, then the added keys."""
        return self._iter_merged_keys() if self.changes else iter(self.below)

    def _iter_merged_keys(self) -> Iterator[KeyT]:
        changes = self.changes
        for key in self.below:
            if key not in changes or changes[key] is not None:
                yield key
        for key, item in changes.items():
            if item is not None and key not in self.below:
                yield key

    def __len__(self) -> int:
        size = len(self.below)
        for key, item in self.changes.items():
            size += (item is not None) - (key in self.below)
        return size


class ViewWithPendingChanges:
    """The implementation of ``PlannerView`` that the control loops read.

    ``PendingState`` extends it with the in-flight writes that produce the changes.
    """

    def __init__(self, state: StoreState, slots: TaskSlotIndex | None = None) -> None:
        """If the caller passes the slot index ``slots``, it must fill the index before it reads from this view."""
        self.state = state
        self._slots = TaskSlotIndex() if slots is None else slots
        if slots is None:
            run_to_completion(self._slots.index_all_tasks(state.tasks))
        self.nodes = TableWithPendingChanges(state.nodes)
        self.services = TableWithPendingChanges(state.services)
        self.tasks = TableWithPendingChanges(state.tasks)
        self.volumes = TableWithPendingChanges(state.volumes)
        self.local_volumes = TableWithPendingChanges(state.local_volumes)
        self.secrets = state.secrets
        self.configs = state.configs
        self.networks = state.networks
        self.extensions = TableWithPendingChanges(state.extensions)
        self.resources = TableWithPendingChanges(state.resources)
        self._changes: dict[Table, dict[str, Object | None]] = {table: {} for table in TYPES}
        self._changes[Table.NODE] = cast("dict[str, Object | None]", self.nodes.changes)
        self._changes[Table.SERVICE] = cast("dict[str, Object | None]", self.services.changes)
        self._changes[Table.TASK] = cast("dict[str, Object | None]", self.tasks.changes)
        self._changes[Table.VOLUME] = cast("dict[str, Object | None]", self.volumes.changes)
        self._changes[Table.LOCAL_VOLUME] = cast("dict[str, Object | None]", self.local_volumes.changes)
        self._changes[Table.EXTENSION] = cast("dict[str, Object | None]", self.extensions.changes)
        self._changes[Table.RESOURCE] = cast("dict[str, Object | None]", self.resources.changes)
        self._changed_by_node: dict[NodeId, list[Task]] | None = {}
        """Changed tasks by node, or None if the index must be rebuilt on next use."""

    @property
    def version(self) -> int:
        return self.state.version

    @property
    def cluster(self) -> Cluster | None:
        """The cluster object, without pending changes."""
        return self.state.cluster

    def spec(self, service: ServiceId, version: int) -> SpecVersion | None:
        changes = self._changes[Table.SPEC]
        spec_id = build_spec_version_id(service, version) if changes else ""
        return cast("SpecVersion | None", changes[spec_id]) if spec_id in changes else self.state.spec(service, version)

    def get_spec_versions(self, service: ServiceId) -> Mapping[int, SpecVersion]:
        below, changes = self.state.get_spec_versions(service), self._changes[Table.SPEC]
        if not changes:
            return below
        specs = {version: spec for version, spec in below.items() if spec.id not in changes}
        changed = (spec for spec in changes.values() if isinstance(spec, SpecVersion) and spec.service_id == service)
        return specs | {spec.version: spec for spec in changed}

    def find_service_by_name(self, name: str) -> Service | None:
        held = self.state.find_service_by_name(name)
        return None if held is None else self.services.get(held.id)

    def find_secret_by_name(self, name: str) -> Secret | None:
        held = self.state.find_secret_by_name(name)
        return None if held is None else self.secrets.get(held.id)

    def find_pinned_volume(self, key: VolumeKey) -> LocalVolume | None:
        for changed in self.local_volumes.changes.values():
            if changed is not None and changed.kept and get_volume_key(changed.held) == key:
                return changed
        stored = self.state.find_pinned_volume(key)
        return None if stored is None or stored.id in self.local_volumes.changes else stored

    def tasks_of_service(self, service: ServiceId) -> Mapping[TaskId, Task]:
        return {task.id: task for slot in self.get_tasks_by_slot(service).values() for task in slot.values()}

    def tasks_of_node(self, node: NodeId) -> Mapping[TaskId, Task]:
        below, changes = self.state.tasks_of_node(node), self.tasks.changes
        if not changes:
            return below
        if self._changed_by_node is None:
            self._changed_by_node = _group_tasks_by_node(changes.values())
        changed_tasks = {task.id: task for task in self._changed_by_node.get(node, ())}
        return {
            each: task for each, task in below.items() if each not in changes or each in changed_tasks
        } | changed_tasks

    def get_tasks(self, ids: Sequence[TaskId]) -> list[Task]:
        changes = self.tasks.changes
        found: Iterable[Task | None] = self.state.tasks.get_many(ids)
        if changes and not changes.keys().isdisjoint(ids):
            found = [changes.get(task_id, task) for task_id, task in zip(ids, found, strict=True)]
        return [task for task in found if task is not None]

    def get_tasks_by_slot(self, service: ServiceId) -> Mapping[SlotKey, Mapping[TaskId, Task]]:
        return ServiceSlotsView(self._slots.of(service), self.tasks.__getitem__)

    def get_slot_tasks(self, service: ServiceId, slot: SlotKey) -> Sequence[Task]:
        return tuple(map(self.tasks.__getitem__, self._slots.get_task_ids(service, slot)))

    def has_multiple_tasks(self, service: ServiceId, slot: SlotKey) -> bool:
        return len(self._slots.get_task_ids(service, slot)) > 1

    def port_is_taken(self, port: int, protocol: Protocol) -> bool:
        """Return whether any service publishes this port, in the stored state or in a pending write."""
        if self.state.ports.is_port_taken(port, protocol):
            return True
        return any(
            (held.published_port, held.protocol) == (port, protocol)
            for service in self.services.changes.values()
            if service is not None
            for held in get_published_ports(service)
        )

    def with_cached_tasks(self, work: Slices[None]) -> Slices[None]:
        """Run work that reads all tasks repeatedly, with the tasks cached for its duration."""
        tasks: list[Task] = []
        for batch in iter_batches(self.state.tasks.values()):
            yield
            tasks += batch
        self.tasks.at_hand = CachedTableValues(tasks)
        yield from work
        self.tasks.at_hand = None
        while tasks:  # Free the tasks in batches, because freeing them all together would block for too long.
            yield
            del tasks[-BATCH_SIZE:]

    def _apply_change(
        self, table: Table, object_id: str, old: Object | None, new: Object | None
    ) -> ObjectChangeEvent | None:
        """Apply a change to this view and return it as an event."""
        if old is None and new is None:
            return None
        self._changes[table][object_id] = new
        event = ObjectChangeEvent(action=get_change_action(old, new), table=table, old=old, new=new)
        if table is Table.TASK:
            self._changed_by_node = None
            self._index_task(cast("Task | None", old), cast("Task | None", new))
        return event

    def _index_task(self, old: Task | None, new: Task | None) -> None:
        if old is not None and (new is None or has_slot_changed(old, new)):
            self._slots.remove_task(old)
        if new is not None and self._slots.add_task(new) and new.meta.created_at:
            # Sort the slot's tasks by age again. The store rejected this task's removal, so the task was added back,
            # and it can be older than the others.
            self._slots.sort_slot_by_age(new, self.tasks)


def has_slot_changed(old: Task, new: Task) -> bool:
    """Return whether a task's slot key changed. A task with slot number 0 is keyed by its node once it is assigned."""
    return old.slot == 0 and old.node_id != new.node_id


def get_change_action(old: Object | None, new: Object | None) -> Action:
    if old is None:
        return Action.CREATE
    return Action.REMOVE if new is None else Action.UPDATE


def _group_tasks_by_node(tasks: Iterable[Task | None]) -> dict[NodeId, list[Task]]:
    return group_values((task.node_id, task) for task in tasks if task is not None and task.node_id is not None)
