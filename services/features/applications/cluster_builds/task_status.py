"""Derives the status of builds from their tasks. Does no I/O."""

from __future__ import annotations

from swarmbus.dispatcher.core.planning.control_loop import can_node_keep_tasks
from swarmbus.dispatcher.core.tasks.replacement import may_still_be_running
from swarmbus.features.applications.cluster_builds.build_spec import BuildClaim, list_builds
from swarmbus.features.applications.cluster_builds.messages import DURATION_S_MAX, START_TIMEOUT_S, BuildStatus
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.workloads.build_tasks import is_build_task
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.view import StoreView


def list_busy_nodes(state: StoreState) -> set[NodeId]:
    """Return the nodes that have a build, including one that is still stopping."""
    templates = (each for each in state.templates.values() if is_build_task(each.task))
    tasks = (*state.tasks_of_service(each.service_id).values() for each in templates)
    busy = {task.node_id for task in tasks if task.node_id and may_still_be_running(state, task)}
    return busy | {claim.node_id for _, claim in list_builds(state)}


def must_remove(view: StoreView, service: Service, claim: BuildClaim, now: float) -> bool:
    return now - service.meta.created_at > DURATION_S_MAX or not can_node_keep_tasks(view.nodes.get(claim.node_id))


def describe_build(view: StoreView, service: Service, claim: BuildClaim, now: float) -> BuildStatus:
    node = view.nodes.get(claim.node_id)
    if node is None or not can_node_keep_tasks(node):
        return BuildStatus(failure="its node is down or drained", is_temporary=True)
    task = min(view.tasks_of_service(service.id).values(), key=lambda each: each.meta.created_at, default=None)
    state, error = (TaskState.NEW, "") if task is None else (task.status.state, task.status.error)
    failure, is_temporary = "", True
    if task is not None and state.terminal and get_status_reason(task.status).code is ReasonCode.OUT_OF_MEMORY:
        limit = service.spec.task.resources.limits.memory_bytes >> 20
        failure = f"it exceeded its memory limit of {limit} MiB, which is --build-memory or the node's available memory"
        is_temporary = False
    elif task is not None and state.terminal:
        failure, is_temporary = error or "its task has stopped", state is not TaskState.FAILED
    elif state < TaskState.RUNNING and now - service.meta.created_at > START_TIMEOUT_S:
        failure = f"its task did not start within {START_TIMEOUT_S:g} s" + (error and f": {error}")
    return BuildStatus(
        task_id=task.id if task is not None and state is TaskState.RUNNING else None,
        node_name=node.name,
        memory_bytes=service.spec.task.resources.limits.memory_bytes,
        failure=failure,
        is_temporary=is_temporary,
    )
