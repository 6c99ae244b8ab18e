"""Packs many similar task writes into one compact operation of a Raft store transaction.

Most of the leader's transactions consist of such operations.

A task that is created, assigned, or reported in a new state differs from hundreds of others in little more than its ID,
slot, and node. ``TaskWritePacker``, in the dispatcher, collects these writes into one operation whose columns hold the
differences. The state unpacks the operation when it applies it, and forwards it to replicas unchanged.

Invariants:

- A packed write has exactly the same effect as the plain create or update that it represents.
- A change that the columns can't express isn't packed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from operator import attrgetter
from sys import intern
from typing import cast

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Meta, PortStatus, Task, TaskStatus
from swarmbus.kit.model.specs import GenericResource
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action, Op
from swarmbus.kit.state.view import StoreView

_NO_NODE = -1


class Places(Value, array_like=True):
    """The node assignments of a group of tasks, and the generic resources that each task was given on its node."""

    nodes: tuple[NodeId, ...] = ()
    at: tuple[int, ...] = ()
    """For each task, its node's index in ``nodes``, or a negative number for no node. Empty if nodes aren't set."""
    generic: dict[int, tuple[GenericResource, ...]] = {}
    """Keyed by task index, for the tasks whose generic resources are set."""


class CreatedTasks(Value, array_like=True):
    like: Task
    """The fields that the tasks have in common. Its service, ID, slot, and node are ignored."""
    services: tuple[tuple[ServiceId, int], ...]
    """The distinct (service ID, spec version) pairs of the tasks."""
    of: tuple[int, ...]
    """For each task, the index of its entry in ``services``. Empty if all tasks use the first entry."""
    ids: tuple[TaskId, ...]
    slots: tuple[int, ...]
    places: Places


class StatusColumns(Value, array_like=True):
    """A task status without ``applied_by`` and ``applied_at``, which ``UpdatedTasks`` stores once for all its tasks."""

    state: TaskState
    timestamp: float
    message: str = ""
    error: str = ""
    container_id: str = ""
    pid: int = 0
    exit_code: int | None = None
    ports: tuple[PortStatus, ...] = ()
    ran_s: float = 0.0


class UpdatedTasks(Value, array_like=True):
    """Tasks in which the same fields changed."""

    ids: tuple[TaskId, ...]
    bases: tuple[int, ...]
    """For each task, the version that the writer read."""
    status: TaskStatus | None = None
    """The status that all of the tasks share."""
    seen: tuple[StatusColumns, ...] = ()
    """Each task's own status, which is combined with this group's ``applied_by`` and ``applied_at``.

    If both this and ``status`` are unset, the statuses don't change.
    """
    applied_by: str = ""
    applied_at: float = 0.0
    desired: TaskState | None = None
    reason: str | None = None
    places: Places = Places()


class PackedTasks(Value, array_like=True, rename={"created": "births", "updated": "turns"}):
    created: tuple[CreatedTasks, ...] = ()
    updated: tuple[UpdatedTasks, ...] = ()

    def __len__(self) -> int:
        return sum(len(group.ids) for group in self.created) + sum(len(group.ids) for group in self.updated)

    def all_write_groups(self) -> tuple[Group, ...]:
        return (*self.created, *self.updated)


_decoder = msgspec.msgpack.Decoder(PackedTasks)
_encoder = msgspec.msgpack.Encoder()


def decode_packed_tasks(data: bytes) -> PackedTasks:
    """Decode a packed operation. Raises msgspec.DecodeError if it's malformed."""
    packed = _decoder.decode(data)
    for created in packed.created:
        _check_column_lengths(len(created.ids), created.places, created.slots)
        _check_column_indexes(created.of, len(created.ids), 0, len(created.services))
        if created.ids and not created.services:
            raise msgspec.ValidationError("invalid task batch: it contains tasks without a service")
    for updated in packed.updated:
        _check_column_lengths(
            len(updated.ids), updated.places, updated.bases, *((updated.seen,) if updated.seen else ())
        )
    return packed


def _check_column_lengths(tasks: int, assignments: Places, *columns: tuple[object, ...]) -> None:
    if any(len(column) != tasks for column in columns):
        raise msgspec.ValidationError("invalid task batch: its per-task lists have different lengths")
    _check_column_indexes(assignments.at, tasks, _NO_NODE, len(assignments.nodes))


def _check_column_indexes(column: tuple[int, ...], tasks: int, least: int, end: int) -> None:
    if column and (len(column) != tasks or min(column) < least or max(column) >= end):
        raise msgspec.ValidationError(
            "invalid task batch: a list of indexes has the wrong length or an index that is out of range"
        )


# -- unpacking

Write = tuple[TaskId, int | None, Task | None, Task | None]
"""The task's ID, its base version (None for a create), and the task before and after (None if absent)."""


Group = CreatedTasks | UpdatedTasks
Pair = tuple[Task | None, Task]
"""A task before and after a write. The first item is None for a new task."""


def unpack_in_bulk(
    group: Group, before: Sequence[Task | None], view: StoreView, version: int, at: float
) -> list[Pair] | None:
    """Return each task of a group before and after the write. This is the fast path.

    Returns None if a write might be invalid, in which case the caller must check each write individually. ``before``
    contains the existing tasks with the group's IDs.
    """
    if len(set(group.ids)) != len(group.ids):
        return None
    if isinstance(group, CreatedTasks):
        return None if any(before) else _create_in_bulk(group, view, version, at)
    return _update_in_bulk(group, cast("Sequence[Task]", before), version, at) if all(before) else None


def _create_in_bulk(created: CreatedTasks, view: StoreView, version: int, at: float) -> list[Pair] | None:
    if created.like.networks or any(view.spec(*each) is None for each in created.services):
        return None
    return [(None, new) for *_, new in _unpack_task_creates(created, view, version, at) if new is not None]


def _update_in_bulk(updated: UpdatedTasks, before: Sequence[Task], version: int, at: float) -> list[Pair] | None:
    if updated.desired is not None or updated.reason is not None or updated.places.generic:
        return None
    statuses: Iterable[TaskStatus]
    if updated.seen:
        statuses = [_unpack_task_status(updated, number) for number in range(len(before))]
    elif updated.status is not None:
        statuses = repeat(updated.status, len(before))
    else:
        statuses = [old.status for old in before]
    nodes = _unpack_node_ids(updated.places) if updated.places.at else [old.node_id for old in before]
    metas: dict[float, Meta] = {}
    pairs: list[Pair] = []
    for old, base, status, node in zip(before, updated.bases, statuses, nodes, strict=True):
        known = old.meta
        if known.version != base or old.networks or status.state < old.status.state:
            return None
        meta = metas.get(known.created_at)
        if meta is None:
            meta = metas[known.created_at] = Meta(version=version, created_at=known.created_at, updated_at=at)
        pairs.append((old, replace(old, meta=meta, status=status, node_id=node)))
    return pairs


def unpack_sequentially(group: Group, view: StoreView, version: int, at: float) -> Iterator[Write]:
    """Yield a group's writes one at a time. Each write sees the earlier ones if the caller applies them immediately.

    The IDs that tasks refer to are interned.
    """
    return (
        _unpack_task_creates(group, view, version, at)
        if isinstance(group, CreatedTasks)
        else _unpack_task_updates(group, view, version, at)
    )


def _unpack_task_creates(created: CreatedTasks, view: StoreView, version: int, at: float) -> Iterator[Write]:
    like = replace(created.like, meta=Meta(version=version, created_at=at, updated_at=at))
    assignments, tasks, known = created.places, view.tasks, view.services
    services = [(held.id if (held := known.get(service)) else service, spec) for service, spec in created.services]
    of = [services[number] for number in created.of] if created.of else repeat(services[0], len(created.ids))
    nodes = _unpack_node_ids(assignments) if assignments.at else repeat(None, len(created.ids))
    rows = zip(created.ids, created.slots, of, nodes, strict=False)
    for number, (task_id, slot, (service, spec), node) in enumerate(rows):
        task = replace(like, id=task_id, slot=slot, service_id=service, spec_version=spec, node_id=node)
        yield (
            task_id,
            None,
            tasks.get(task_id),
            _with_generic_resources(task, assignments, number) if assignments.generic else task,
        )


def _unpack_task_updates(updated: UpdatedTasks, view: StoreView, version: int, at: float) -> Iterator[Write]:
    metas: dict[float, Meta] = {}
    tasks, assignments = view.tasks, updated.places
    nodes = _unpack_node_ids(assignments) if assignments.at else None
    overrides: dict[str, object] = {}
    if updated.desired is not None:
        overrides["desired_state"] = updated.desired
    if updated.reason is not None:
        overrides["reason"] = updated.reason
    for number, (task_id, base) in enumerate(zip(updated.ids, updated.bases, strict=True)):
        old = tasks.get(task_id)
        if old is None:
            yield task_id, base, None, None
            continue
        created = old.meta.created_at
        meta = metas.get(created)
        if meta is None:
            meta = metas[created] = Meta(version=version, created_at=created, updated_at=at)
        status = updated.status or (_unpack_task_status(updated, number) if updated.seen else old.status)
        node = old.node_id if nodes is None else nodes[number]
        new = replace(old, meta=meta, status=status, node_id=node, **overrides)
        yield old.id, base, old, _with_generic_resources(new, assignments, number) if assignments.generic else new


def _unpack_node_ids(assignments: Places) -> list[NodeId | None]:
    nodes = [*map(intern, assignments.nodes), None]
    return cast("list[NodeId | None]", [nodes[number] for number in assignments.at])


def _with_generic_resources(task: Task, assignments: Places, number: int) -> Task:
    generic = assignments.generic.get(number)
    return task if generic is None else replace(task, generic=generic)


def _unpack_task_status(updated: UpdatedTasks, number: int) -> TaskStatus:
    seen = updated.seen[number]
    return TaskStatus(
        state=seen.state,
        timestamp=seen.timestamp,
        message=intern(seen.message),  # Intern the message to save memory, because there are few distinct messages.
        error=seen.error,
        container_id=seen.container_id,
        pid=seen.pid,
        exit_code=seen.exit_code,
        ports=seen.ports,
        applied_by=updated.applied_by,
        applied_at=updated.applied_at,
        ran_s=seen.ran_s,
    )


def _to_status_columns(status: TaskStatus) -> StatusColumns:
    return StatusColumns(
        state=status.state,
        timestamp=status.timestamp,
        message=status.message,
        error=status.error,
        container_id=status.container_id,
        pid=status.pid,
        exit_code=status.exit_code,
        ports=status.ports,
        ran_s=status.ran_s,
    )


# -- packing

_COLUMNS = {"id", "meta", "service_id", "spec_version", "slot", "node_id", "generic"}
"""The fields that are stored separately for each new task.

All other fields are shared through ``CreatedTasks.like``.
"""
_LIKE = attrgetter(*(name for name in Task.__struct_fields__ if name not in _COLUMNS))
_CHANGING = {"id", "meta", "node_id", "desired_state", "status", "reason", "generic"}
_FIXED = attrgetter(*(name for name in Task.__struct_fields__ if name not in _CHANGING))


def is_packable(before: Task, after: Task) -> bool:
    """Return whether a packed operation can express this change to a task. New tasks can always be packed."""
    return _FIXED(before) == _FIXED(after) and not after.status.saved and after.status.reason is None


class TaskWritePacker:
    def __init__(self) -> None:
        self._created: dict[tuple[object, ...], list[Task]] = {}
        self._updated: list[tuple[Task, Task]] = []
        self._placed: dict[int, tuple[list[Task], list[Task]]] = {}

    def create(self, task: Task) -> None:
        self._created.setdefault((task.node_id is None, *_LIKE(task)), []).append(task)

    def update(self, before: Task, after: Task) -> None:
        """Add a task update. A status object that several tasks share is encoded once."""
        self._updated.append((before, after))

    def add_assignments(self, before: list[Task], after: list[Task]) -> None:
        """Add tasks whose only changes are a node assignment and one shared status object."""
        known = self._placed.setdefault(id(after[0].status), ([], []))
        known[0].extend(before)
        known[1].extend(after)

    def build_operation(self) -> Op | None:
        """Return the packed operation, or None if there is nothing to write."""
        created = tuple(_pack_created_tasks(tasks) for tasks in self._created.values())
        updated = tuple(_pack_updated_tasks(pairs) for pairs in self._group_by_changed_fields())
        updated += tuple(_pack_assigned_tasks(before, after) for before, after in self._placed.values())
        if created:
            ids = created[0].ids
        elif updated:
            ids = updated[0].ids
        else:
            ids = ()
        if not ids:
            return None
        packed = _encoder.encode(PackedTasks(created=created, updated=updated))
        return Op(action=Action.TASKS, table=Table.TASK, id=ids[0], object=packed)

    def _group_by_changed_fields(self) -> Iterable[list[tuple[Task, Task]]]:
        """Group the updates that change the same fields."""
        common = Counter([id(after.status) for _, after in self._updated])
        groups: dict[tuple[object, ...], list[tuple[Task, Task]]] = {}
        for before, after in self._updated:
            status = after.status
            kind: object = None
            if status is not before.status:
                kind = id(status) if common[id(status)] > 1 else (status.applied_by, status.applied_at)
            desired = after.desired_state if after.desired_state is not before.desired_state else None
            reason = after.reason if after.reason != before.reason else None
            key = (kind, desired, reason, after.node_id != before.node_id)
            groups.setdefault(key, []).append((before, after))
        return groups.values()


def _pack_created_tasks(tasks: Sequence[Task]) -> CreatedTasks:
    numbers: dict[tuple[ServiceId, int], int] = {}
    of = tuple(numbers.setdefault((task.service_id, task.spec_version), len(numbers)) for task in tasks)
    first = tasks[0]
    like = replace(first, id=TaskId(""), service_id=ServiceId(""), spec_version=0, slot=0, node_id=None, generic=())
    return CreatedTasks(
        like=replace(like, meta=Meta()),
        services=tuple(numbers),
        of=of if len(numbers) > 1 else (),
        ids=tuple(task.id for task in tasks),
        slots=tuple(task.slot for task in tasks),
        places=_pack_assignments(
            tasks if first.node_id is not None else (),
            {number: task.generic for number, task in enumerate(tasks) if task.generic},
        ),
    )


def _pack_updated_tasks(pairs: Sequence[tuple[Task, Task]]) -> UpdatedTasks:
    before, after = pairs[0]
    moved = after.node_id != before.node_id
    tasks = [task for _, task in pairs]
    status_changed = after.status is not before.status
    shared = status_changed and len(tasks) > 1 and all(task.status is after.status for task in tasks)
    own = status_changed and not shared
    generic = {number: new.generic for number, (old, new) in enumerate(pairs) if new.generic != old.generic}
    return UpdatedTasks(
        ids=tuple(task.id for task in tasks),
        bases=tuple(old.meta.version for old, _ in pairs),
        status=after.status if shared else None,
        seen=tuple(_to_status_columns(task.status) for task in tasks) if own else (),
        applied_by=after.status.applied_by if own else "",
        applied_at=after.status.applied_at if own else 0.0,
        desired=after.desired_state if after.desired_state is not before.desired_state else None,
        reason=after.reason if after.reason != before.reason else None,
        places=_pack_assignments(tasks if moved else (), generic),
    )


def _pack_assigned_tasks(before: Sequence[Task], after: Sequence[Task]) -> UpdatedTasks:
    return UpdatedTasks(
        ids=tuple([task.id for task in after]),
        bases=tuple([task.meta.version for task in before]),
        status=after[0].status,
        places=_pack_assignments(after, {}),
    )


def _pack_assignments(tasks: Sequence[Task], generic: dict[int, tuple[GenericResource, ...]]) -> Places:
    numbers: dict[NodeId, int] = {}
    at = tuple([_NO_NODE if task.node_id is None else numbers.setdefault(task.node_id, len(numbers)) for task in tasks])
    return Places(nodes=tuple(numbers), at=at, generic=generic)
