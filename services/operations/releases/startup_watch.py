"""Watches a service of a release, and describes why the service failed to start.

The cluster retries a failed task for a long time. A deployment stops waiting once the failure repeats.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from asyncio import TimerHandle
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status.exit_causes import suggest_missing_program_fix
from swarmbus.kit.model.status.legacy_text import CANARY_FAILED, get_status_reason, get_update_reason, parse_task_error
from swarmbus.kit.model.status.progress import Progress, Stage
from swarmbus.kit.model.status.reasons import NO_REASON, ReasonCode, UpdateReason, describe_reason
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.operations.context import Context
from swarmbus.operations.releases.http_check import HttpResult, find_allowed_hosts
from swarmbus.operations.stack.versions import format_short_image

PORT_HINT: Final = "the application must listen on the port in the PORT environment variable"
LINES: Final = 12
"""The number of log lines shown for a failed task. This is enough for an error report in most programming languages."""
JOB_LINES: Final = 50
"""The number of log lines shown for a failed job, whose earlier output shows how far a migration got."""
UNRESPONSIVE_S: Final = 8.0
"""If an application doesn't respond within this time, it may be listening on the wrong port."""
FAILURES_MAX: Final = 3
_COLORS: Final = re.compile(r"\x1b\[[0-9;]*m")
_INTERNAL_FRAME: Final = re.compile(r"\s+at (?:.* \()?node:.*[\d)]$")
_LOG_HINTS: Final = {
    r"(?i)^(?=.*(?<!\w)\.env(?![\w.-])).*(?:not found|no such file|not exist|failed to find|error loading)": (
        ".env is never uploaded; start the application without that file, and set its variables with "
        "`swarmctl env set APP --env-file .env`"
    ),
    r"no such table: ": (
        "each task has its own SQLite database; create its tables in a Procfile line such as "
        "`web: SETUP_COMMAND && START_COMMAND`, and store it on a volume"
    ),
    r'relation "\S+" does not exist': "run the migrations in a Procfile line such as `release: MIGRATE_COMMAND`",
}
"""Hints for errors in a task's output that the application doesn't have on its developer's computer."""


class StartupFailed(FailedPrecondition):
    """A task failed to start. The notes are formatted lines with its output and with hints."""


class TaskCrashed(StartupFailed):
    """A task failed soon after its service had converged."""


class ResponseFailed(StartupFailed):
    """A task runs, but responds to HTTP with a server error or not at all."""


class HostRejected(ResponseFailed):
    """A task runs, but its application doesn't allow the host of its address."""


class ServiceStartupMonitor:
    """Shows the startup progress of one service, and detects tasks that keep failing."""

    def __init__(
        self, context: Context, service: Service, show: Callable[[Progress], None], failures_max: int = FAILURES_MAX
    ) -> None:
        self._failures_max = failures_max
        self._context = context
        self._show = show
        check = service.spec.task.container.health_check
        self._needs_port = check is not None and check.test[:1] == ("TCP",)
        self._is_watched = service.update_status is None or service.update_status.state is UpdateState.COMPLETED
        """Whether to count all task failures. An update handles those at startup, but not those after its monitoring."""
        self._tasks: dict[tuple[int, str], str] = {}
        """The ID of the newest task in each slot, or on each node for tasks without a slot."""
        self._failures: Counter[tuple[int, str]] = Counter()
        self._unresponsive_timer: TimerHandle | None = None
        self.failed_task = ""
        self.last: Progress | None = None

    def show(self, progress: Progress) -> None:
        """Show the progress. Raises FailedPrecondition if a task keeps failing."""
        self.close()
        self.last = progress
        self.failed_task = progress.failed_task
        if progress.stage is Stage.FAILED:
            failed = (each.task_id for each in progress.slots if each.state in {TaskState.FAILED, TaskState.REJECTED})
            self.failed_task = self.failed_task or next(failed, "")
            return
        self._show(progress if progress.ended or "canary" in progress.message else replace(progress, message=""))
        if not progress.job:
            self._check_repeated_failures(progress)
        if self._needs_port and any(slot.state is TaskState.STARTING for slot in progress.slots):
            self._unresponsive_timer = asyncio.get_running_loop().call_later(
                UNRESPONSIVE_S, self._report_unresponsive, progress
            )

    def close(self) -> None:
        """Cancel the timer that reports an unresponsive application."""
        if self._unresponsive_timer is not None:
            self._unresponsive_timer.cancel()

    def _check_repeated_failures(self, progress: Progress) -> None:
        for slot in progress.slots:
            slot_key = (slot.slot, "" if slot.slot else slot.node_id or "")
            before = self._tasks.pop(slot_key, slot.task_id)
            if self._is_watched or (slot.current and slot.state is TaskState.RUNNING):
                self._tasks[slot_key] = slot.task_id
            # Count a failure only if the task was replaced and the slot reports an error.
            if before == slot.task_id or not slot.reason:
                continue
            self._failures[slot_key] += 1
            # The agent waits a long time for a task to become healthy, so one such failure is enough.
            was_never_healthy = parse_task_error(slot.reason).code is ReasonCode.NEVER_HEALTHY
            if self._failures[slot_key] >= self._failures_max or was_never_healthy:
                self.failed_task = before
                raise FailedPrecondition(f"{progress.name} failed to start: {slot.reason}")

    def _report_unresponsive(self, progress: Progress) -> None:
        slots = (
            replace(slot, reason="not responding yet") if slot.state is TaskState.STARTING else slot
            for slot in progress.slots
        )
        self._show(replace(progress, message=PORT_HINT, slots=tuple(slots)))

    async def describe_failure(self) -> StartupFailed:
        """Return an error with the cause, the task's last output, and the version that runs now."""
        assert self.last is not None, "show() was called"
        name, task_id = self.last.name, self.failed_task
        service = await self._context.client.services.get(self.last.service_id)
        is_rolled_back = (
            service.update_status is not None and service.update_status.state is UpdateState.ROLLBACK_COMPLETED
        )
        update = UpdateReason() if service.update_status is None else get_update_reason(service.update_status)
        lines = await _fetch_log_lines(self._context, task_id, JOB_LINES if self.last.job else LINES)
        try:
            task = (await self._context.client.tasks.get(task_id)).task
        except NotFound:  # The task was removed in the meantime.
            reason, cause = self.last.message, NO_REASON
        else:
            reason, cause = await _describe_task_exit(self._context, name, task, lines), get_status_reason(task.status)
            if update.code is ReasonCode.CANARY_FAILED:
                reason = f"{update.detail}; {reason}"
        error = StartupFailed(f"{name}: {'rolled back' if is_rolled_back else 'failed'}: {reason}")
        _add_log_lines(error, lines)
        if self._needs_port and cause.code is ReasonCode.NEVER_HEALTHY:
            error.add_note(f"  hint: {PORT_HINT}; if it needs longer to start, raise the health check's start_period")
        if cause.code is not ReasonCode.IMAGE_UNAVAILABLE:
            error.add_note(f"  hint: run `swarmctl logs {task_id}` for the full output")
        if is_rolled_back and self.last.desired:
            image = format_short_image(image) if (image := service.spec.task.container.image) else name
            error.add_note(f"{image} is still running, {self.last.done} of {self.last.desired} tasks")
        elif self._is_watched and not is_rolled_back and not self.last.job:
            error.add_note(f"the cluster keeps retrying; run `swarmctl why {name}` for the current status")
        return error


async def describe_crash(context: Context, service: Service, task: Task) -> StartupFailed:
    """Return the error for a task that exited soon after its service had converged."""
    lines = await _fetch_log_lines(context, task.id, LINES)
    reason = await _describe_task_exit(context, service.name, task, lines)
    outcome = "failed" if get_canary_status(service) is None else CANARY_FAILED
    kind = TaskCrashed if task.status.state is TaskState.FAILED else StartupFailed
    error = kind(f"{service.name}: {outcome} after {task.status.ran_s:.0f} s: {reason}")
    _add_log_lines(error, lines)
    error.add_note(f"  hint: run `swarmctl logs {task.id}` for the full output")
    return error


async def describe_http_failure(context: Context, service: Service, task_id: str, result: HttpResult) -> ResponseFailed:
    """Return the error for a task whose HTTP response shows that the application doesn't work."""
    if host := result.rejected_host:
        app = service.spec.annotations.labels.get(STACK_LABEL, "APP")
        error: ResponseFailed = HostRejected(
            f"{service.name}: failed: {result}, because the application doesn't allow the host {host}"
        )
        error.add_note(
            f'  hint: add "{host}" to its allowed hosts (in Django, ALLOWED_HOSTS in the settings), and deploy again'
        )
        for name, hosts in (find_allowed_hosts(service.spec) or {"ALLOWED_HOSTS": ""}).items():
            command = f"run `swarmctl env set {app} {name}={shlex.quote(_append_host(hosts, host))}`"
            # `env set` would store a template as literal text.
            error.add_note(
                f"  hint: if it reads them from the variable {name}, {'add it there' if '{{' in hosts else command}"
            )
        error.add_note("  hint: if visitors use only another host name, use --check-path none")
        return error
    error = ResponseFailed(f"{service.name}: failed: {result}")
    _add_log_lines(error, await _fetch_log_lines(context, task_id, LINES))
    if not result.status:
        error.add_note(f"  hint: {PORT_HINT}")
    error.add_note(f"  hint: run `swarmctl logs {task_id}` for the full output")
    error.add_note("  hint: if this result is expected, use --check-path PATH, or --check-path none")
    return error


def _append_host(hosts: str, host: str) -> str:
    """Add a host to a list that has commas or spaces between its items, or is in JSON or Python syntax."""
    if re.fullmatch(r"\[\s*\]", hosts):
        return f'["{host}"]'
    if found := re.fullmatch(r"""(\[.*(["']))[\s,]*\]""", hosts):
        return f"{found[1]},{found[2]}{host}{found[2]}]"
    separator = " " if " " in hosts and "," not in hosts else ","
    return f"{hosts}{separator}{host}" if hosts else host


async def _fetch_log_lines(context: Context, task_id: str, count: int) -> list[str]:
    """Return a task's last lines, without Node.js's internal stack frames, which would displace the error message."""
    lines = (_COLORS.sub("", line) for line in await context.client.last_log_lines(task_id, count + LINES))
    return [line for line in lines if not _INTERNAL_FRAME.match(line)][-count:]


def _add_log_lines(error: StartupFailed, lines: Sequence[str]) -> None:
    for line in lines:
        error.add_note(f"    {line}")
    for pattern, hint in _LOG_HINTS.items():
        if any(re.search(pattern, line) for line in lines):
            error.add_note(f"  hint: {hint}")


async def _describe_task_exit(context: Context, name: str, task: Task, lines: Sequence[str]) -> str:
    nodes = await context.fetch_node_names()
    node_name = nodes.get(task.node_id, task.node_id) if task.node_id else "no node"
    return f"task {name}.{task.slot or node_name} on {node_name} {_describe_exit(task, lines)}"


def _describe_exit(task: Task, lines: Sequence[str]) -> str:
    """Return how a task failed. ``lines`` is its last output, which is empty if its node didn't respond in time."""
    status = task.status
    if fix := suggest_missing_program_fix(status, lines, is_app=True):
        return f"exited with code {status.exit_code}: {fix}"
    reason = get_status_reason(status)
    if reason.code is ReasonCode.EXITED or not status.error:
        return f"exited with code {status.exit_code}"
    return f"was {describe_reason(reason)}" if reason.code is ReasonCode.NEVER_HEALTHY else f"failed: {status.error}"
