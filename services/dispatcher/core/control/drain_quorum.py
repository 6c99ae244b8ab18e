"""Checks whether draining a node would cause a clustered service, such as a replicated database, to lose its quorum.

A service counts as clustered if it has at least three replicas and each replica has its own pinned volume. Such a
replica can't move, so it is down while its node is drained. If a three-member database loses two replicas, it has no
quorum and is unavailable until one returns.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.local_volumes.affinity import find_pinned_node, is_volume_unpinned
from swarmbus.dispatcher.core.planning.control_loop import can_node_keep_tasks
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.liveness import is_node_ready, is_task_running
from swarmbus.kit.model.objects import Node, Service, Task, format_node_name
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.state.view import StoreView, get_task_node

QUORUM_MEMBERS_MIN = 3
"""The number of members that a clustered service needs to tolerate the loss of one."""


def describe_quorum_losses(view: StoreView, node: Node) -> Iterator[str]:
    """Yield one sentence for each service that would lose its quorum if the node were drained."""
    if node.status.state is NodeState.DOWN:
        return
    local_services = {task.service_id: None for task in view.tasks_of_node(node.id).values() if is_task_running(task)}
    for service_id in local_services:
        service = view.services.get(service_id)
        if service is not None and _is_quorum_based_service(view, service):
            yield from _describe_service_quorum_loss(view, service, node)


def _is_quorum_based_service(view: StoreView, service: Service) -> bool:
    spec = service.spec
    if not isinstance(spec.mode, Replicated) or get_desired_replicas(service) < QUORUM_MEMBERS_MIN:
        return False
    return any(
        each.is_slots_own and not is_volume_unpinned(view, spec, each)
        for each in list_slot_volume_mounts(spec, service.id, 1)
    )


def _describe_service_quorum_loss(view: StoreView, service: Service, node: Node) -> Iterator[str]:
    replicas = get_desired_replicas(service)
    running = [task for task in view.tasks_of_service(service.id).values() if is_task_running(task) and task.slot]
    left = {task.slot for task in running if task.node_id != node.id and _will_task_keep_running(view, task)}
    stopping = sorted({task.slot for task in running if task.node_id == node.id} - left)
    needed = replicas // 2 + 1
    if not stopping or len(left) >= needed:
        return
    name = service.name
    text = f"{name} needs {needed} of its {replicas} slots, and would be left with {len(left)}:"
    local = format_name_list(f"{name}.{slot}" for slot in stopping)
    text += f" {local} {'is' if len(stopping) == 1 else 'are'} on {format_node_name(node)}"
    down = [slot for slot in range(1, replicas + 1) if slot not in left and slot not in stopping]
    if down:
        names = (f"{name}.{slot}{_format_pinned_node_suffix(view, service, slot)}" for slot in down)
        text += f", and {format_name_list(names)} {'is' if len(down) == 1 else 'are'} not running"
    yield text


def _will_task_keep_running(view: StoreView, task: Task) -> bool:
    node = get_task_node(view, task)
    return is_node_ready(node) and can_node_keep_tasks(node)


def _format_pinned_node_suffix(view: StoreView, service: Service, slot: int) -> str:
    pinned_node_id = find_pinned_node(view, service, slot)
    node = None if pinned_node_id is None else view.nodes.get(pinned_node_id)
    return "" if node is None else f" on {format_node_name(node)}"
