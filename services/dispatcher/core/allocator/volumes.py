"""Decides which nodes each cluster volume must be published (attached) to, based on the tasks that use the volume.

As in CSI, a publication makes a volume available on one node. While a live task on a node uses a volume, the volume is
published to that node (PENDING_PUBLISH). When no task there uses it, the node must unpublish it
(PENDING_NODE_UNPUBLISH). ``shell/volumes.py`` calls the volume driver based on these states.

This loop also evicts the tasks that use a drained volume, and the tasks that haven't started yet if their volume was
removed. Its work queue is keyed by volume ID.

Invariant: a publication is removed only after the node confirms that it unpublished the volume, or leaves the cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    remove_from_index,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import NewId
from swarmbus.dispatcher.core.tasks.replacement import plan_task_eviction
from swarmbus.kit.model.ids import NodeId, TaskId, VolumeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Node, Task, Volume
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.volumes import Publication, PublicationState, VolumeAvailability
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

DRAINED_REASON = "volume {} is being drained"
REMOVED_REASON = "its volume was removed"


class ClusterVolumeLoop:
    name = "volumes"
    tables = frozenset({Table.TASK, Table.VOLUME, Table.NODE})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self._tasks: dict[VolumeId, dict[TaskId, None]] = {}
        """The live tasks that each volume is assigned to."""

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for batch in iter_batches(view.tasks.values()):
            yield
            for task in batch:
                self._index_task(task)
        return list(view.volumes)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the IDs of the volumes to process: a changed volume, or those that were published on a removed node."""
        if isinstance(event.object, Volume):
            return (event.object.id,) if event.new is not None or event.object.id in self._tasks else ()
        if isinstance(event.object, Node) and event.new is None:
            return [v.id for v in view.volumes.values() if any(p.node_id == event.object.id for p in v.publications)]
        return ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        steps: list[AtomicWriteStep] = []
        for key in keys:
            volume_id = VolumeId(str(key))
            volume = view.volumes.get(volume_id)
            users = [task for each in self._tasks.get(volume_id, ()) if (task := view.tasks.get(each)) is not None]
            if volume is None or volume.pending_delete:
                waiting = [task for task in users if task.status.state < TaskState.STARTING]
                steps += self._evict_tasks(view, key, waiting, REMOVED_REASON, now)
            if volume is None:
                continue
            nodes = {task.node_id: None for task in users if task.node_id is not None}
            fresh = tuple(_compute_publications(view, volume, list(nodes)))
            if fresh != volume.publications:
                steps.append(AtomicWriteStep(key=key, puts=(replace(volume, publications=fresh),)))
            if volume.spec.availability is VolumeAvailability.DRAIN:
                steps += self._evict_tasks(view, key, users, DRAINED_REASON.format(volume.name), now)
        return ReconcilePlan(steps=steps)

    def _evict_tasks(
        self, view: PlannerView, key: Key, tasks: list[Task], reason: str, now: float
    ) -> Iterator[AtomicWriteStep]:
        """Evict tasks. Their replacements get another volume or wait for one."""
        return (
            plan_task_eviction(view, key, task, self._new_id, now, reason) for task in tasks if is_task_active(task)
        )

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        before = set() if old is None or not old.volumes else {use.volume_id for use in old.volumes}
        after = set() if new is None or not new.volumes else {use.volume_id for use in new.volumes}
        if not before and not after:
            return ()
        if old is not None:
            for volume_id in before:
                remove_from_index(self._tasks, volume_id, old.id)
        if new is not None:
            self._index_task(new)
        return sorted(before | after)

    def _index_task(self, task: Task) -> None:
        if task.volumes and not task.status.state.terminal:
            for use in task.volumes:
                self._tasks.setdefault(use.volume_id, {})[task.id] = None


def _compute_publications(view: PlannerView, volume: Volume, nodes: list[NodeId]) -> Iterator[Publication]:
    """Yield the volume's current and required publications."""
    known = set()
    for publication in volume.publications:
        known.add(publication.node_id)
        state = publication.state
        # A removed node never confirms an unpublish. Unless the driver detaches the volume anyway, a single-node volume
        # can't be used on any other node.
        if publication.node_id not in view.nodes:
            state = PublicationState.PENDING_UNPUBLISH
        elif publication.node_id not in nodes:
            if state is PublicationState.PENDING_PUBLISH:
                # Request a detach, because the driver may already have attached the volume to the node.
                state = PublicationState.PENDING_UNPUBLISH
            elif state is PublicationState.PUBLISHED:
                state = PublicationState.PENDING_NODE_UNPUBLISH
        # Let an unpublish finish even if a new task needs the volume, because the node may already have unmounted it.
        yield publication if state is publication.state else replace(publication, state=state, message="")
    if volume.pending_delete:
        return
    for node in nodes:
        if node not in known and node in view.nodes:
            drivers = view.nodes[node].description.volume_drivers
            name = next((each.node_id for each in drivers if each.name == volume.spec.driver.name), "")
            yield Publication(node_id=node, driver_node_id=name)


def with_node_unpublished(volume: Volume, node: NodeId) -> Volume | None:
    """Return the volume updated with a node's confirmation that it unpublished the volume.

    Returns None if no confirmation was expected from that node.
    """
    fresh = tuple(
        replace(each, state=PublicationState.PENDING_UNPUBLISH, message="")
        if each.node_id == node and each.state is PublicationState.PENDING_NODE_UNPUBLISH
        else each
        for each in volume.publications
    )
    return None if fresh == volume.publications else replace(volume, publications=fresh)
