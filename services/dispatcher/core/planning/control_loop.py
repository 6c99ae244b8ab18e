"""The control loop interface: the view of the store that a loop reads, and the plan that it returns.

A loop works like a Kubernetes controller. ``on_store_event`` maps each store change to keys, which are added to the loop's work
queue. ``plan`` processes queued keys and returns steps, which are groups of writes that must be applied atomically.

``plan`` depends only on the view. A loop may maintain an index, such as of waiting tasks or full nodes, but it builds
that index from the view in ``load`` and ``on_store_event``. A loop can therefore be restarted at any time with the same result.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Node, Object, Task
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.states import Protocol as PortProtocol
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

SlotKey = int | NodeId
"""Identifies a slot: its number or, for a global service, the ID of its node."""
Key = str | tuple[str, str] | tuple[str, SlotKey]
"""An item in a loop's work queue. Each loop documents what its keys identify."""


def get_slot_key(task: Task) -> SlotKey:
    if task.slot or task.node_id is None:
        return task.slot
    return task.node_id


def can_node_keep_tasks(node: Node | None) -> bool:
    """Return whether a node can keep its tasks: it exists and is neither down nor drained."""
    return is_node_up(node) and node.spec.availability is not Availability.DRAIN


def remove_from_index[KeyT, MemberT](index: dict[KeyT, dict[MemberT, None]], key: KeyT, member: MemberT) -> None:
    """Remove a member from one of an index's ordered sets, and remove the set if it is then empty."""
    members = index.get(key, {})
    members.pop(member, None)
    if not members:
        index.pop(key, None)


class PlannerView(StoreView, Protocol):
    """The store as it will be after all in-flight writes are applied."""

    def get_tasks(self, ids: Sequence[TaskId]) -> list[Task]:
        """Return the tasks with these IDs, skipping those that don't exist."""

    def get_tasks_by_slot(self, service: ServiceId) -> Mapping[SlotKey, Mapping[TaskId, Task]]:
        """Tasks of a service by slot, in the order of their creation."""

    def get_slot_tasks(self, service: ServiceId, slot: SlotKey) -> Sequence[Task]:
        """Tasks of one slot, in the order of their creation."""

    def has_multiple_tasks(self, service: ServiceId, slot: SlotKey) -> bool:
        """Return whether a slot has more than one task, without reading the tasks."""

    def port_is_taken(self, port: int, protocol: PortProtocol) -> bool:
        """Return whether any service publishes this port."""


class AtomicWriteStep(Value):
    """Writes that must be applied atomically.

    If they aren't applied, ``key`` is added to the loop's work queue again.
    """

    key: Key
    puts: tuple[Object, ...] = ()
    removes: tuple[Object, ...] = ()


class IndependentTaskWrites(Value):
    """Task writes that don't need to be applied atomically. If any isn't applied, ``key`` is queued again.

    The loop that planned these writes isn't notified of them. It treats them as applied unless they are reverted.
    """

    key: Key
    puts: Sequence[Task] = ()
    is_placing: bool = False
    """Whether the writes only assign a node and one shared status object to stored tasks."""


class ReconcilePlan(Value):
    """The steps to apply now, and the times to plan again."""

    steps: Sequence[AtomicWriteStep | IndependentTaskWrites] = ()
    wakes: Mapping[Key, float] = {}
    """For each key, the time at which to process it again even if nothing changes."""


class ControlLoop(Protocol):
    @property
    def name(self) -> str:
        """The loop's name in logs and benchmarks."""

    @property
    def tables(self) -> frozenset[Table]:
        """The tables whose changes the loop is notified of."""

    def load(self, view: PlannerView) -> list[Key] | Slices[list[Key]]:
        """Build a new loop's state from the view, and return all keys to process, in a list that the caller can modify.

        If loading can take long, return a generator that yields between batches of work.
        """

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the keys to process after a store change, which the view already includes.

        Changes to tasks are passed to ``on_task_change`` instead.
        """

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan | Slices[ReconcilePlan]:
        """Return the plan for these keys. If there can be many keys, return a generator that yields between them.

        ``now`` is the leader's wall-clock time in seconds. It never decreases within a leadership term.
        """


class TaskWatchingLoop(ControlLoop, Protocol):
    """A loop that watches tasks, which change far more often than other objects."""

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """Return the keys that a task change affects. ``task`` is the current task, or its last state if deleted."""
