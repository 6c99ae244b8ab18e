"""The leader's rules for the traffic holds in a release's status. ``rollout/holds.py`` decides which it has."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.dispatcher.core.planning.control_loop import get_slot_key
from swarmbus.dispatcher.core.releases.control import is_run_by_operator, update_status
from swarmbus.dispatcher.core.tasks.lifecycle import stop_task
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.liveness import is_task_active, is_task_running
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.releases.records import ReleaseRecord, ReleaseStatus, decode_releases, is_active_release
from swarmbus.kit.model.releases.steps import has_step_result
from swarmbus.kit.model.states import FailureAction, UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_text import CHECK_FAILED, with_update_reason
from swarmbus.kit.model.workloads.traffic_holds import TrafficHold
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import BYTES_MAX, OPS_MAX, Op, build_update_op


def save_status(state: StoreState, release_id: ResourceId, status: ReleaseStatus, now: float) -> tuple[Op, ...]:
    """Return the writes that store a release's progress.

    If a release ends with a hold, the same transaction pauses that update. Otherwise, the version that didn't pass its
    check would replace the one that works.
    """
    resource = state.resources.get(release_id)
    if not status.holds or resource is None or not is_active_release(resource):
        return update_status(state, release_id, status, now)
    (record,) = decode_releases([resource])
    holds = tuple(_list_permitted_holds(state, record, status))
    if status.state.is_active:
        return update_status(state, release_id, replace(status, holds=holds), now)
    ops = list(update_status(state, release_id, replace(status, holds=()), now))
    changed = (*_pause_update(state, record, hold) for hold in holds)
    # The release must end even if a transaction can't hold all the tasks.
    free_bytes = BYTES_MAX // 2 - sum(len(op.object) for op in ops)
    for op in map(build_update_op, islice(changed, OPS_MAX - len(ops))):
        if (free_bytes := free_bytes - len(op.object)) < 0:
            break
        ops.append(op)
    return tuple(ops)


def _list_permitted_holds(state: StoreState, record: ReleaseRecord, status: ReleaseStatus) -> Iterator[TrafficHold]:
    """Yield the holds on services that the release's user may change. A hold isn't a request, so nothing else checks it."""
    is_operator = is_run_by_operator(record)
    protection = Protection(state)
    for hold in status.holds:
        service = state.services.get(hold.service_id)
        if service is None or get_stack_name(service) != record.release.stack:
            continue
        if not (is_operator and protection.get_reason("service", service.name)):
            yield hold


def _pause_update(state: StoreState, record: ReleaseRecord, hold: TrafficHold) -> Iterator[Service | Task]:
    """Yield the paused service, and its stopped new tasks. A canary release has its own verdict."""
    service, plan = state.services[hold.service_id], record.unpack_plan()
    update, tasks = service.update_status, list(state.tasks_of_service(service.id).values())
    serving = {get_slot_key(each) for each in tasks if is_task_running(each) and each.spec_version < hold.first_version}
    if (
        update is None
        or update.state not in {UpdateState.UPDATING, UpdateState.PAUSED}
        or update.canary is not None
        or service.spec.update.failure_action is FailureAction.CONTINUE
        or not (serving and hold.has_version(service.spec_version))
        or not any(step.name == service.name and has_step_result(plan, step, service.spec) for step in plan.steps)
    ):
        return
    if update.state is UpdateState.UPDATING:
        reason = UpdateReason(code=ReasonCode.CHECK_FAILED, detail=CHECK_FAILED)
        yield replace(service, update_status=with_update_reason(replace(update, state=UpdateState.PAUSED), reason))
    for task in tasks:
        if is_task_active(task) and hold.has_version(task.spec_version) and get_slot_key(task) in serving:
            yield stop_task(task)
