"""Evicts tasks from nodes that no longer meet their requirements. The loop's work queue is keyed by node ID.

A node's labels, role, platform, or resources can change while tasks run on it, and so can the cluster's overcommit
settings. Tasks whose constraints or reservations the node then fails to satisfy are shut down with a reason. They are
replaced on another node according to their restart policy.

A node condition evicts only tasks that aren't running. The agent reports the containers that stopped with their engine.

The restart loop handles drained and lost nodes. A paused node keeps its tasks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from swarmbus.dispatcher.core.local_volumes.affinity import is_tied_to_volume
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.scheduler.node_index.index import reservable_resources
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_schedulable
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, is_staged_on_same_node, may_have_started
from swarmbus.dispatcher.core.tasks.replacement import plan_task_eviction
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Cluster, Node, Task
from swarmbus.kit.model.specs import GenericResource, Resources, is_global, is_job
from swarmbus.kit.model.states import Availability, NodeState, RestartCondition, TaskState
from swarmbus.kit.model.status.node_conditions import NodeCondition, find_blocking_condition
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import get_task_spec


class ConstraintEnforcer:
    name = "enforce"
    tables = frozenset({Table.NODE, Table.CLUSTER})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        keys: list[Key] = []
        for batch in iter_batches(view.nodes):
            yield
            keys += batch
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return a node whose attributes changed, or all nodes if the overcommit settings changed."""
        old, new = event.old, event.new
        if isinstance(old, Cluster) and isinstance(new, Cluster):
            return list(view.nodes) if _overcommit_factors(old) != _overcommit_factors(new) else ()
        if not isinstance(old, Node) or not isinstance(new, Node):
            return ()
        before = (old.spec, old.role, old.description, old.status.addr)
        return (new.id,) if before != (new.spec, new.role, new.description, new.status.addr) else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            node = view.nodes.get(NodeId(str(key)))
            if node is None or node.spec.availability is not Availability.ACTIVE or node.status.state is NodeState.DOWN:
                continue
            for task, reason in tasks_to_evict(view, node):
                steps.append(plan_task_eviction(view, key, task, self._new_id, now, reason))
        return ReconcilePlan(steps=steps)


def _overcommit_factors(cluster: Cluster | None) -> tuple[float, float]:
    if cluster is None:
        return 1.0, 1.0
    return cluster.spec.scheduling.cpu_overcommit, cluster.spec.scheduling.memory_overcommit


CONSTRAINTS_UNMET_REASON = "assigned node no longer meets constraints"
RESOURCES_UNAVAILABLE_REASON = "assigned node no longer has the resources"


def tasks_to_evict(view: PlannerView, node: Node) -> Iterator[tuple[Task, str]]:
    """Yield the tasks to evict from a node, each with the reason.

    A task is evicted if the node no longer meets its constraints or no longer has its reserved resources. Resources go
    to the oldest tasks first, which makes the choice of evicted tasks deterministic.
    """
    # Count only assigned tasks. A global service's task that waits for capacity on its node reserves nothing yet.
    tasks = [
        task
        for task in view.tasks_of_node(node.id).values()
        if is_task_active(task) and task.status.state >= TaskState.ASSIGNED and not task.status.state.terminal
    ]
    have = node.description.resources
    nano_cpus, memory_bytes = reservable_resources(have, _overcommit_factors(view.cluster))
    taken: Counter[str] = Counter()
    for task in sorted(tasks, key=lambda task: (task.meta.created_at or float("inf"), task.id)):
        spec = get_task_spec(view, task)
        # While a container engine is down, the node doesn't report the engine's labels and devices. Skip the checks
        # that depend on them, so that the engine's tasks keep running.
        is_driver_reported = spec is None or spec.task.driver in node.description.drivers
        if is_driver_reported and not _meets_constraints(view, node, task):
            yield task, CONSTRAINTS_UNMET_REASON
            continue
        condition = None if spec is None else find_blocking_condition(node, spec.task)
        if condition is not None and _can_move(view, task, condition):
            yield task, format_reason(Reason(code=ReasonCode.NODE_CONDITION, subject=condition.value))
            continue
        if is_staged_on_same_node(view, task):
            continue
        needs = Resources() if spec is None else spec.task.resources.reservations
        too_much = needs.nano_cpus > nano_cpus if needs.nano_cpus else False
        too_much = too_much or (needs.memory_bytes > memory_bytes if needs.memory_bytes else False)
        if too_much or (is_driver_reported and not _has_generic_resources(task.generic, have.generic, taken)):
            yield task, RESOURCES_UNAVAILABLE_REASON
            continue
        nano_cpus -= needs.nano_cpus
        memory_bytes -= needs.memory_bytes
        for resource in task.generic:
            taken[resource.kind] += resource.count


def _can_move(view: PlannerView, task: Task, condition: NodeCondition) -> bool:
    """Return whether a task that a node condition affects can safely start on another node instead."""
    service, spec = view.services.get(task.service_id), get_task_spec(view, task)
    if service is None or spec is None or is_global(service.spec) or spec.task.copies is not None:
        return False
    if task.status.state is TaskState.RUNNING or is_tied_to_volume(view, service, task.slot, spec):
        return False
    is_harmless_twice = not is_job(service.spec) and not spec.task.container.mounts
    if condition is NodeCondition.DISK_FULL:
        # An agent reports a status only after it has stored it, so on a full disk, any task may have started.
        others = (node for node in view.nodes.values() if is_node_schedulable(node))
        has_alternative = any(find_blocking_condition(node, spec.task) is None for node in others)
        return is_harmless_twice and has_alternative and not may_have_started(task)
    # The engine can return and start the task just before the agent learns of the eviction.
    is_run_once = is_job(service.spec) and spec.task.restart.condition is RestartCondition.NONE
    return is_harmless_twice or not (may_have_started(task) or is_run_once or is_standalone(spec.task))


def _meets_constraints(view: PlannerView, node: Node, task: Task) -> bool:
    """Return whether a node meets the service's current constraints, even if the task has an older spec version.

    During an update, the task's own constraints apply instead. The update loop replaces the task anyway, and until then
    it may be the service's only running task.
    """
    service = view.services.get(task.service_id)
    spec = get_task_spec(view, task)
    if spec is not None and (service is None or is_being_updated(service)):
        template = spec.task
    elif service is not None:
        template = service.spec.task
    else:
        return True
    return satisfies_all_constraints(node, parse_constraints(template.placement.constraints))


def _has_generic_resources(
    assigned: Iterable[GenericResource], offered: tuple[GenericResource, ...], taken: Counter[str]
) -> bool:
    """Return whether a node still has a task's generic resources, in addition to those that older tasks hold."""
    for resource in assigned:
        offer = next((each for each in offered if each.kind == resource.kind), None)
        if offer is None or bool(offer.names) != bool(resource.names):
            return False
        if resource.names and not set(resource.names) <= set(offer.names):
            return False
        if not resource.names and taken[resource.kind] + resource.count > offer.count:
            return False
    return True
