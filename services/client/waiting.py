"""Waits for a service to converge, and reports its progress after each change.

Invariant: a service isn't reported as converged while the leader has an issue that marks it as unavailable.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection
from swarmbus.client.convergence import Convergence
from swarmbus.client.failure_details import describe_finding, fetch_diagnosis, format_log_notes, last_log_lines
from swarmbus.client.watch import OPENED, Watcher, changes_of
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.messages import control
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import BAD, STEADY_S
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.progress import IDLE_S, Progress, Stage
from swarmbus.kit.runtime.clock import Clock

DIAGNOSE_AFTER_S = 2.0
"""After this long without progress, the client queries the cluster for the cause."""
ACCESS_CHANGE_S = 360.0
"""This is longer than the leader of the largest cluster waits for gateways that don't respond."""
UNAVAILABLE_S = STEADY_S + 5.0
"""How long a service whose tasks all run can remain unavailable before waiting for it fails.

A task that replaced a failed one has recovered by then.
"""
LISTEN_S = 60.0
"""The same limit for running tasks that don't accept connections. Without a health check, they may be starting."""
LARGE_SLOTS_MIN = 100
SKIPPED_BATCHES_MAX = 1000
PAUSE_PER_SLOT_S = 0.0001
"""How long the wait for a service with many tasks collects changes before it judges them."""
_TABLES = ("service", "task", "spec")


class StabilityCheck:
    """Reports a service as CONVERGED only after it has stayed converged for ``stable_s`` seconds.

    The same applies to AWAITING_PROMOTION, so that a canary that exits immediately fails the wait. Jobs are exempt,
    because completed tasks stay completed.
    """

    def __init__(self, clock: Clock, stable_s: float) -> None:
        self._clock = clock
        self._stable_s = stable_s
        self._since: float | None = None

    def judge(self, progress: Progress) -> tuple[Progress, float | None]:
        """Return the progress and the number of seconds until the next check, if one is needed.

        Until the service has been converged for long enough, the returned stage is VERIFYING.
        """
        if progress.job or progress.stage not in {Stage.CONVERGED, Stage.AWAITING_PROMOTION} or self._stable_s <= 0:
            self._since = None
            return progress, None
        now = self._clock.monotonic()
        self._since = now if self._since is None else self._since
        left_s = self._since + self._stable_s - now
        if left_s <= 0:
            return progress, None
        return replace(progress, stage=Stage.VERIFYING), left_s


def describe_interrupted_wait(name: str) -> str:
    return (
        f"stopped waiting; the operation continues in the cluster. Run `swarmctl service ps {name}` to "
        f"see its progress, or `swarmctl why {name}` to see what it is waiting for."
    )


def build_wait_error(progress: Progress) -> SwarmError:
    """Return the error for a service that won't converge."""
    error_type = DeadlineExceeded if progress.is_timed_out else FailedPrecondition
    error = error_type(f"service {progress.name!r} did not converge: {progress.message}")
    for note in progress.notes:
        error.add_note(note)
    return error


def build_timeout_error(name: str, last: Progress | None, timeout_s: float) -> DeadlineExceeded:
    details = "" if last is None else f": {last.done} of {last.desired} tasks are in their desired state"
    reasons = () if last is None else (last.message, *(slot.reason for slot in last.slots))
    details += next((f" ({reason})" for reason in reasons if reason), "")
    return DeadlineExceeded(f"service {name!r} did not converge within {timeout_s:g} s{details}")


async def watch_progress(
    connection: ControlConnection,
    service_id: ServiceId,
    *,
    stable_s: float,
    rollback: bool,
    idle_s: float | None = IDLE_S,
    ignore_canary: bool = False,
) -> AsyncGenerator[Progress, None]:
    """Yield the progress immediately and after each change, until the service converges or fails.

    It also fails if there is no progress for ``idle_s`` because no node is suitable.
    """
    stability = StabilityCheck(connection.clock, stable_s)
    view: Convergence | None = None
    last: Progress | None = None
    last_reported: Progress | None = None
    left_s: float | None = None
    changed_at, skipped = connection.clock.monotonic(), 0
    async with Watcher(connection, control.WatchObjects(tables=_TABLES, service_ids=(service_id,))) as changes:
        while last_reported is None or not last_reported.ended:
            item = await changes.next(timeout_s=left_s)
            if item is OPENED or view is None:
                view = await _load_convergence_tracker(
                    connection, service_id, view, rollback=rollback, ignore_canary=ignore_canary
                )
            elif isinstance(item, control.ObjectEvents):
                for change in changes_of(item):
                    view.absorb(change.action, change.object)
                if changes.has_next and _is_large(last) and (skipped := (skipped + 1) % SKIPPED_BATCHES_MAX):
                    continue
            progress, left_s = stability.judge(view.progress())
            now = connection.clock.monotonic()
            changed_at = changed_at if progress == last and not view.is_canary_running else now
            last = progress
            diagnosed = await _add_diagnosis_to_progress(
                connection, progress, stalled_s=now - changed_at, idle_s=idle_s
            )
            if diagnosed.stage is Stage.WORKING:
                left_s = DIAGNOSE_AFTER_S
            if diagnosed != last_reported:
                yield diagnosed
            last_reported = diagnosed
            if _is_large(progress) and not diagnosed.ended:
                await asyncio.sleep(len(progress.slots) * PAUSE_PER_SLOT_S)


def _is_large(progress: Progress | None) -> bool:
    """Return whether judging the service after each change would take much of the leader's time during a release."""
    return progress is not None and len(progress.slots) >= LARGE_SLOTS_MIN


async def _add_diagnosis_to_progress(
    connection: ControlConnection, progress: Progress, *, stalled_s: float, idle_s: float | None
) -> Progress:
    """Add the findings of ``swarmctl why`` to the progress report if the service has converged, failed, or stalled."""
    if not needs_diagnosis(progress, stalled_s):
        return progress
    reply = await fetch_diagnosis(connection, progress.service_id)
    diagnosed = apply_diagnosis(progress, reply, stalled_s=stalled_s, idle_s=idle_s)
    return await _add_failed_task_logs(connection, diagnosed) if diagnosed.stage is Stage.FAILED else diagnosed


def needs_diagnosis(progress: Progress, stalled_s: float) -> bool:
    is_stalled = progress.stage is Stage.WORKING and stalled_s >= DIAGNOSE_AFTER_S
    return progress.stage in {Stage.CONVERGED, Stage.FAILED} or is_stalled


def apply_diagnosis(progress: Progress, reply: WhyReply, *, stalled_s: float, idle_s: float | None) -> Progress:
    """Return the progress of a service that ``needs_diagnosis``, in view of the leader's issues. Does no I/O."""
    if progress.stage is Stage.CONVERGED:
        return _confirm_convergence(progress, reply, stalled_s=stalled_s, idle_s=idle_s)
    if progress.stage is Stage.FAILED:
        return replace(progress, failed_task=reply.failed_task)
    return _diagnose_stall(progress, reply.findings, is_timed_out=idle_s is not None and stalled_s >= idle_s)


def _confirm_convergence(progress: Progress, reply: WhyReply, *, stalled_s: float, idle_s: float | None) -> Progress:
    """Apply the leader's issues to a service whose tasks are all in their desired state."""
    own = [issue for issue in reply.issues if issue.object_id == progress.service_id]
    blocking = next((issue for issue in own if issue.is_unavailable), None)
    if blocking is not None and not progress.job and not progress.has_finished:
        is_timed_out = idle_s is not None and stalled_s >= (LISTEN_S if blocking.may_be_starting else UNAVAILABLE_S)
        needs_user = any(finding.needs_user and finding.task_name for finding in reply.findings)
        root = next((issue for issue in reply.issues if issue.key == blocking.caused_by), blocking)
        return replace(
            progress,
            stage=Stage.FAILED if needs_user or is_timed_out else Stage.WORKING,
            done=sum(slot.state is TaskState.RUNNING for slot in progress.slots),
            message=blocking.short_text + ("" if root is blocking else f", because {root.text}"),
            notes=(f"to fix: {root.remedy}",),
            is_timed_out=is_timed_out and not needs_user,
            failed_task=reply.failed_task if is_timed_out and not needs_user else "",
        )
    if reply.is_access_change_pending:
        is_timed_out = idle_s is not None and stalled_s >= max(idle_s, ACCESS_CHANGE_S)
        stage, message = (
            Stage.FAILED if is_timed_out else Stage.WORKING,
            "its access controls aren't on every gateway yet",
        )
        return replace(progress, stage=stage, message=message, is_timed_out=is_timed_out)
    # A port can be closed on only some nodes, and a leader of an earlier release reports only findings.
    waits = dict.fromkeys(describe_finding(finding) for finding in reply.findings if finding.port or finding.volume)
    if waits:
        return replace(progress, message=f"but it waits for {'; '.join(waits)}")
    failing = next((issue for issue in own if issue.severity == BAD), None)
    return progress if failing is None else replace(progress, message=f"but {failing.text}")


def _diagnose_stall(progress: Progress, findings: Sequence[Issue], *, is_timed_out: bool) -> Progress:
    """Diagnose a stalled service.

    If no node can run its remaining tasks, return a final stage, which stops the wait.
    """
    idle = [finding for finding in findings if finding.is_idle]
    if not idle:
        return progress
    if not progress.slots and not progress.desired:
        return replace(progress, stage=Stage.CONVERGED, message="no node is eligible yet")
    blocking = next((finding for finding in idle if finding.needs_user or (finding.volume and is_timed_out)), None)
    is_progressing = any(finding.task_name and not finding.is_idle for finding in findings)
    if blocking is not None and not is_progressing:
        return replace(
            progress,
            stage=Stage.FAILED,
            message=f"it waits for {describe_finding(blocking)}",
            notes=(f"to fix: {blocking.remedy}",),
        )
    if is_timed_out:
        return replace(
            progress,
            stage=Stage.FAILED,
            message=f"it waits for {describe_finding(idle[0])}, and will continue when one is available",
            notes=(f"to fix: {idle[0].remedy}",) if idle[0].remedy else (),
        )
    return progress


async def _add_failed_task_logs(connection: ControlConnection, progress: Progress) -> Progress:
    failed = progress.failed_task
    log_lines = await last_log_lines(connection, failed) if failed else ()
    return replace(progress, notes=(*format_log_notes(failed, log_lines), *progress.notes))


async def _load_convergence_tracker(
    connection: ControlConnection,
    service_id: ServiceId,
    earlier: Convergence | None,
    *,
    rollback: bool,
    ignore_canary: bool,
) -> Convergence:
    service = await connection.call(control.GET_SERVICE, control.GetRequest(ref=service_id))
    filters = control.Filters(service_ids=(service_id,))
    tasks = await connection.call(control.LIST_TASKS, control.ListRequest(filters=filters))
    canary_spec = None if earlier is None else earlier.canary_spec
    return Convergence(
        service.service,
        tasks.tasks,
        tasks.specs,
        rollback=rollback,
        ignore_canary=ignore_canary,
        canary_spec=canary_spec,
    )
