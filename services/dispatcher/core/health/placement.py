"""Explains why a task can't be scheduled. The task findings of ``swarmctl why`` use this module.

It runs the scheduler's filters, counts the nodes that each filter rejects, and finds the nearest miss: the node that
comes closest to passing all filters.

Invariants:

- Each rejected node is counted under the first filter that it fails, in the scheduler's order.
- Each reason given for the nearest miss is enough on its own to reject that node.
- If the remedy for one filter is enough to schedule the task, the first rejection has such a remedy.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from swarmbus.dispatcher.core.base.object_lookup import format_node_reference
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.scheduler.node_index import filters
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits
from swarmbus.dispatcher.core.scheduler.node_index.filters import nodes_matching_constraint
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.rejection_reasons import (
    REASONS,
    NodeRejectionReason,
    count_rejections,
    describe_capability,
)
from swarmbus.dispatcher.core.scheduler.node_index.task_group import (
    CPU,
    GENERIC,
    MEMORY,
    GroupKey,
    ResourceRequirement,
    SchedulingGroup,
)
from swarmbus.dispatcher.core.scheduler.scheduler import build_scheduler_state
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.scheduler.site_avoidance import AVOIDS_SITES, list_avoided_nodes
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, Service, Task, format_node_name
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.issues import NearestMiss, PlacementFailure
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.status.remedy import Remedy, host_command, join_remedies, suggest, swarmctl
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.constraints import SELECT_NODES_HINT
from swarmbus.kit.state.view import get_node_name

GIB = 1 << 30
_OUTAGE_FILTERS = frozenset({filters.filter_ready_nodes, filters.filter_by_running_engine})


class PlacementResult(FrozenStruct):
    """The result of running the scheduler's filters for a task."""

    rejections: tuple[PlacementFailure, ...] = ()
    nearest: NearestMiss | None = None
    eligible_count: int = 0
    """The number of nodes that can run the task now."""
    unavailable_matches: tuple[NodeId, ...] = ()
    """If no node is eligible, the nodes that would be if they were ready and active, and had no condition."""
    outage: str = ""
    """The state of the node in ``unavailable_matches`` that the remedy names, such as "node w1 is drained"."""


class PlacementAnalyzer:
    """Evaluates where tasks can be placed in one view of the store.

    If no scheduler state is provided, it is built on first use.
    """

    def __init__(self, view: PlannerView, scheduler: SchedulerState | None = None) -> None:
        self._view = view
        self._scheduler = scheduler
        self._cache: dict[tuple[GroupKey, NodeId | None], PlacementResult | None] = {}
        """Cached results by (service ID, spec version) and by the node that the task is bound to, if any."""

    def of(self, task: Task) -> PlacementResult | None:
        """Return the placement result for a pending task, or None if its template is missing."""
        return self._evaluate_cached((task.service_id, task.spec_version), task.node_id)

    def analyze_next_task(self, service: Service, node_id: NodeId | None = None) -> PlacementResult | None:
        """Return the placement result for a new task of the service's current version, on any node or on one."""
        return self._evaluate_cached((service.id, service.spec_version), node_id)

    def _evaluate_cached(self, group: GroupKey, node_id: NodeId | None) -> PlacementResult | None:
        key = (group, node_id)
        if key not in self._cache:
            self._cache[key] = self._run_scheduler_filters(group, node_id)
        return self._cache[key]

    def _run_scheduler_filters(self, key: GroupKey, node_id: NodeId | None) -> PlacementResult | None:
        scheduler = self._scheduler = self._scheduler or build_scheduler_state(self._view)
        group = scheduler.get_task_group(self._view, key)
        if group is None:
            return None
        fleet = scheduler.fleet
        rows = fleet.known
        if node_id is not None:
            row = fleet.row_of.get(node_id)
            rows = 0 if row is None else rows & (1 << row)
        avoided = [] if node_id else [x for x in list_avoided_nodes(self._view, *key) if x in fleet.row_of]
        rows &= ~sum(1 << fleet.row_of[each] for each in avoided)
        counts = count_rejections(fleet, group, rows)
        eligible_count = rows.bit_count() - sum(counts.values())
        matching = 0 if eligible_count else rows & _apply_other_filters(fleet, group, _OUTAGE_FILTERS)
        matches = tuple(sorted(each for each, row in fleet.row_of.items() if matching >> row & 1))
        absent = _find_node_to_restore(map(self._view.nodes.get, matches))

        def rank_reason(reason: NodeRejectionReason) -> tuple[int, ...]:
            if reason.passes is filters.filter_ready_nodes:
                return (0 if absent else 2,)  # Restoring a node helps only if that node is suitable.
            is_only_obstacle = rows & _apply_other_filters(fleet, group, {reason.passes})
            return 1, reason.passes not in _OUTAGE_FILTERS, not is_only_obstacle, -counts[reason], REASONS.index(reason)

        rejections = tuple(
            PlacementFailure(
                reason=reason.format_message(counts[reason], group),
                nodes=counts[reason],
                **(
                    _suggest_node_return(self._view, absent)
                    if absent and reason.passes is filters.filter_ready_nodes
                    else _suggest_placement_fix(reason, group, has_choice=node_id is None)
                ).fields,
            )
            for reason in sorted(counts, key=rank_reason)
        )
        if avoided:
            remedy = suggest(SELECT_NODES_HINT)
            rejections = (PlacementFailure(reason=AVOIDS_SITES, nodes=len(avoided), **remedy.fields), *rejections)
        if eligible_count:
            return PlacementResult(rejections=rejections, eligible_count=eligible_count)
        return PlacementResult(
            rejections=rejections,
            nearest=self._find_closest_matching_node(fleet, group, rows),
            unavailable_matches=matches,
            outage=f"node {format_node_name(absent)} is {describe_node_outage(absent)}" if absent else "",
        )

    def _find_closest_matching_node(self, fleet: NodeIndex, group: SchedulingGroup, rows: int) -> NearestMiss | None:
        """Return the node that fails the fewest filters.

        Ties go to the node whose first failed filter comes last in the filter order, and then to the lowest node ID.
        """
        passing = [(reason, reason.passes(fleet, group)) for reason in REASONS]
        best: tuple[tuple[int, int, str], int] | None = None
        for node_id, row in fleet.row_of.items():
            if not rows >> row & 1:
                continue
            failed = [index for index, (_, bits) in enumerate(passing) if not bits >> row & 1]
            rank = (len(failed), -min(failed, default=0), node_id)
            if best is None or rank < best[0]:
                best = rank, row
        if best is None:
            return None
        row = best[1]
        lacks = [
            *_describe_unmet_requirements(fleet, group, row, reason) for reason, bits in passing if not bits >> row & 1
        ]
        node_id = NodeId(best[0][2])
        return NearestMiss(node_id=node_id, node_name=get_node_name(self._view, node_id), lacks=tuple(lacks))


def _apply_other_filters(fleet: NodeIndex, group: SchedulingGroup, skipped: Container[filters.Filter]) -> Bits:
    """Return the nodes that pass all filters except ``skipped``, with exact amounts of resources."""
    capacity = ALL if filters.filter_by_capacity in skipped else filters.filter_by_capacity(fleet, group)
    return capacity & filters.find_eligible_nodes(fleet, group, skipped)


def _find_node_to_restore(nodes: Iterable[Node | None]) -> Node | None:
    """Return one of these nodes that is down, paused, or drained, preferring one that is running."""
    absent = (node for node in nodes if node and not node.status.archived and describe_node_outage(node))
    return min(absent, key=lambda node: not is_node_ready(node), default=None)


def describe_node_outage(node: Node) -> str:
    """Return the reason that a node accepts no tasks, such as "down and drained", or an empty string."""
    state = "" if is_node_ready(node) else format_node_state(node).lower()
    availability = {Availability.PAUSE: "paused", Availability.DRAIN: "drained"}.get(node.spec.availability)
    return " and ".join(filter(None, (state, availability)))


def _suggest_node_return(view: PlannerView, node: Node) -> Remedy:
    name = format_node_reference(view, node.id)
    steps = [] if is_node_ready(node) else [suggest(f"start {name} again")]
    if node.spec.availability is not Availability.ACTIVE:
        steps.append(suggest("run ", swarmctl("node activate", name)))
    return suggest(join_remedies(", then ", steps), ", or add another suitable node")


def _describe_unmet_requirements(
    fleet: NodeIndex, group: SchedulingGroup, row: int, reason: NodeRejectionReason
) -> list[str]:
    """Describe why one node fails a filter."""
    if reason.passes is filters.filter_by_capacity:
        missing: list[str] = []
        for need in group.needs:
            free = fleet.get_free_resource_index(need.resource).free[row]
            if free < need.amount:
                missing.append(
                    f"{_format_resource_amount(need, need.amount)} requested, {_format_resource_amount(need, max(0, int(free)))} free"
                )
        return missing
    if reason.passes is filters.filter_by_constraints:
        return [
            f"does not satisfy constraint {each.key}{each.operator.value}{each.value}"
            for each in group.constraints
            if not nodes_matching_constraint(fleet, each) >> row & 1
        ]
    if reason.passes is filters.filter_by_cluster_volumes:
        storage = fleet.storage
        found = [storage.describe_problem(need) for need in group.volumes if not storage.rows((need,)) >> row & 1]
        return found or ["the task's volumes are not all available on the node"]
    if reason.passes is filters.filter_ready_nodes:
        node = fleet.nodes[row]
        return [f"the node is {describe_node_outage(node)}" if node else "the node was removed"]
    return [reason.describe_obstacle(group)]


LABEL = ".labels."


def _format_resource_amount(need: ResourceRequirement, amount: int) -> str:
    if need.resource == CPU:
        return f"{amount / 10**9:g} CPU"
    if need.resource == MEMORY:
        return f"{amount / GIB:.3g} GiB of memory"
    return f"{amount} {need.resource.removeprefix(GENERIC)}"


def _suggest_constraint_fix(group: SchedulingGroup) -> str:
    """Return the start of the remedy for unmet constraints. Only label constraints can be fixed by labeling a node."""
    is_labeled = all(LABEL in each.key for each in group.constraints)
    return "label a node to satisfy" if is_labeled else "add a node that satisfies"


def _suggest_placement_fix(reason: NodeRejectionReason, group: SchedulingGroup, *, has_choice: bool) -> Remedy:
    """Return the remedy for a failed filter. ``has_choice`` is false if the task is bound to one node."""
    constraints = ", ".join(f"{each.key}{each.operator.value}{each.value}" for each in group.constraints)
    remedies: dict[filters.Filter, Remedy | str] = {
        filters.filter_ready_nodes: "restart the nodes that are down, or set their availability to active",
        filters.filter_by_capacity: "reduce the reservations, remove other tasks, or add nodes"
        if has_choice
        else "reduce the reservations, or free resources on that node",
        filters.filter_by_driver_and_plugins: f"install what the task needs ({', '.join(map(describe_capability, group.drivers))})",
        filters.filter_by_constraints: f"{_suggest_constraint_fix(group)} {constraints}, or change the constraints",
        filters.filter_by_platform: "add a node with a matching platform, or change the image",
        filters.has_ports_free: "publish the port in ingress mode, or use another port",
        filters.is_below_max: f"add nodes, or allow more than {group.max_replicas} tasks of the service per node",
        filters.filter_by_cluster_volumes: "create the volumes, allow more tasks to share them, or wait for other tasks to release them",
        filters.filter_by_affinity: "change affinity or anti-affinity, or add nodes",
        filters.filter_by_running_engine: suggest(
            "start Docker on those nodes, for example with ", host_command("systemctl restart docker")
        ),
    }
    return suggest(remedies.get(reason.passes, ""))
