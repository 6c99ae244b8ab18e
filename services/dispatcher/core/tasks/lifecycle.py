"""Task helpers that the control loops share: creating tasks, classifying them, and advancing their desired state.

Invariant: ``desired_state`` only moves forward, and only through ``with_desired_state``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import PlannerView, SlotKey, can_node_keep_tasks, get_slot_key
from swarmbus.kit.model.cluster_specs import OrchestrationConfig
from swarmbus.kit.model.ids import NetworkId, NodeId, TaskId
from swarmbus.kit.model.liveness import get_task_finish_time, is_node_up, is_task_active
from swarmbus.kit.model.objects import Service, Task, TaskStatus, get_job_iteration
from swarmbus.kit.model.specs import (
    DriverConfig,
    RestartPolicy,
    ServiceSpec,
    is_global,
    is_job,
)
from swarmbus.kit.model.states import EndpointMode, PublishMode, RestartCondition, Role, TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_reasons import get_shutdown_reason, get_status_reason
from swarmbus.kit.model.storage.local_volumes import find_local_volume_mounts
from swarmbus.kit.model.workloads.manager_tasks import is_manager_task
from swarmbus.kit.model.workloads.restarts import restart_delay as restart_delay
from swarmbus.kit.model.workloads.scaling import IDLE_REASON as IDLE_REASON
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.state.view import StoreView, get_task_spec

NewId = Callable[[], TaskId]
"""Returns a new task ID."""

FUTURE_TOLERANCE_S = 60.0
"""A timestamp that is further in the future than this is assumed to come from a wrong clock."""
RECOVERED_S = 60.0
"""A task that ran for this long ended a series of failures, unless that keeps happening in a slow crash loop."""
CREATED = "created"
PENDING = "pending task scheduling"
CANARY_ENDED_REASON = "canary ended"
"""The shutdown reason of a canary task that wasn't promoted."""
DRAINED_REASON = "node was drained"
"""The shutdown reason of a task that kept running on a drained node while its replacement started."""
STAGED: Final = TaskState.PREPARING
"""The desired state of a staged task, which an update prepares while the task that it replaces keeps running.

Agents of every release prepare such a task and don't start it. The state isn't READY, because a leader of an earlier
release would then start the task next to the old one, on the same volumes.
"""


def is_standalone_container_task(view: StoreView, task: Task) -> bool:
    """Return whether a task is only a placeholder for a user's standalone container."""
    template = get_task_spec(view, task)
    return template is not None and is_standalone(template.task)


def outlasts_drain(view: StoreView, task: Task) -> bool:
    template = get_task_spec(view, task)
    return template is not None and (is_standalone(template.task) or is_manager_task(template.task))


def is_endpoint_allocated(service: Service) -> bool:
    """Return whether a service's endpoint matches its spec, so that its tasks can be scheduled."""
    wanted, networks = service.spec.endpoint, get_virtual_ip_networks(service.spec)
    if service.endpoint is None:
        return not networks and not any(port.publish_mode is PublishMode.INGRESS for port in wanted.ports)
    return service.endpoint.spec == wanted and networks == tuple(
        each.network_id for each in service.endpoint.virtual_ips
    )


def get_virtual_ip_networks(spec: ServiceSpec) -> tuple[NetworkId, ...]:
    """Return the networks on which a service has a virtual IP."""
    if spec.endpoint.mode is not EndpointMode.VIP:
        return ()
    return tuple(attachment.target for attachment in spec.task.networks)


def get_target_task_state(service: Service) -> TaskState:
    """Return the target state of a service's tasks: RUNNING, or COMPLETE for a job."""
    return TaskState.COMPLETE if is_job(service.spec) else TaskState.RUNNING


def new_task(
    view: PlannerView,
    service: Service,
    slot: SlotKey,
    task_id: TaskId,
    now: float,
    *,
    desired: TaskState | None = None,
    attempt: int = 0,
) -> Task:
    """Return a new task for a slot, based on the current service spec and cluster defaults.

    A task with dependencies, networks, or local volumes stays NEW until the allocator advances it.
    """
    template = service.spec.task
    ready = is_endpoint_allocated(service) and not service.spec.depends_on and not template.networks
    if ready and not is_global(service.spec):
        ready = not any(find_local_volume_mounts(template))
    ready = ready and template.copies is None and not is_manager_task(template)
    status = TaskStatus(
        state=TaskState.PENDING if ready else TaskState.NEW, timestamp=now, message=PENDING if ready else CREATED
    )
    return Task(
        id=task_id,
        service_id=service.id,
        spec_version=service.spec_version,
        slot=slot if isinstance(slot, int) else 0,
        node_id=None if isinstance(slot, int) else NodeId(slot),
        desired_state=get_target_task_state(service) if desired is None else desired,
        status=status,
        job_iteration=get_job_iteration(service),
        attempt=attempt,
        log_driver=_default_log_driver(view, service),
    )


def _default_log_driver(view: PlannerView, service: Service) -> DriverConfig | None:
    if view.cluster is None or service.spec.task.log_driver.name:
        return None
    default = view.cluster.spec.log_driver
    return default if default.name else None


def with_desired_state(task: Task, desired: TaskState, reason: str = "") -> Task:
    """Return the task with its desired state advanced to at least this state."""
    if task.desired_state >= desired:
        return task
    return replace(task, desired_state=desired, reason=reason or task.reason)


def with_task_state(
    task: Task, state: TaskState, now: float, message: str, error: str = "", reason: Reason | None = None
) -> Task:
    """Return the task with a status that the dispatcher sets itself."""
    status = replace(
        task.status, state=state, timestamp=now, message=message, error=error, reason=reason, applied_at=now
    )
    return replace(task, status=status)


def may_have_started(task: Task) -> bool:
    """Return whether a task is starting, running, or has exited. A task that was shut down may never have run."""
    return TaskState.STARTING <= task.status.state <= TaskState.FAILED


def is_staged(task: Task) -> bool:
    return task.desired_state is STAGED


def is_staged_on_same_node(view: PlannerView, task: Task) -> bool:
    """Return whether a task is staged on the node of the task that it replaces, so that the two count as one."""
    return is_staged(task) and any(
        other.node_id == task.node_id and is_task_active(other) and not is_staged(other) and not needs_no_stop(other)
        for other in view.get_slot_tasks(task.service_id, get_slot_key(task))
    )


def has_run(task: Task) -> bool:
    """Return whether a task's program was started, even if it then failed."""
    return task.status.state in {TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED} or task.status.ran_s > 0


def stop_task(task: Task) -> Task:
    """Return a task that is no longer needed. A staged task is removed, because it isn't part of its slot's history."""
    is_unused = is_staged(task) and not task.status.state.terminal
    return with_desired_state(task, TaskState.REMOVE if is_unused else TaskState.SHUTDOWN)


def find_predecessor(tasks: Sequence[Task], task: Task) -> Task | None:
    """Return the task that determines a task's restart delay. ``tasks`` are those of its slot, oldest first.

    Tasks of other versions that never ran are skipped, because an update creates them between a task and its restart.
    So are those that finished first, because the old version can restart while an update's task is staged.
    """
    found, finished_at = None, 0.0
    for other in tasks:
        if other.id == task.id:
            break
        if other.spec_version == task.spec_version:
            found = other
            finished_at = get_task_finish_time(other) if has_run(other) and other.status.state.terminal else 0.0
        elif has_run(other) and not (other.status.state.terminal and get_task_finish_time(other) < finished_at):
            found = other
    return found


def is_stopped_for_sleep(task: Task) -> bool:
    """Return whether a task was shut down because its service scaled to zero, and is retained as history."""
    return task.desired_state is TaskState.SHUTDOWN and task.reason == IDLE_REASON


def needs_no_stop(task: Task) -> bool:
    """Return whether a task has terminated or isn't assigned, so that it doesn't need to be stopped."""
    return task.status.state.terminal or task.status.state < TaskState.ASSIGNED


def is_in_future(stamp: float, now: float) -> bool:
    """Return whether a timestamp is too far in the future, which means that a leader's clock was wrong.

    Callers don't wait for such a timestamp.
    """
    return stamp > now + FUTURE_TOLERANCE_S


def get_task_history_limit(view: PlannerView) -> int:
    """Return the task history limit per slot or job. A negative value means no limit."""
    settings = OrchestrationConfig() if view.cluster is None else view.cluster.spec.orchestration
    return settings.task_history_retention_limit


def get_restart_policy(view: PlannerView, task: Task) -> RestartPolicy:
    spec = get_task_spec(view, task)
    return RestartPolicy() if spec is None else spec.task.restart


def may_restart(view: PlannerView, task: Task, siblings: Sequence[Task], now: float) -> bool:
    """Return whether the restart policy allows replacing a task that exited or lost its node.

    The restart count is the number of other tasks in the slot that have the same spec version and exited on their own.
    The reaper retains enough of them, so no counter is stored and a new leader reaches the same decision. Losing a node
    doesn't use an attempt, because repeated node maintenance would otherwise stop the service permanently.
    """
    policy = get_restart_policy(view, task)
    if policy.condition is RestartCondition.NONE:
        # The condition applies to the application's own exits, but a job with this condition must never run twice.
        is_fault_of_node = was_stopped_by_node(task) or get_shutdown_reason(task).code is ReasonCode.NODE_CONDITION
        return (is_fault_of_node or _lost_directory(task)) and not is_job_task(view, task)
    if task.status.state is TaskState.COMPLETE and (
        policy.condition is RestartCondition.ON_FAILURE or is_job_task(view, task)
    ):
        return False
    if policy.max_attempts == 0 or not exited_on_its_own(task):
        return True
    if not is_job_task(view, task):  # Searching or waiting for a directory uses no attempts.
        if lacked_directory(task) or _lost_directory(task):
            return True
        siblings = [other for other in siblings if not lacked_directory(other) and not _lost_directory(other)]
    kind = (task.spec_version, task.job_iteration)
    before = [
        other
        for other in siblings
        if other.id != task.id and (other.spec_version, other.job_iteration) == kind and exited_on_its_own(other)
    ]
    if policy.window_s > 0:
        failed = get_task_finish_time(task) or now
        before = [other for other in before if failed - policy.window_s <= get_task_finish_time(other) <= failed]
    return len(before) < policy.max_attempts


def exited_on_its_own(task: Task) -> bool:
    """Return whether a task terminated on its own, and not because it was stopped or lost its node."""
    has_exited = task.status.state in {TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED}
    return has_exited and not was_stopped_by_node(task)


def lacked_directory(task: Task) -> bool:
    """Return whether a task never ran, because its node didn't have the data of a bind mount."""
    return bool(task.status.error) and get_status_reason(task.status).code is ReasonCode.DIRECTORY_MISSING


def _lost_directory(task: Task) -> bool:
    """Return whether a task never ran, because the data of a bind mount has disappeared from its node."""
    return bool(task.status.error) and get_status_reason(task.status).code is ReasonCode.DIRECTORY_LOST


def without_directory_attempts(task: Task, siblings: Sequence[Task]) -> Task:
    """Return a task without the attempts that waited for a bind mount's data, if it has run normally since."""
    before = next((earlier for earlier, later in pairwise(siblings) if later.id == task.id), None)
    has_waited = before is not None and (lacked_directory(before) or _lost_directory(before))
    return replace(task, attempt=0) if has_waited and task.status.ran_s >= RECOVERED_S else task


def was_stopped_by_node(task: Task) -> bool:
    """Return whether a task terminated because its container engine stopped or its host restarted."""
    return task.status.state is TaskState.FAILED and get_status_reason(task.status).is_caused_by_node


def is_job_task(view: PlannerView, task: Task) -> bool:
    service = view.services.get(task.service_id)
    return service is not None and is_job(service.spec)


def next_restart_attempt(policy: RestartPolicy, task: Task) -> int:
    """Return the attempt number of a task's replacement. It resets if the task ran long enough."""
    return 0 if task.status.ran_s > policy.delay_max_s else task.attempt + 1


def is_on_unusable_node(view: PlannerView, task: Task) -> bool:
    """Return whether a task must leave its node, because the node is down, drained, or removed.

    A task that moves a volume off a drained node can stay there, and so can a manager's own task.
    """
    if task.node_id is None or can_node_keep_tasks(node := view.nodes.get(task.node_id)):
        return False
    template = get_task_spec(view, task)
    if template is None or not is_node_up(node):
        return True
    if is_manager_task(template.task):
        return node.spec.desired_role is not Role.MANAGER
    return not (template.task.copies is not None and template.task.copies.moves_to)
