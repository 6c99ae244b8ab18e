"""Applies the leader's diagnosis to a service's progress, and builds the errors of a wait that fails."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import BAD, STEADY_S
from swarmbus.kit.model.status.issues import Issue, describe_finding
from swarmbus.kit.model.status.progress import Progress, Stage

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


def needs_diagnosis(progress: Progress, stalled_s: float) -> bool:
    is_stalled = progress.stage is Stage.WORKING and stalled_s >= DIAGNOSE_AFTER_S
    return progress.stage in {Stage.CONVERGED, Stage.FAILED} or is_stalled


def choose_diagnosis_delay(progress: Progress, stalled_s: float) -> float:
    """A converged service often waits only for the gateways' acknowledgments, which cause no event, so ask again soon."""
    return min(DIAGNOSE_AFTER_S, 0.1 + stalled_s / 2) if progress.stage is Stage.CONVERGED else DIAGNOSE_AFTER_S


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
    # A port can be closed on only some nodes.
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
