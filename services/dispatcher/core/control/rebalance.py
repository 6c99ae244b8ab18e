"""Handles a user's request to rebalance tasks. It starts the task moves, and the rebalance loop completes them."""

from __future__ import annotations

from itertools import zip_longest

from swarmbus.dispatcher.core.base.object_lookup import find_cluster, find_service
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.orchestrator.rebalance import (
    TaskMove,
    can_rebalance,
    find_best_task_moves,
    is_rebalancing,
)
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.scheduler.scheduler import build_scheduler_state
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, new_task
from swarmbus.kit.errors import InvalidArgument, Problem, reject
from swarmbus.kit.messages.rebalance import PARALLELISM_MAX, Move, RebalanceReply, RebalanceRequest
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.transaction import create
from swarmbus.kit.state.view import get_node_name


def rebalance(
    view: PlannerView, request: RebalanceRequest, new_id: NewId, now: float, scheduler: SchedulerState | None = None
) -> tuple[RebalanceReply, RequestResult]:
    """Return the planned moves and, unless only a plan is requested, the writes that start the first moves.

    ``scheduler`` is the state of the leader's scheduler. If it is omitted, it is built from the view.
    """
    if not 0 <= request.at_once <= PARALLELISM_MAX:
        hint = f"0 to {PARALLELISM_MAX}"
        raise InvalidArgument.at("at_once", "is out of range", value=str(request.at_once), hint=hint)
    cluster = find_cluster(view, "")
    services = _select_services_to_rebalance(view, request.services)
    in_progress = [*_replacement_tasks(view, service) for service in services]
    limit = PARALLELISM_MAX
    if not request.plan:
        limit = max(0, (request.at_once or cluster.spec.scheduling.moves_max or 1) - len(in_progress))
    found = find_best_task_moves(scheduler or build_scheduler_state(view), view, services, limit, now) if limit else []
    fresh: list[Task] = []
    if not request.plan:
        fresh = [new_task(view, view.services[each.task.service_id], each.task.slot, new_id(), now) for each in found]
    moves = tuple(_build_move_for_reply(view, *pair) for pair in zip_longest(found, fresh))
    reply = RebalanceReply(moves=moves, under_way=tuple(task.id for task in in_progress), version=view.version)
    return reply, RequestResult(ops=tuple(create(task) for task in fresh), obj=fresh[0] if fresh else cluster)


def _select_services_to_rebalance(view: PlannerView, refs: tuple[str, ...]) -> list[Service]:
    if not refs:
        return [service for service in view.services.values() if can_rebalance(service)]
    named = {service.id: service for service in (find_service(view, ref) for ref in refs)}
    reject(
        Problem(
            path="services", reason="cannot be rebalanced because its tasks are bound to their nodes", value=each.name
        )
        for each in named.values()
        if not can_rebalance(each)
    )
    return list(named.values())


def _replacement_tasks(view: PlannerView, service: Service) -> list[Task]:
    """Return a service's replacement tasks for moves that are in progress."""
    return [
        task
        for slot in view.get_tasks_by_slot(service.id)
        if is_rebalancing(view, service.id, slot)
        for task in [task for task in view.get_slot_tasks(service.id, slot) if is_task_active(task)][1:]
        if task.status.state < TaskState.RUNNING
    ]


def _build_move_for_reply(view: PlannerView, move: TaskMove, successor: Task | None) -> Move:
    task = move.task
    assert task.node_id is not None
    return Move(
        task_id=task.id,
        service_name=view.services[task.service_id].spec.annotations.name,
        slot=task.slot,
        source=task.node_id,
        source_name=get_node_name(view, task.node_id),
        target=move.target,
        target_name=get_node_name(view, move.target),
        successor=None if successor is None else successor.id,
    )
