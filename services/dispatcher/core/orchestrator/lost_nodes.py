"""The control loop for lost nodes. It marks their tasks as orphaned, archives lost workers, and eventually removes
them.

A node's tasks are marked as orphaned when the node has been down for a day or is removed. Their status will never be
reported again. Without this step, they would appear to be alive, and would hold their reservations and history forever.

The cluster settings determine when a down worker is archived and when it is permanently removed. A worker that has the
last copy of a volume is never removed. An archived node keeps its identity, labels, and availability, and is restored
as soon as it registers again (see ``presence``).

The loop's work queue is keyed by node ID.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import with_task_state
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_up, is_task_on_node
from swarmbus.kit.model.objects import Cluster, Node, RevokedCertificate
from swarmbus.kit.model.states import UNREACHABLE_STATES, Role, TaskState
from swarmbus.kit.model.validation.cluster_size_limits import with_revoked_certificate
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

ORPHAN_AFTER_S = 24 * 3600.0
REMOVED_MAX = 100
"""The maximum number of nodes to remove in one transaction. The rest are removed in later transactions."""
NODE_REMOVED_ERROR = "node was removed from the cluster"
NODE_UNREACHABLE_ERROR = "node was unreachable for a day"
NODE_ARCHIVED_ERROR = "node was archived because it remained unreachable"


def with_node_revoked(cluster: Cluster, node: Node, now: float) -> Cluster:
    """Return the cluster with a removed node's certificate revoked."""
    held = node.certificate
    if not held.public_key:
        return cluster
    revoked = RevokedCertificate(node_id=node.id, public_key=held.public_key, expires_at=held.not_after)
    return with_revoked_certificate(cluster, revoked, now)


class LostNodeLoop:
    """Orphans the tasks of lost nodes, archives the nodes, and eventually removes them."""

    name = "nodes"
    tables = frozenset({Table.NODE, Table.CLUSTER})

    def __init__(self, pinning: VolumePinningLoop) -> None:
        self._pinning = pinning

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        unreachable: dict[NodeId, None] = {}
        for nodes in iter_batches(view.nodes.values()):
            yield
            unreachable.update({node.id: None for node in nodes if node.status.state in UNREACHABLE_STATES})
        gone: dict[NodeId, None] = {}
        for batch in iter_batches(view.tasks.values()):
            yield
            with_tasks = dict.fromkeys(task.node_id for task in batch)
            gone.update({node: None for node in with_tasks if node is not None and node not in view.nodes})
        return [*unreachable, *gone]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        obj = event.object
        if isinstance(obj, Cluster):
            return [node.id for node in view.nodes.values() if node.status.state in UNREACHABLE_STATES]
        lost = event.new is None or (isinstance(obj, Node) and obj.status.state in UNREACHABLE_STATES)
        return (obj.id,) if lost else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        cluster, removed = view.cluster, 0
        for key in keys:
            yield
            node = view.nodes.get(NodeId(str(key)))
            if node is None:
                steps += _mark_tasks_orphaned(view, key, now, NODE_REMOVED_ERROR)
                continue
            if node.status.state not in UNREACHABLE_STATES or node.backed_up_at is not None:
                continue
            archive_at, remove_at = _archive_and_removal_times(cluster, node)
            if self._pinning.has_last_copy(view, node.id):
                remove_at = float("inf")  # Never remove this node, because the cluster would lose track of its volumes.
            if cluster is not None and now >= remove_at:
                if removed == REMOVED_MAX:
                    wakes[key] = now
                    continue
                removed += 1
                cluster = with_node_revoked(cluster, node, now)
                steps.append(AtomicWriteStep(key=key, puts=(cluster,), removes=(node,)))
                continue
            is_archived = now >= archive_at
            if node.status.archived is not is_archived:
                status = replace(node.status, archived=is_archived)
                steps.append(AtomicWriteStep(key=key, puts=(replace(node, status=status),)))
            orphan_at = node.status.since + ORPHAN_AFTER_S
            if is_archived or now >= orphan_at:
                steps += _mark_tasks_orphaned(
                    view, key, now, NODE_ARCHIVED_ERROR if is_archived else NODE_UNREACHABLE_ERROR
                )
            later = [at for at in (archive_at, remove_at, orphan_at) if now < at < float("inf")]
            if later:
                wakes[key] = min(later)
        return ReconcilePlan(steps=steps, wakes=wakes)


def _archive_and_removal_times(cluster: Cluster | None, node: Node) -> tuple[float, float]:
    """Return the times when a node is archived and permanently removed. Neither happens to managers."""
    is_worker = node.role is Role.WORKER and node.spec.desired_role is Role.WORKER
    if cluster is None or not is_worker or is_node_up(node):
        return float("inf"), float("inf")
    settings = cluster.spec.orchestration
    archive_at, remove_at = (
        node.status.since + after_s if after_s > 0 else float("inf")
        for after_s in (settings.archive_nodes_after_s, settings.ghost_nodes_after_s)
    )
    return archive_at, remove_at


def _mark_tasks_orphaned(view: PlannerView, key: Key, now: float, error: str) -> Iterable[AtomicWriteStep]:
    for task in view.tasks_of_node(NodeId(str(key))).values():
        if is_task_on_node(task):
            yield AtomicWriteStep(
                key=key, puts=(with_task_state(task, TaskState.ORPHANED, now, "task orphaned", error),)
            )
