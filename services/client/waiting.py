"""Waits for a service to converge, and reports its progress after each change.

Invariant: a service isn't reported as converged while the leader has an issue that marks it as unavailable.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection
from swarmbus.client.failure_details import fetch_diagnosis, format_log_notes, last_log_lines
from swarmbus.client.watch import OPENED, Watcher, changes_of
from swarmbus.kit.convergence.tracker import Convergence
from swarmbus.kit.convergence.verdicts import (
    apply_diagnosis,
    choose_diagnosis_delay,
    needs_diagnosis,
)
from swarmbus.kit.messages import control
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.status.progress import IDLE_S, Progress, Stage
from swarmbus.kit.runtime.clock import Clock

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


async def watch_progress(
    connection: ControlConnection,
    service_id: ServiceId,
    *,
    stable_s: float,
    rollback: bool,
    idle_s: float | None = IDLE_S,
    ignore_canary: bool = False,
) -> AsyncGenerator[Progress]:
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
                left_s = choose_diagnosis_delay(progress, now - changed_at)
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
