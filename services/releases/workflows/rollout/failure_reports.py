"""Describes why a service of a release doesn't work, with the output of its task and with hints."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.app import Variable
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.port_responses import PORT_HINT, Reach
from swarmbus.kit.model.releases.records import HintScope, ReleasePlan
from swarmbus.kit.model.releases.remedies import suggest_other_check, suggest_rollback
from swarmbus.kit.model.releases.steps import has_rollback_state, has_step_result
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import RestartCondition, TaskState, UpdateOrder, UpdateState
from swarmbus.kit.model.status.exit_causes import suggest_missing_program_fix
from swarmbus.kit.model.status.progress import Stage
from swarmbus.kit.model.status.reasons import ReasonCode, UpdateReason, describe_reason
from swarmbus.kit.model.status.rejection_remedies import suggest_rejection_fix
from swarmbus.kit.model.status.status_reasons import get_status_reason, get_update_reason
from swarmbus.kit.model.status.status_text import CANARY_FAILED
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_server
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.operations.context import Context
from swarmbus.releases.core.rollout.events import SettingsTarget
from swarmbus.releases.core.rollout.failures import PortFailure, StartupFailed, TaskFailure
from swarmbus.releases.core.rollout.limits import SEARCHED_LINES, get_deadline
from swarmbus.releases.core.rollout.rollback import may_roll_back
from swarmbus.releases.workflows.rollout.server_checks import load_server_checks
from swarmbus.releases.workflows.stack.versions import format_short_image

LINES: Final = 12
"""The number of log lines shown for a failed task. This is enough for an error report in most programming languages."""
JOB_LINES: Final = 50
"""The number of log lines shown for a failed job, whose earlier output shows how far a migration got."""


async def describe_failure(
    context: Context, service: Service, failure: TaskFailure | PortFailure, plan: ReleasePlan
) -> StartupFailed:
    if isinstance(failure, PortFailure):
        return await _describe_port_failure(context, service, failure, plan)
    return await _describe_task_failure(context, service, failure, plan)


async def describe_held_task(context: Context, service: Service, failure: PortFailure, plan: ReleasePlan) -> list[str]:
    """Return the lines that show a new task's errors before its deadline."""
    report = StartupFailed(f"warning: {service.name}: the new task returns errors, so the old version keeps serving")
    with suppress(SwarmError):
        _add_log_lines(report, service.spec, await _fetch_log_lines(context, failure.task_id), plan)
    rollback = suggest_rollback(plan.stack, is_app=plan.is_app)
    report.add_note(f"  hint: if it isn't only starting, cancel this release with {rollback}")
    return [str(report), *report.__notes__]


async def _describe_task_failure(
    context: Context, service: Service, failure: TaskFailure, plan: ReleasePlan
) -> StartupFailed:
    """Return an error with the cause, the task's last output, and the version that runs now."""
    name, progress, status = service.name, failure.progress, service.update_status
    is_rolled_back = (
        status is not None and status.state is UpdateState.ROLLBACK_COMPLETED and progress.stage is Stage.FAILED
    )
    update = UpdateReason() if status is None else get_update_reason(status)
    task_id = await _find_released_task(context, service, failure.task_id, plan)
    lines = await _fetch_log_lines(context, task_id)
    outcome, task = "rolled back" if is_rolled_back else "failed", None
    try:
        task = (await context.client.tasks.get(task_id)).task
    except NotFound:  # The task was removed in the meantime.
        reason = progress.message or "its tasks keep exiting"
    else:
        reason = await _describe_task_exit(context, name, task, lines)
        if update.code is ReasonCode.CANARY_FAILED and progress.stage is Stage.FAILED:
            reason = f"{update.detail}; {reason}"
        elif get_canary_status(service) is not None:
            outcome = CANARY_FAILED
        if task.status.ran_s >= 1 and progress.stage is not Stage.FAILED:
            outcome += f" after {task.status.ran_s:.0f} s"
    error = StartupFailed(
        f"{name}: {outcome}: {reason}" + (f" ({failure.crashes} attempts)" if failure.crashes > 1 else "")
    )
    _add_log_lines(error, _get_released_spec(service, plan), lines, plan, JOB_LINES if progress.job else LINES)
    for hint in _list_task_hints(service, task, plan):
        error.add_note(f"  hint: {hint}")
    if is_rolled_back and progress.desired:
        image = format_short_image(image) if (image := service.spec.task.container.image) else name
        error.add_note(f"{image} is still running, {progress.done} of {progress.desired} tasks")
    elif progress.stage is not Stage.FAILED and _is_restarted(service, task) and not _will_roll_back(plan, name):
        error.add_note(f"without a rollback, the cluster keeps retrying: `swarmctl why {name}` shows the status")
    return error


def _will_roll_back(plan: ReleasePlan, name: str) -> bool:
    return any(step.name == name and step.old is not None and may_roll_back(plan, step) for step in plan.steps)


async def _find_released_task(context: Context, service: Service, task_id: TaskId, plan: ReleasePlan) -> TaskId:
    """Return a failed task of the release's own spec, or else ``task_id``.

    If the cluster rolls a service back to a version that also fails, its diagnosis names a task of that version.
    """
    step = next((each for each in plan.all_steps if each.name == service.name), None)
    if step is None or not has_rollback_state(service) or has_step_result(plan, step, service.spec):
        return task_id
    found = await context.client.tasks.list_with_specs(Filters(service_ids=(service.id,)))
    versions = {
        each.version
        for each in found.specs
        if has_step_result(plan, step, replace(service.spec, annotations=each.annotations, task=each.task))
    }
    own = [each for each in found.tasks if each.spec_version in versions]
    failed = [each for each in own if each.status.state in {TaskState.FAILED, TaskState.REJECTED}]
    if not failed or any(each.id == task_id for each in own):
        return task_id
    return max(failed, key=lambda each: each.meta.created_at).id


def _get_released_spec(service: Service, plan: ReleasePlan) -> ServiceSpec:
    """Return the spec that failed. The service has its previous one again once the cluster rolls it back."""
    return plan.specs.get(service.name, service.spec)


def _is_restarted(service: Service, task: Task | None) -> bool:
    condition, is_complete = (
        service.spec.task.restart.condition,
        task is not None and task.status.state is TaskState.COMPLETE,
    )
    return condition is RestartCondition.ANY or (condition is RestartCondition.ON_FAILURE and not is_complete)


def _list_task_hints(service: Service, task: Task | None, plan: ReleasePlan) -> Iterator[str]:
    if task is None:
        return
    code, check = get_status_reason(task.status).code, service.spec.task.container.health_check
    if code is ReasonCode.NEVER_HEALTHY and check is not None and check.test[:1] == ("TCP",):
        yield PORT_HINT + "; if it needs longer to start, raise the health check's start_period" * plan.has_stack_file
        yield from load_server_checks().list_port_hints(service.spec, f"{task.status.message} {task.status.error}")
    if task.status.state is TaskState.COMPLETE:
        if is_server(service.spec) or not plan.has_stack_file:
            yield "a server must stay in the foreground"
        else:
            yield "if it is meant to run once, set `deploy: {mode: replicated-job}`; a server must stay in the foreground"
    if code is ReasonCode.IMAGE_UNAVAILABLE:
        yield "check the image's name and tag; a private image needs `swarmctl registry login`"
    else:
        yield _suggest_next_step(service, task)


def _suggest_next_step(service: Service, task: Task) -> str:
    if task.status.state is TaskState.REJECTED:
        return str(suggest_rejection_fix(get_status_reason(task.status), service.name))
    return f"run `swarmctl logs {task.id}` for the full output"


async def describe_exit(context: Context, service: Service, task: Task) -> StartupFailed:
    """Return the error for a task that has exited, although its service is meant to keep running."""
    lines = await _fetch_log_lines(context, task.id)
    error = StartupFailed(f"{service.name}: failed: {await _describe_task_exit(context, service.name, task, lines)}")
    _add_log_lines(error, service.spec, lines, None)
    error.add_note(f"  hint: {_suggest_next_step(service, task)}")
    return error


async def _describe_port_failure(
    context: Context, service: Service, failure: PortFailure, plan: ReleasePlan
) -> StartupFailed:
    """Return the error for a task whose response shows that the application doesn't work."""
    result = failure.result
    if host := result.rejected_host:
        error = StartupFailed(
            f"{service.name}: failed: {result}, because the application doesn't allow the host {host}"
        )
        target = SettingsTarget(service, failure.task_id, failure.addresses)
        for hint in await load_server_checks().list_host_hints(context, target, host, plan):
            error.add_note(f"  hint: {hint}")
        return error
    error = StartupFailed(
        f"{service.name}: failed: {result}" + (f", for {failure.waited_s:.0f} s" if failure.waited_s >= 1 else "")
    )
    lines = await _fetch_log_lines(context, failure.task_id)
    _add_log_lines(error, _get_released_spec(service, plan), lines, plan)
    if result.reach is Reach.REFUSED and service.spec.task.driver == "process":
        error.add_note(f"  hint: {PORT_HINT}")
    elif result.reach is Reach.REFUSED:
        error.add_note(
            f"  hint: the application must listen on port {failure.port} of all addresses, not only 127.0.0.1"
        )
    error.add_note(f"  hint: run `swarmctl logs {failure.task_id}` for the full output")
    if result.may_be_starting or result.is_timed_out:
        key = ", or set `x-verify: {timeout: 5m}` for the service" * plan.has_stack_file
        error.add_note(f"  hint: if it needs longer to start, use --timeout{key}")
    elif result.is_server_error and failure.waited_s < get_deadline(service.spec, plan) and plan.has_stack_file:
        error.add_note("  hint: if it returns errors while it starts, set `x-verify: {timeout: 2m}` for the service")
    spec = service.spec
    may_overlap = spec.update.order is UpdateOrder.START_FIRST or spec.update.canary
    if plan.has_stack_file and service.previous_spec is not None and not may_overlap and not spec.task.container.mounts:
        error.add_note("  hint: with `order: start-first`, the old version would have kept serving")
    error.add_note(f"  hint: {suggest_other_check(plan)}")
    return error


async def _fetch_log_lines(context: Context, task_id: str) -> list[str]:
    """Return a task's last lines, without the parts of stack traces that would displace the error message."""
    lines = await context.client.last_log_lines(task_id, SEARCHED_LINES)
    return [line for line in lines if not load_server_checks().is_log_noise(line)]


def _add_log_lines(
    error: StartupFailed, spec: ServiceSpec, lines: Sequence[str], plan: ReleasePlan | None, count: int = LINES
) -> None:
    """Add the last ``count`` lines, and an application's exception and hints from all of them."""
    checks = load_server_checks()
    if is_app_process(spec) and (cause := checks.find_exception(lines)):
        error.add_note(f"  last exception: {cause}")
    for line in list(checks.shorten_tracebacks(lines))[-count:]:
        error.add_note(f"    {line}")
    if is_app_process(spec):
        entries = plan.change.entries if plan and plan.is_partial and plan.change else ()
        if names := ", ".join(sorted(entry.name for entry in entries if isinstance(entry, Variable))):
            error.add_note(
                f"  hint: this release changed {names}, and no code; if the process worked before, check that change"
            )
        for hint in checks.list_log_hints(spec, lines, plan.hint_scope if plan else HintScope()):
            error.add_note(f"  hint: {hint}")


async def _describe_task_exit(context: Context, name: str, task: Task, lines: Sequence[str]) -> str:
    nodes = await context.fetch_node_names()
    node_name = nodes.get(task.node_id, task.node_id) if task.node_id else "no node"
    return f"task {name}.{task.slot or node_name} on {node_name} {_describe_exit(task, lines)}"


def _describe_exit(task: Task, lines: Sequence[str]) -> str:
    """Return the cause of a task's failure. ``lines`` is its last output, which is empty if its node didn't respond in time."""
    status = task.status
    if fix := suggest_missing_program_fix(status, lines[-LINES:], is_app=True):
        return f"exited with code {status.exit_code}: {fix}"
    reason = get_status_reason(status)
    if reason.code is ReasonCode.EXITED or not status.error:
        return f"exited with code {status.exit_code}"
    return f"was {describe_reason(reason)}" if reason.code is ReasonCode.NEVER_HEALTHY else f"failed: {status.error}"
