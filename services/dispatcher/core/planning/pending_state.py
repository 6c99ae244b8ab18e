"""Tracks in-flight writes to the Raft store, and presents the cluster state as if those writes were already applied.

The control loops read and write this state, and each loop sees the writes of the loops before it. For example, when a
service is scaled up, the ``replicated`` loop creates a task, ``allocate`` gives it an address, and ``schedule`` assigns
it to a node. ``pack_into_transactions`` merges these three changes into one write and adds it to a transaction.

The task then has a write in flight. No loop can write it again yet, because a second write would be based on a version
that may never exist. There are two outcomes:

- The store applies the write, and ``on_events_applied`` finds it in the base state, which is the local replica of the store.
- The store rejects the write, ``handle_proposal_result`` reverts it in this state, and the loop plans again.

Invariants:

- An object with a write in flight isn't written again until that write is applied or rejected.
- Every change to this state is emitted as an event exactly once.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import cast

from msgspec import Struct

from swarmbus.dispatcher.core.planning.changed_view import ViewWithPendingChanges, get_change_action
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, IndependentTaskWrites
from swarmbus.dispatcher.core.planning.slot_index import TaskSlotIndex
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.planning.transactions import (
    AtomicWriteGroup,
    TransactionBuilder,
    Write,
    WriteKey,
    build_write_if_changed,
    estimate_assignment_bytes,
    estimate_write_bytes,
)
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import LocalVolume, Object, Task
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import TABLE_OF, TYPES, Table, with_meta
from swarmbus.kit.state.transaction import BYTES_MAX, OPS_MAX, Action, ConflictReason, Op, TxConflict, TxResult

_WRITES_MAX = 400
"""The maximum number of writes per transaction, unless a single step has more.

The number is limited because each manager blocks other work while it applies a transaction.
"""
_PERSISTENT_REASONS = frozenset({ConflictReason.TOO_NEW, ConflictReason.TOO_LARGE, ConflictReason.MALFORMED})
"""The rejection reasons that a retry on newer state doesn't resolve."""
_CONFLICTS_MAX = 64
"""The number of recent conflicts to remember, to detect one that repeats."""
_GROUP_TASKS_MAX = 64
"""The maximum number of independent task writes in one ``AtomicWriteGroup``."""


class TransactionProposal(FrozenStruct):
    """A transaction to propose. ``number`` identifies it when its result arrives."""

    number: int
    ops: tuple[Op, ...]
    tags: Sequence[object] = ()
    """The loop and key that produced each of its writes (see ``Tag`` in ``loop_runner.py``)."""


class _InFlightTransaction(Struct):
    """The state of an in-flight transaction."""

    groups: list[AtomicWriteGroup]
    missing: int
    decided_at: int | None = None
    """The store version at which the transaction was committed or rejected, or None while the result is unknown."""
    applied: bool = False
    stuck: Sequence[object] = ()
    """The tags (loop and key) of a write that the store will reject on every retry."""
    rejection: TxConflict | None = None

    @property
    def write_keys(self) -> list[WriteKey]:
        return [*group.write_keys for group in self.groups]

    @property
    def origin_tags(self) -> list[object]:
        return [*group.tags for group in self.groups]


class FinishedTransaction(FrozenStruct):
    """A finished transaction: whether it was applied, and the tags (loop and key) that produced its writes."""

    tags: Sequence[object]
    applied: bool
    stuck: Sequence[object] = ()
    """The tags of a write that the store will reject on every retry, even on newer state."""
    rejection: TxConflict | None = None
    """The reason that the store rejected the transaction."""
    freed: Sequence[WriteKey] = ()
    events: Sequence[ObjectChangeEvent] = ()
    """The resulting changes to the pending state, because the writes were rejected or later overwritten."""


class PendingState(ViewWithPendingChanges):
    """The store's state, overlaid with the writes that it hasn't applied yet."""

    def __init__(self, state: StoreState, slots: TaskSlotIndex | None = None) -> None:
        """If the caller passes the slot index ``slots``, it must fill the index before it reads from this state."""
        super().__init__(state, slots)
        self._written: dict[Table, dict[str, AtomicWriteGroup]] = {table: {} for table in TYPES}
        """The write group of each object with a planned or in-flight write. The new values are in ``_changes``."""
        self._fresh: dict[int, AtomicWriteGroup] = {}
        self._in_flight: dict[int, _InFlightTransaction] = {}
        self._last_number = 0
        self._conflicts: deque[TxConflict] = deque(maxlen=_CONFLICTS_MAX)

    # -- writing

    @property
    def in_flight_count(self) -> int:
        return len(self._in_flight)

    @property
    def is_behind_store(self) -> bool:
        """Whether the store has committed or rejected a transaction at a version that the base state hasn't reached
        yet.
        """
        return any(transaction.decided_at is not None for transaction in self._in_flight.values())

    def held(self, step: AtomicWriteStep) -> WriteKey | None:
        """Return one of the step's objects that has a write in flight, or None."""
        for write_key in _get_step_write_keys(step):
            group = self._find_write_group(write_key)
            if group is not None and group.proposal:
                return write_key
        return None

    def add(self, step: AtomicWriteStep, tag: object) -> list[ObjectChangeEvent]:
        """Add a step's writes and return the changes. None of its objects can have a write in flight."""
        write_keys = _get_step_write_keys(step)
        group = self._get_or_create_write_group(write_keys, tag)
        objects: tuple[Object | None, ...] = step.puts
        if step.removes:
            objects = (*step.puts, *(None for _ in step.removes))
        events: list[ObjectChangeEvent] = []
        for write_key, obj in zip(write_keys, objects, strict=True):
            event = self._stage_write(group, write_key, obj)
            if event is not None:
                events.append(event)
        return events

    def add_task_writes(
        self, writes: IndependentTaskWrites, tag: object, *, emit_events: bool
    ) -> tuple[list[ObjectChangeEvent], list[WriteKey]]:
        """Add independent task writes.

        Return the changes, if ``emit_events`` is set, and the tasks that were skipped because they have a write in flight.
        """
        puts, table = writes.puts, Table.TASK
        written, ids = self._written[table], [task.id for task in puts]
        held: dict[str, WriteKey] = {}
        if written and not written.keys().isdisjoint(ids):
            held = {each: (table, each) for each in ids if (group := written.get(each)) is not None and group.proposal}
            puts = [task for task in puts if task.id not in held]
            ids = [task.id for task in puts if not self._join_existing_group((table, task.id), tag)]
        for first in range(0, len(ids), _GROUP_TASKS_MAX):
            id_batch = ids[first : first + _GROUP_TASKS_MAX]
            group = AtomicWriteGroup([(table, each) for each in id_batch], [tag], is_placing=writes.is_placing)
            self._fresh[id(group)] = group
            written.update(dict.fromkeys(id_batch, group))
        before = (
            [self.tasks.get(task.id) for task in puts] if emit_events or not all(task.slot for task in puts) else []
        )
        self.tasks.changes.update({task.id: task for task in puts})
        self._changed_by_node = None
        for old, new in zip(before, puts, strict=bool(before)):
            self._index_task(old, new)
        return [
            _build_task_event(old, new) for old, new in zip(before, puts, strict=False)
        ] if emit_events else [], list(held.values())

    def _join_existing_group(self, write_key: WriteKey, tag: object) -> bool:
        """Merge a write into the object's existing write group. Return False if it has none."""
        group = self._find_write_group(write_key)
        if group is not None:
            group.is_placing = False
            group.tags.append(tag)
        return group is not None

    def _find_write_group(self, write_key: WriteKey) -> AtomicWriteGroup | None:
        """Return an object's write group, or None if it has no planned or in-flight write."""
        return self._written[write_key[0]].get(write_key[1])

    def pack_into_transactions(self) -> Slices[list[TransactionProposal]]:
        """Pack all writes added since the last call into transactions of limited size."""
        proposals: list[TransactionProposal] = []
        builder = TransactionBuilder()
        for group in self._fresh.values():
            yield
            writes = [] if group.is_placing else self._collect_group_writes(group)
            count = len(group.write_keys)
            size = estimate_assignment_bytes(count) if group.is_placing else sum(map(estimate_write_bytes, writes))
            if builder.writes and (builder.writes + count > _WRITES_MAX or builder.size + size > BYTES_MAX):
                proposals.append(self._create_proposal(builder))
                builder = TransactionBuilder()
            if group.is_placing:
                ids = cast("list[TaskId]", [task_id for _, task_id in group.write_keys])
                changes = cast("Mapping[TaskId, Task]", self.tasks.changes)
                builder.add_task_assignments(
                    group, cast("list[Task]", self.state.tasks.get_many(ids)), [changes[task_id] for task_id in ids]
                )
            elif writes:
                builder.add(group, writes, size)
        if builder.writes:
            proposals.append(self._create_proposal(builder))
        self._fresh = {}
        return proposals

    def on_events_applied(
        self, events: Sequence[ObjectChangeEvent]
    ) -> tuple[list[ObjectChangeEvent], list[FinishedTransaction]]:
        """Process changes that the store applied.

        Returns the events that didn't come from this state's own writes, and the transactions that have finished.
        """
        new_events: list[ObjectChangeEvent] = []
        settled: list[FinishedTransaction] = []
        applied_proposals: list[int] = []
        for event in events:
            table, new = event.table, event.new
            object_id = event.object.id if new is None else new.id
            group = self._written[table].get(object_id)
            if group is None:
                new_events.append(event)
                if table is Table.TASK:
                    self._index_task(cast("Task | None", event.old), cast("Task | None", new))
            elif group.proposal and _matches_in_flight_write(group, self._changes[table].get(object_id), new):
                self._drop_pending_write(table, object_id)
                applied_proposals.append(group.proposal)
        for number, count in Counter(applied_proposals).items():
            self._record_applied_writes(number, count, settled)
        for number, transaction in list(self._in_flight.items()):
            if transaction.decided_at is not None and self.state.version >= transaction.decided_at:
                settled.append(self._clear_transaction(number, transaction))
        if not self._written[Table.TASK]:
            # Clear the empty dicts to release the memory that a large burst of writes allocated.
            self._written[Table.TASK].clear()
            self.tasks.changes.clear()
        return new_events, settled

    def handle_proposal_result(self, number: int, result: TxResult) -> list[FinishedTransaction]:
        """Process the store's result for a transaction. The transaction finishes when the base state reflects it."""
        transaction = self._in_flight.get(number)
        if transaction is None:
            return []
        transaction.decided_at, transaction.applied = result.version, result.conflict is None
        transaction.rejection = result.conflict
        if result.conflict is not None and self._record_and_check_conflict(result.conflict):
            rejected_group = self._find_write_group((result.conflict.table, result.conflict.id))
            transaction.stuck = () if rejected_group is None else rejected_group.tags
        if self.state.version >= result.version:
            return [self._clear_transaction(number, transaction)]
        return []

    # -- internals

    def _record_and_check_conflict(self, conflict: TxConflict) -> bool:
        """Record a conflict, and return whether a retry would hit it again.

        If the same conflict occurs twice, it isn't a race, because the loop has seen the stored state and still plans
        the same write. Retrying that write would make the other writes in its transaction fail indefinitely.
        """
        if conflict.reason in _PERSISTENT_REASONS or conflict in self._conflicts:
            return True
        self._conflicts.append(conflict)
        return False

    def _get_or_create_write_group(self, write_keys: Sequence[WriteKey], tag: object) -> AtomicWriteGroup:
        """Return the write group for a step: that of earlier steps with the same objects, or a new one."""
        found: AtomicWriteGroup | None = None
        for write_key in write_keys:
            group = self._find_write_group(write_key)
            if group is None or group is found:
                continue
            assert not group.proposal, f"{write_key[0]} {write_key[1]} has a write in flight"
            if found is None:
                found = group
            else:
                self._merge_write_groups(found, group)
        if found is None:
            found = AtomicWriteGroup([], [])
            self._fresh[id(found)] = found
        found.tags.append(tag)
        found.is_placing = False
        return found

    def _merge_write_groups(self, into: AtomicWriteGroup, other: AtomicWriteGroup) -> None:
        for table, object_id in other.write_keys:
            self._written[table][object_id] = into
        into.write_keys += other.write_keys
        into.tags += other.tags
        del self._fresh[id(other)]

    def _stage_write(
        self, group: AtomicWriteGroup, write_key: WriteKey, obj: Object | None
    ) -> ObjectChangeEvent | None:
        table, object_id = write_key
        if object_id in self._written[table]:
            visible = self._changes[table].get(object_id)
        else:
            visible = self.state.get(table, object_id)
            self._written[table][object_id] = group
            group.write_keys.append(write_key)
        return self._apply_change(table, object_id, visible, obj)

    def _drop_pending_write(self, table: Table, object_id: str) -> None:
        del self._written[table][object_id]
        self._changes[table].pop(object_id, None)
        self._changed_by_node = None

    def _record_applied_writes(self, number: int, writes: int, settled: list[FinishedTransaction]) -> None:
        """Record that the base state has applied some of a transaction's writes."""
        transaction = self._in_flight.get(number)
        if transaction is None:
            return
        transaction.missing -= writes
        if transaction.missing == 0:
            del self._in_flight[number]
            settled.append(
                FinishedTransaction(tags=transaction.origin_tags, applied=True, freed=transaction.write_keys)
            )

    def _clear_transaction(self, number: int, transaction: _InFlightTransaction) -> FinishedTransaction:
        """Drop a transaction's pending writes, so that reads return the stored objects again.

        This is needed when the store rejected the transaction, or when the replica resynchronized and skipped its
        events.
        """
        del self._in_flight[number]
        events: list[ObjectChangeEvent] = []
        for write_key in transaction.write_keys:
            group = self._find_write_group(write_key)
            if group is None or group.proposal != number:
                continue
            visible, current = self._changes[write_key[0]].get(write_key[1]), self.state.get(*write_key)
            self._drop_pending_write(*write_key)
            if _equal_ignoring_meta(visible, current):
                continue
            event = ObjectChangeEvent(
                action=get_change_action(visible, current), table=write_key[0], old=visible, new=current
            )
            if write_key[0] is Table.TASK:
                self._index_task(cast("Task | None", visible), cast("Task | None", current))
            events.append(event)
        return FinishedTransaction(
            tags=transaction.origin_tags,
            applied=transaction.applied,
            stuck=transaction.stuck,
            rejection=transaction.rejection,
            freed=transaction.write_keys,
            events=events,
        )

    def _create_proposal(self, builder: TransactionBuilder) -> TransactionProposal:
        self._last_number += 1
        for group in builder.groups:
            group.proposal = self._last_number
        self._in_flight[self._last_number] = transaction = _InFlightTransaction(builder.groups, missing=builder.writes)
        return TransactionProposal(
            number=self._last_number, ops=builder.build_operations(), tags=transaction.origin_tags
        )

    def _collect_group_writes(self, group: AtomicWriteGroup) -> list[Write]:
        """Return a group's writes. Objects whose changes cancel out are removed from the group."""
        writes: list[Write] = []
        for write_key in sorted(group.write_keys, key=self._can_be_written_later):
            write = build_write_if_changed(self.state.get(*write_key), self._changes[write_key[0]].get(write_key[1]))
            if write is not None:
                writes.append(write)
                continue
            self._drop_pending_write(*write_key)
            group.write_keys.remove(write_key)
        assert len(writes) <= OPS_MAX, "a step is larger than a transaction"
        return writes

    def _can_be_written_later(self, write_key: WriteKey) -> bool:
        """Return a sort key that puts writes of unpinned local volumes first.

        The store accepts a newly pinned copy only after the previously pinned copy is unpinned. The loops may have
        planned these two writes in the opposite order.
        """
        table, object_id = write_key
        if table is not Table.LOCAL_VOLUME:
            return True
        volume = self._changes[table].get(object_id)
        return isinstance(volume, LocalVolume) and volume.kept


def _get_step_write_keys(step: AtomicWriteStep) -> list[WriteKey]:
    """Return the keys of the objects that a step writes: first its puts, then its removals."""
    write_keys: list[WriteKey] = [(TABLE_OF[type(obj)], obj.id) for obj in step.puts]
    if step.removes:
        write_keys += [(TABLE_OF[type(obj)], obj.id) for obj in step.removes]
    return write_keys


def _build_task_event(old: Task | None, new: Task) -> ObjectChangeEvent:
    return ObjectChangeEvent(action=Action.CREATE if old is None else Action.UPDATE, table=Table.TASK, old=old, new=new)


def _matches_in_flight_write(group: AtomicWriteGroup, obj: Object | None, stored: Object | None) -> bool:
    """Return whether a stored change is the in-flight write that sets the object to ``obj``."""
    if group.is_placing and isinstance(obj, Task) and isinstance(stored, Task):
        # Compare only the task's node and status, because the store applies a task's assignment to a node completely or
        # not at all.
        return stored.node_id == obj.node_id and stored.status == obj.status
    return _equal_ignoring_meta(obj, stored)


def _equal_ignoring_meta(written: Object | None, stored: Object | None) -> bool:
    """Return whether the stored object equals the written one, ignoring metadata."""
    if written is None or stored is None:
        return written is stored
    return written == with_meta(stored, written.meta)
