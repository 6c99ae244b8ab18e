"""Decides which slots of a service with a lease an update may replace now. The rolling update loop calls this.

Such a service is a group of members that tolerates the loss of one, so these rules replace ``parallelism``:

1. Slots without a running task, and those whose task is locked out of the lease, are all replaced immediately.
   Their new tasks may need each other to become healthy, so replacing them one at a time could deadlock.
2. A running task stops only while every other slot is running.
3. The lease holder stops last, so that the lease changes hands only once.

The order is derived again for every decision, because the lease can move while a replacement is being prepared.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.leases.stored import find_lease_holder
from swarmbus.dispatcher.core.orchestrator.update_progress import Progress, TaskSpecMatcher
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, SlotKey, get_slot_key
from swarmbus.dispatcher.core.tasks.replacement import may_still_be_running
from swarmbus.kit.model.liveness import is_node_ready, is_task_active, is_task_running
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.workloads.leases import get_lease_scope, has_lease, is_routed_to_holder
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.state.view import get_task_node, get_task_spec


def find_replaceable_slots(view: PlannerView, service: Service, progress: Progress) -> frozenset[SlotKey] | None:
    """Return the slots whose old task may be replaced now, or None if the service follows the ordinary rules."""
    if not has_lease(service.spec.task):
        return None
    serving = _find_outdated_serving_tasks(view, service)
    if any(_get_task_scope(view, task) is None for task in serving.values()):
        return None  # The update adds the lease, so the old tasks aren't members of a group.
    unfinished = progress.list_unfinished_slots()
    idle = frozenset(slot for slot in unfinished if slot not in serving)
    holder = find_lease_holder(view, service)
    last = None if holder is None else get_slot_key(holder)
    turn = min((slot for slot in unfinished if slot in serving), key=lambda slot: slot == last, default=None)
    if turn is None or idle or progress.delay_deadlines or _describe_missing_slots(view, service, turn):
        return idle
    return frozenset((turn,))


def describe_update_wait(view: PlannerView, service: Service) -> str:
    """Return the slots that must run before an update stops another task, or an empty string if there are none."""
    serving = _find_outdated_serving_tasks(view, service) if has_lease(service.spec.task) else {}
    members = [slot for slot, task in serving.items() if _get_task_scope(view, task) is not None]
    return min((_describe_missing_slots(view, service, slot) for slot in members), key=len, default="")


def _find_outdated_serving_tasks(view: PlannerView, service: Service) -> dict[SlotKey, Task]:
    """Return the running tasks that the update must replace, except those that the current spec locks out."""
    matcher, scope = TaskSpecMatcher(view, service), get_lease_scope(service.spec.task)
    # A task without a lease keeps its traffic, unless all traffic now goes to the holder.
    scopes = {scope} if is_routed_to_holder(service.spec) else {scope, None}
    return {
        get_slot_key(task): task
        for task in view.tasks_of_service(service.id).values()
        if is_task_running(task) and may_still_be_running(view, task) and not matcher.matches(task)
        if _get_task_scope(view, task) in scopes
    }


def _get_task_scope(view: PlannerView, task: Task) -> str | None:
    template = get_task_spec(view, task)
    return None if template is None else get_lease_scope(template.task)


def _describe_missing_slots(view: PlannerView, service: Service, own: SlotKey) -> str:
    """Name the slots other than ``own`` that aren't known to be running."""
    active = [task for task in view.tasks_of_service(service.id).values() if is_task_active(task)]
    running = {get_slot_key(task) for task in active if _is_known_to_run(view, task)} | {own}
    if missing := {get_slot_key(task) for task in active} - running:
        return ", ".join(sorted(f"{service.name}.{slot}" for slot in missing))
    is_short = isinstance(service.spec.mode, Replicated) and len(running) < get_desired_replicas(service)
    return f"the other slots of {service.name}" if is_short else ""


def _is_known_to_run(view: PlannerView, task: Task) -> bool:
    """After a leader change, the task of the failed leader's node still appears to be running, so the node must be ready."""
    node = get_task_node(view, task)
    return is_task_running(task) and is_node_ready(node)
