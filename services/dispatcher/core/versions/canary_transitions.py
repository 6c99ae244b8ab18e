"""Starts, restarts, and promotes canary releases. Requests and the canary loop share these changes to a service.

Invariants:

- While a release is in progress, the service's previous spec is the stable version, and the two do different work.
- Only a promotion lets the canary version replace the stable tasks.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.tasks.lifecycle import CANARY_ENDED_REASON, with_desired_state
from swarmbus.dispatcher.core.versions.specs import preserve_rollback_target
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.previous_release.status_parsing import is_paused_without_evidence
from swarmbus.kit.model.scaling_specs import CanaryStatus
from swarmbus.kit.model.specs import PortConfig, Replicated, ServiceSpec
from swarmbus.kit.model.states import FailureAction, Protocol, PublishMode, TaskState, UpdateState
from swarmbus.kit.model.status.reasons import UpdateReason
from swarmbus.kit.model.status.status_text import NOT_COMPARED, with_update_reason
from swarmbus.kit.model.workloads.canary import (
    can_abort_update,
    describe_canary_step,
    find_canary_versions,
    is_update_held,
)
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import StoreView

IN_PROGRESS = "update in progress"
STARTING = ": waiting for its tasks to start"
STOPPED_TASKS_MAX = 200
"""The maximum number of canary tasks to stop in the write that ends a release. The loops stop the others afterward."""


def apply_canary_rules(old: Service, new: Service) -> Service:
    """Return a service whose spec was just changed, with its canary release started, restarted, or continued.

    Raises InvalidArgument if the change can't be released as a canary, or would promote a canary as a side effect.
    """
    status, running, steps = new.update_status, get_canary_status(old), new.spec.update.canary
    if status is None or (running is None and not _should_start_canary(old, new)):
        return new
    if running is not None or (is_update_held(old) and can_abort_update(old) and old.previous_spec is not None):
        new = replace(preserve_rollback_target(old, new), update_status=status)
    if running is not None and is_same_work(old.spec, new.spec):
        if not steps:
            hint = f"first run `swarmctl service promote --full {old.name}` or `swarmctl service abort {old.name}`"
            raise InvalidArgument.at("update.canary", "cannot be removed during a canary release", hint=hint)
        if steps == old.spec.update.canary:
            return replace(new, update_status=old.update_status)
        return with_canary_status(new, CanaryStatus(version=running.version), STARTING)
    assert new.previous_spec is not None, "an update has a previous spec"
    if not steps or is_same_work(new.previous_spec, new.spec):
        return new
    _check_ports_reach_stable(new.previous_spec, new.spec)
    return with_canary_status(new, CanaryStatus(version=new.spec_version), STARTING)


def _should_start_canary(old: Service, new: Service) -> bool:
    """Return whether an update has canary steps, changes the tasks, and has stable tasks to compare with."""
    is_rolling_out = can_abort_update(old) and not is_update_held(old)
    if is_rolling_out and old.previous_spec is not None and is_same_work(old.previous_spec, new.spec):
        return False  # A canary would first replace the remaining old tasks with the version that is being withdrawn.
    has_replicas = all(isinstance(each.spec.mode, Replicated) and each.spec.mode.replicas for each in (old, new))
    return bool(new.spec.update.canary) and has_replicas and not is_same_work(old.spec, new.spec)


def _check_ports_reach_stable(stable: ServiceSpec, canary: ServiceSpec) -> None:
    """Raise InvalidArgument if the new ports would leave the stable tasks without traffic."""
    before, after = (
        {(port.target_port, port.protocol) for port in spec.endpoint.ports if port.publish_mode is PublishMode.INGRESS}
        for spec in (stable, canary)
    )
    if before - after and after - before:
        raise InvalidArgument.at(
            "endpoint.ports",
            "a canary release cannot change a target port, because both versions serve the same published port",
            value=str(min(port for port, _ in after - before)),
            hint="make this change without canary steps, for example with --update-canary none",
        )


def with_canary_status(service: Service, canary: CanaryStatus, detail: str, waiting_for_node: str = "") -> Service:
    """Return the service with this canary status, and with a message that describes it unless the update is paused."""
    assert service.update_status is not None
    status = replace(service.update_status, canary=canary)
    if status.state is UpdateState.UPDATING:
        step = describe_canary_step(replace(service, update_status=status))
        status = with_update_reason(status, UpdateReason(detail=step + detail, waiting_for_node=waiting_for_node))
    return replace(service, update_status=status)


def advance_canary(service: Service, *, fully: bool = False, note: str = "") -> Service:
    """Return the service at its next step or, after the last step, handed over to the rolling update loop.

    The share of traffic stays the same until the next step's tasks are running. ``note`` qualifies a final promotion.
    """
    status = service.update_status
    assert status is not None
    assert status.canary is not None
    if not fully and status.canary.step + 1 < len(service.spec.update.canary):
        return with_canary_status(service, replace(status.canary, step=status.canary.step + 1, started_at=0), STARTING)
    reason = UpdateReason(detail=IN_PROGRESS, canary_note=note)
    return replace(service, update_status=with_update_reason(replace(status, canary=None), reason))


def promote_canary(service: Service, *, fully: bool) -> Service:
    """Return the service after a user's promotion. Raises FailedPrecondition if it has no canary or is paused.

    A canary that is paused only for lack of evidence can be promoted, because the user's judgment replaces that.
    """
    status, name = service.update_status, service.name
    if status is None or status.canary is None:
        raise FailedPrecondition(f"service {name!r} has no canary release in progress")
    if is_paused_without_evidence(status):
        service = replace(service, update_status=replace(status, state=UpdateState.UPDATING))
    elif status.state is UpdateState.PAUSED:
        raise FailedPrecondition(
            f"the update of service {name!r} is paused: run `swarmctl service resume {name}` first"
        )
    return advance_canary(service, fully=fully)


def check_can_abort(service: Service) -> None:
    """Raise FailedPrecondition unless a service has an update that can be aborted."""
    status, name = service.update_status, service.name
    if status is None or not is_being_updated(service) or status.on_failure is FailureAction.CONTINUE:
        raise FailedPrecondition(
            f"no update of service {name!r} is in progress; to undo the last one, run `swarmctl service rollback {name}`"
        )
    if not can_abort_update(service):
        raise FailedPrecondition(f"service {name!r} is already being rolled back, or is only rotating a secret")


def stop_abandoned_canary_tasks(view: StoreView, old: Service, new: Service) -> list[Task]:
    """Return the shutdowns of the canary tasks that a rollback or another update abandons.

    Store them together with the service. Otherwise, gateways would briefly treat those tasks as stable tasks. A running
    task isn't stopped if no stable task can take over from it.
    """
    versions = find_canary_versions(old, view.get_spec_versions(old.id))
    if not versions or is_same_work(old.spec, new.spec):
        return []
    active = [task for task in view.tasks_of_service(old.id).values() if is_task_active(task)]
    stable = [task for task in active if task.spec_version not in versions]
    is_stable_running = any(task.status.state is TaskState.RUNNING for task in stable)
    covered = {task.slot for task in stable if is_stable_running}
    abandoned = [
        task
        for task in active
        if task.spec_version in versions and (task.slot in covered or task.status.state is not TaskState.RUNNING)
    ]
    return [with_desired_state(each, TaskState.SHUTDOWN, CANARY_ENDED_REASON) for each in abandoned[:STOPPED_TASKS_MAX]]


def list_analyzed_ports(spec: ServiceSpec) -> list[PortConfig]:
    """Return the ports on which gateways count each version's responses or connections."""
    return [
        port
        for port in get_effective_ports(spec)
        if port.publish_mode is PublishMode.INGRESS and port.protocol is Protocol.TCP
    ]


def has_http_port(spec: ServiceSpec) -> bool:
    return any(port.ingress.http is not None for port in list_analyzed_ports(spec))


def describe_limited_analysis(spec: ServiceSpec) -> str:
    """Return a note on the limits of the analysis if the service has no HTTP port, or else an empty string."""
    if has_http_port(spec):
        return ""
    ports = list_analyzed_ports(spec)
    return f"{NOT_COMPARED}its tasks{' and their connections' if ports else ''}, because it has no HTTP port"
