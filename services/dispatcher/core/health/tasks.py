"""Explains why a task has not reached its desired state."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_full_task_name
from swarmbus.dispatcher.core.health.health_part import get_system_task_health
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.health.remedies import (
    JOB_REMEDY,
    REDEPLOY_REMEDY,
    format_restart_command,
    has_deployments,
    suggest_exit_fix,
    suggest_registry_login,
)
from swarmbus.dispatcher.core.health.volume_issues import diagnose_volume_node
from swarmbus.dispatcher.core.local_volumes.affinity import is_waiting_for_pinned_node
from swarmbus.dispatcher.core.local_volumes.problems import (
    diagnose_volume_wait,
)
from swarmbus.dispatcher.core.orchestrator.lost_nodes import ORPHAN_AFTER_S
from swarmbus.dispatcher.core.orchestrator.restart import job_reschedule_time
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, get_slot_key
from swarmbus.dispatcher.core.tasks import lifecycle as tasks
from swarmbus.dispatcher.core.tasks.dependencies import describe_unmet_dependencies, list_unmet_dependencies
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_slot_eligible
from swarmbus.dispatcher.core.tasks.exit_reason import describe_exit
from swarmbus.kit.model.liveness import (
    get_task_finish_time,
    is_node_ready,
    is_task_active,
    is_task_on_node,
    is_task_running,
)
from swarmbus.kit.model.objects import Node, Service, Task, format_node_name, get_stack_name
from swarmbus.kit.model.paused_activities import Activity, format_resume_command
from swarmbus.kit.model.releases.remedies import suggest_scaling
from swarmbus.kit.model.specs import Dependency, is_job
from swarmbus.kit.model.states import DependencyCondition, RestartCondition, TaskState
from swarmbus.kit.model.status.health_summary import STEADY_S
from swarmbus.kit.model.status.issues import Issue, as_final
from swarmbus.kit.model.status.node_conditions import ENGINE_DRIVER, is_engine_down
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy, get_remedy, host_command, suggest, swarmctl
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.syntax.time_format import format_age
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_completion,
    get_permitted_completion,
    has_exited_as_planned,
    is_migration,
)
from swarmbus.kit.model.workloads.one_off_tasks import is_detached
from swarmbus.kit.model.workloads.spec_equivalence import is_same_code
from swarmbus.kit.state.view import get_task_node, get_task_spec

EXITED_WITH_ZERO = "exited with code 0"
CRASH_LOOP_ATTEMPTS_MIN = 3
"""After this many consecutive early exits, a running task counts as stable only after ``STEADY_S`` seconds."""
RECONNECT_REPORT_S: Final = 10.0
"""The time within which a reconnected node reports the tasks that exited while it was disconnected."""
OUTLIVED_S: Final = 600.0
"""How long the other replicas of a one-shot service can run after one of them has finished."""
WORKER_OUTLIVED_S: Final = 15.0
"""The same for a replicated service that restarts on failure, which is the usual setup of workers."""
_AGENT_STEPS = {
    TaskState.ASSIGNED: "the agent to accept the task",
    TaskState.ACCEPTED: "the agent to prepare the task",
    TaskState.PREPARING: "the node to prepare the task (images, files, ports)",
    TaskState.READY: "the agent to start the task",
    TaskState.STARTING: "the task to start and pass its health check, if it has one",
}


def diagnose_task(view: PlannerView, task: Task, placements: PlacementAnalyzer, now: float) -> Issue | None:
    service = view.services.get(task.service_id)
    state = task.status.state
    if service is None:
        return _build_task_finding(
            view,
            task,
            "cleanup: the service was removed, so the task is removed after it stops",
            since=task.status.timestamp,
        )
    if is_detached(service.spec) and state >= TaskState.RUNNING:
        return _describe_detached_command(view, service, task)
    if state.terminal:
        return _diagnose_terminated_task(view, service, task, now)
    if not is_task_active(task):
        return _diagnose_stopping_task(view, task)
    held = diagnose_volume_wait(view, service, task)
    if held is None and state is TaskState.PENDING and task.node_id is not None:
        held = diagnose_volume_node(view, service, task, placements)
    if held is not None and (state < TaskState.ASSIGNED or is_waiting_for_pinned_node(view, task)):
        found = _build_task_finding(
            view, task, held.waits_for, since=held.since or task.meta.created_at, remedy=held.remedy
        )
        return replace(found, volume=held.volume, is_idle=True, needs_user=held.needs_user)
    if state is TaskState.NEW:
        return _diagnose_new_task(view, service, task)
    if (
        state is TaskState.PENDING
        and (outage := get_system_task_health(service).find_outage(view, service)) is not None
    ):
        found = _build_task_finding(view, task, outage.waits_for, since=outage.since, remedy=get_remedy(outage))
        return replace(found, is_idle=True, needs_user=outage.needs_user)
    if state is TaskState.PENDING:
        return _diagnose_pending_task(view, task, placements)
    return _diagnose_assigned_task(view, service, task, now)


def _describe_detached_command(view: PlannerView, service: Service, task: Task) -> Issue:
    state = task.status.state
    if state is TaskState.RUNNING:
        stop = suggest_scaling(get_stack_name(service), (service.name,), "0", is_app=True)
        remedy = suggest("wait, or stop it with ", stop)
        return _build_task_finding(view, task, "the command to exit", since=get_task_finish_time(task), remedy=remedy)
    if state is TaskState.COMPLETE:
        return as_final(_build_task_finding(view, task, f"the command {EXITED_WITH_ZERO}"))
    text = f"the command failed: {describe_exit(task) or 'its node stopped it'}"
    return replace(as_final(_build_task_finding(view, task, text, failed=task)), needs_user=True)


def _diagnose_new_task(view: PlannerView, service: Service, task: Task) -> Issue:
    since = task.meta.created_at
    if not tasks.is_endpoint_allocated(service):
        wanted = "a free published port in the range 30000–32767"
        remedy = suggest("specify a port, or remove services that publish ports")
        if tasks.get_virtual_ip_networks(service.spec):
            wanted += f", or a free address in {_format_network_names(view, service)}"
            remedy = suggest(remedy, "; create a larger network")
        return _build_task_finding(view, task, wanted, since=since, remedy=remedy)
    reasons = describe_unmet_dependencies(view, service)
    if reasons:
        remedy = _suggest_dependency_fix(view, service, list_unmet_dependencies(view, service)[0])
        return _build_task_finding(view, task, "; ".join(reasons), since=since, remedy=remedy)
    reason = get_status_reason(task.status)
    if reason.code is ReasonCode.WAITING_FOR_ADDRESS:
        wanted, remedy = f"a free address in network {reason.subject}", suggest("use a network with a larger subnet")
        return _build_task_finding(view, task, wanted, since=since, remedy=remedy)
    if reason.code is ReasonCode.WAITING:
        return _build_task_finding(view, task, reason.detail, since=since)
    return _build_task_finding(view, task, "the allocator to process the task", since=since)


def _suggest_dependency_fix(view: PlannerView, service: Service, dependency: Dependency) -> Remedy:
    awaited = view.find_service_by_name(dependency.service)
    if awaited is not None and is_app_process(service.spec) and can_dependency_be_met(view, dependency):
        return suggest("see ", swarmctl("why", awaited.name))
    remove = suggest(
        "remove the dependency with ", swarmctl("service update --depends-on-rm", dependency.service, service.name)
    )
    if awaited is None:
        return suggest(f"create service {dependency.service}, or ", remove)
    return (
        suggest(f"get service {awaited.name} to run, or ", remove)
        if can_dependency_be_met(view, dependency)
        else remove
    )


def can_dependency_be_met(view: PlannerView, dependency: Dependency) -> bool:
    """Return whether the service that a dependency names exists, and can complete if it must."""
    awaited = view.find_service_by_name(dependency.service)
    return awaited is not None and (
        dependency.condition is not DependencyCondition.COMPLETED
        or get_permitted_completion(awaited.spec) is not Completion.NEVER
    )


def _format_network_names(view: PlannerView, service: Service) -> str:
    found = (view.networks.get(target) for target in tasks.get_virtual_ip_networks(service.spec))
    return ", ".join(network.name for network in found if network is not None)


def _diagnose_pending_task(view: PlannerView, task: Task, placements: PlacementAnalyzer) -> Issue:
    since = task.meta.created_at
    placement = placements.of(task)
    if placement is None:
        return _build_task_finding(view, task, "its template, which is missing", since=since)
    if placement.eligible_count:
        message = f"the scheduler to process the task: {placement.eligible_count} nodes are eligible"
        return _build_task_finding(view, task, message, since=since)
    if not placement.rejections:
        where = "the cluster has no nodes" if task.node_id is None else f"{task.node_id} was removed"
        return _build_task_finding(
            view, task, f"a node: {where}", since=since, remedy=suggest("add nodes to the cluster")
        )
    found = _build_task_finding(view, task, "a suitable node", since=since, remedy=get_remedy(placement.rejections[0]))
    return replace(found, refusals=placement.rejections, nearest=placement.nearest, is_idle=True)


_RESTART_NODE_REMEDY: Final = "restart the node; remove it only if the node and its data are permanently lost"


def _diagnose_assigned_task(view: PlannerView, service: Service, task: Task, now: float) -> Issue | None:
    state, since = task.status.state, get_task_finish_time(task)
    node = get_task_node(view, task)
    if not is_node_ready(node):
        message = _describe_node_wait(node, task)
        if (until := job_reschedule_time(view, task, now)) > now:
            message += f"; a replacement starts from scratch in {until - now:.0f} s"
        return _build_task_finding(view, task, message, since=since, remedy=suggest(_RESTART_NODE_REMEDY))
    if (found := diagnose_engine_wait(view, task, node)) is not None:
        return replace(found, is_idle=True)
    if task.desired_state is TaskState.READY and state <= TaskState.READY:
        return _why_start_delayed(view, service, task, now)
    if state is TaskState.RUNNING:
        if task.attempt < CRASH_LOOP_ATTEMPTS_MIN or now - since > STEADY_S:
            return None
        ended = [
            each for each in view.get_slot_tasks(task.service_id, get_slot_key(task)) if each.status.state.terminal
        ]
        if ended and has_exited_as_planned(service, ended[-1]):
            return None
        how = (describe_exit(ended[-1]) or EXITED_WITH_ZERO) if ended else ""
        message = f"the task to stay up: {task.attempt} previous tasks exited early" + (
            f", most recently: {how}" if how else ""
        )
        return _build_task_finding(view, task, message, since=since, failed=ended[-1] if ended else None)
    if state is TaskState.STARTING and tasks.is_standalone_container_task(view, task):
        return None  # There is nothing to report, because the user hasn't started the container yet.
    if (wait := get_status_reason(task.status)).code is ReasonCode.VOLUME_IN_USE:
        wanted = f"exclusive access to volume {wait.subject}: {wait.detail}"
        found = _build_task_finding(view, task, wanted, since=since, remedy=suggest(wait.remedy))
        return replace(found, volume=wait.subject, is_idle=True)
    if wait.code is ReasonCode.CONNECTIONS_OPEN:
        wanted = f"a node that can block its connections in this rehearsal ({wait.detail})"
        remedy = suggest("to let all tasks reach real systems, run ", format_resume_command(Activity.CONNECTIONS))
        return replace(
            _build_task_finding(view, task, wanted, since=since, remedy=remedy), is_idle=True, needs_user=True
        )
    error = f" ({task.status.error})" if task.status.error else ""
    return _build_task_finding(
        view, task, _AGENT_STEPS[state] + error, since=since, failed=last_failed_predecessor(view, task)
    )


def diagnose_engine_wait(view: PlannerView, task: Task, node: Node) -> Issue | None:
    """Return a finding if a task is a container on a node whose Docker engine is down."""
    template = get_task_spec(view, task) if is_engine_down(node) else None
    if template is None or template.task.driver != ENGINE_DRIVER:
        return None
    name = format_node_name(node)
    remedy = suggest(f"start Docker on {name}, such as with ", host_command("systemctl start docker"))
    return _build_task_finding(view, task, f"a running Docker engine on node {name}", remedy=remedy)


def list_predecessors(view: PlannerView, task: Task) -> list[Task]:
    """Return the other tasks in a task's slot, the newest first.

    A version that was rolled back can have the newest task, but its failure is unrelated to the current version.
    """
    slot, service = view.get_slot_tasks(task.service_id, get_slot_key(task)), view.services.get(task.service_id)

    def is_current(each: Task) -> bool:
        template = get_task_spec(view, each)
        return service is None or template is None or is_same_code(template, service.spec)

    others = (each for each in reversed(slot) if each.id != task.id)
    return [each for each in others if each.spec_version == task.spec_version or is_current(each) == is_current(task)]


def last_failed_predecessor(view: PlannerView, task: Task) -> Task | None:
    """Return the last failed task in the same slot. Its logs explain the failure even after it has been replaced."""
    earlier = list_predecessors(view, task) if task.attempt else ()
    return next((each for each in earlier if each.status.state is TaskState.FAILED), None)


def _why_start_delayed(view: PlannerView, service: Service, task: Task, now: float) -> Issue:
    """Explain why a replacement task can't start yet."""
    slot = view.get_slot_tasks(task.service_id, get_slot_key(task))
    before = [other for other in slot if other.id != task.id and not tasks.is_staged(other)]
    stopping = [other for other in before if is_task_on_node(other)]
    since = task.meta.created_at
    if stopping:
        return _build_task_finding(view, task, f"task {stopping[-1].id} in the same slot to stop", since=since)
    before = [other for other in before if other.spec_version == task.spec_version or tasks.has_run(other)]
    delay_s = tasks.restart_delay(tasks.get_restart_policy(view, before[-1]), before[-1]) if before else 0.0
    left = f"the next attempt in {max(0.0, since + delay_s - now):.1f} s"
    if before and before[-1].status.state in {TaskState.FAILED, TaskState.REJECTED}:
        last, times = before[-1], "" if task.attempt < 2 else f" {task.attempt} times in a row"
        if (node := _node_down_at_exit(view, last)) is not None:
            return _build_task_finding(
                view, task, f"{left}: the previous task exited while node {node.name} was down", since=since
            )
        remedy = suggest_exit_fix(service, last)
        if get_completion(service.spec, before) is Completion.PERIODIC and not is_job(service.spec):
            remedy = suggest(remedy, "; to run it before its next run is due, run ", format_restart_command(service))
        message = ", ".join(filter(None, (f"{left}: the task failed{times}", describe_exit(last))))
        return _build_task_finding(view, task, message, since=since, remedy=remedy, failed=last)
    if before and has_exited_as_planned(service, before[-1]):
        return _build_task_finding(view, task, f"its next run, in {format_age(max(0.0, since + delay_s - now))}")
    if before and before[-1].status.state is TaskState.COMPLETE:
        return _build_task_finding(
            view,
            task,
            f"{left}: the process {EXITED_WITH_ZERO}",
            since=since,
            remedy=suggest_exit_fix(service, before[-1]),
        )
    return _build_task_finding(view, task, left, since=since, remedy=suggest("use a shorter restart delay"))


def _node_down_at_exit(view: PlannerView, task: Task) -> Node | None:
    """Return the task's node if it was down when the task exited, as in a power outage. The task is not at fault."""
    node = get_task_node(view, task)
    if not is_node_ready(node):
        return None
    known_for_s = task.status.applied_at - node.status.since
    return node if 0 <= known_for_s <= min(RECONNECT_REPORT_S, task.status.ran_s) else None


def _diagnose_stopping_task(view: PlannerView, task: Task) -> Issue | None:
    node = get_task_node(view, task)
    since = task.meta.updated_at
    reason = f" ({task.reason})" if task.reason else ""
    if task.status.state < TaskState.ASSIGNED:
        return _build_task_finding(
            view, task, "the task reaper to remove the task, which is no longer needed", since=since
        )
    if not is_node_ready(node):
        hours = ORPHAN_AFTER_S / 3600
        message = f"{_describe_node_wait(node, task)}, or for a timeout of {hours:g} hours; until then, the task may still be running"
        return _build_task_finding(
            view, task, message, since=since, remedy=suggest("remove the node if it is permanently lost")
        )
    return diagnose_engine_wait(view, task, node) or _build_task_finding(
        view,
        task,
        f"the task to stop{reason}: connections are drained first, then the stop grace period applies",
        since=since,
    )


def is_finished_work(view: PlannerView, service: Service, task: Task, now: float) -> bool:
    """Return whether a task of a service that isn't a job exited as planned, and no client or workload lacks it."""
    is_planned = not is_job(service.spec) and has_exited_as_planned(service, task)
    return is_planned and not service.spec.endpoint.ports and not is_outlived(view, task, now)


def is_outlived(view: PlannerView, task: Task, now: float) -> bool:
    """Return whether other replicas keep running long after a task's exit, as workers do but one-time work doesn't."""
    exited_at = get_task_finish_time(task)
    is_like_worker = bool(task.slot) and tasks.get_restart_policy(view, task).condition is RestartCondition.ON_FAILURE
    is_overdue = now - exited_at > (WORKER_OUTLIVED_S if is_like_worker else OUTLIVED_S)
    others = view.tasks_of_service(task.service_id).values() if is_overdue else ()
    return any(is_task_running(each) and each.meta.created_at <= exited_at for each in others)


def _diagnose_terminated_task(view: PlannerView, service: Service, task: Task, now: float) -> Issue | None:
    siblings = view.get_slot_tasks(task.service_id, get_slot_key(task))
    others = (other for other in siblings if other.id != task.id and other.job_iteration >= task.job_iteration)
    successors = [other for other in others if is_task_active(other)]
    is_job_done = task.status.state is TaskState.COMPLETE and task.desired_state is TaskState.COMPLETE
    if is_job_done or (not successors and is_finished_work(view, service, task, now)):
        return None
    since = get_task_finish_time(task)
    ended = ", ".join(filter(None, ("the task stopped", describe_exit(task))))
    if (
        task.reason == tasks.IDLE_REASON
    ):  # A task that had failed earlier has this reason if it was the newest in its slot.
        text = ended if task.status.error else "the task stopped because its service was idle"
    elif task.reason:
        text = f"the task was evicted from its node ({task.reason})"
    elif successors:
        text = f"{ended}; task {successors[-1].id} replaced it"
    elif siblings and siblings[-1].id != task.id:
        text = f"{ended}; newer tasks replaced it"
    elif task.desired_state >= TaskState.REMOVE:
        return _build_task_finding(view, task, "the task reaper to remove the task", since=since)
    elif not is_slot_eligible(view, service, get_slot_key(task)):
        text = f"{ended}; its node is down, drained, or no longer suitable"
    elif tasks.may_restart(view, task, siblings, now):
        text = f"{ended}; it is about to be replaced"
    else:
        remedy = _suggest_restart_fix(view, service, task)
        if (node := _node_down_at_exit(view, task)) is not None:
            ended = f"the task exited while node {node.name} was down"
            remedy = suggest("run ", format_restart_command(service), " to restart it")
        text = f"{ended}; {_explain_no_restart(view, task)}"
        found = as_final(_build_task_finding(view, task, text, since=since, remedy=remedy, failed=task))
        # In a service that runs once, the other tasks may be about to complete too.
        return replace(found, needs_user=not has_exited_as_planned(service, task))
    return as_final(_build_task_finding(view, task, text, since=since))


def _explain_no_restart(view: PlannerView, task: Task) -> str:
    policy = tasks.get_restart_policy(view, task)
    if policy.condition is RestartCondition.NONE:
        return "its restart policy is none"
    if task.status.state is TaskState.COMPLETE:
        return "its restart policy is on-failure"
    return f"all {policy.max_attempts} restart attempts have been used"


def _suggest_restart_fix(view: PlannerView, service: Service, task: Task) -> Remedy:
    restart = suggest("run ", format_restart_command(service))
    if task.status.state is TaskState.COMPLETE:
        return suggest(restart, f" to restart it; {JOB_REMEDY}")
    code, is_deployed = get_status_reason(task.status).code, has_deployments(view, service)
    redeploy = (
        suggest("fix the cause, then run ", host_command("swarmctl deploy"), " again")
        if is_app_process(service.spec)
        else suggest(REDEPLOY_REMEDY)
    )
    # An update of only the migration wouldn't deploy the services that were waiting for it.
    if is_deployed and is_migration(service, view.tasks_of_service(service.id).values()):
        return suggest(redeploy, suggest_registry_login(service, task))
    if code in {ReasonCode.IMAGE_UNAVAILABLE, ReasonCode.OUT_OF_MEMORY}:
        return suggest(suggest_exit_fix(service, task), "; to try again without a change, ", restart)
    if is_deployed or is_app_process(service.spec):
        return suggest(redeploy, "; to try again without a change, ", restart)
    return suggest("fix the cause, then ", restart)


def _describe_node_wait(node: Node | None, task: Task) -> str:
    if node is None:
        return f"node {task.node_id}, which was removed from the cluster"
    return f"node {format_node_name(node)}, which is {format_node_state(node).lower()}, to reconnect"


def _build_task_finding(
    view: PlannerView,
    task: Task,
    waits_for: str,
    *,
    since: float = 0.0,
    remedy: Remedy = NO_REMEDY,
    failed: Task | None = None,
) -> Issue:
    """Build a finding for a task. ``failed`` is the task whose logs may explain the failure."""
    state = f"{task.status.state.name.lower()}, desired {task.desired_state.name.lower()}"
    return Issue(
        about=f"task {format_full_task_name(view, task)}",
        state=state,
        waits_for=waits_for,
        since=since,
        **remedy.fields,
        failed_task="" if failed is None else failed.id,
    )
