"""Judges the crashes during a secret's rotation, and during its undoing. The rolling update loop calls this.

A rotation restarts a database together with its clients, so a crash alone doesn't show that the new version is wrong.
Undoing the rotation is costly, because the database may no longer accept the previous password.

A crash is excused if a peer may have been starting. Peers are the services that share a secret with the service, and
those that it depends on. Everything is derived from the tasks, so a new leader reaches the same verdict.

Invariant: no crash is excused later than ``WAIT_MAX_S`` after the start of the update.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

from swarmbus.dispatcher.core.orchestrator.update_progress import Progress, get_active_update_config
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, SlotKey
from swarmbus.dispatcher.core.tasks.lifecycle import is_in_future, may_restart, restart_delay
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS, is_rotating_secrets, is_undoing_rotation
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import get_task_finish_time, is_task_active
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import FailureAction, TaskState
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion, was_running_continuously
from swarmbus.kit.state.transaction_checks import is_being_updated

CRASHES_MAX: Final = 3
"""The number of crashes in a slot from which one without an excuse counts as a failure."""
SHARED_START_S: Final = 120.0
"""How long after the start of a rotation its other services excuse a crash, whatever their state."""
PEER_START_S: Final = 90.0
"""How long a peer's task may need to serve once it runs. Without a health check, it runs before it's ready."""
WAIT_MAX_S: Final = 600.0
"""The limit for excuses, and for the start of a crashed task's replacement."""
RESTART_DELAY_MAX_S: Final = 60.0
"""With a longer restart delay, a slot doesn't get further attempts after a crash without an excuse."""
RETRY_S: Final = 15.0
"""The delay after an excused crash before the update starts a task that the restart policy doesn't."""
FIRST_WATCH_MAX_S: Final = 15.0
"""The longest time for which the other slots wait to see whether the first new task crashes."""


def tolerates_crashes(service: Service) -> bool:
    return is_rotating_secrets(service) or is_undoing_rotation(service)


class CrashVerdict:
    """The verdict on an update's failed tasks at one moment. Unless it ``tolerates_crashes``, all of them count."""

    def __init__(self, view: PlannerView, service: Service, progress: Progress, now: float) -> None:
        self._view, self._service, self._now = view, service, now
        self._config = get_active_update_config(service)
        self.wakes: list[float] = []
        """When to judge again. Until the list is empty, the update starts no other slot and doesn't complete."""
        self.retries: list[SlotKey] = []
        """The slots that need a new task now, although the restart policy gives them none."""
        self.failure_ratio = progress.failure_ratio
        self.failed_task: TaskId | None = None
        if not tolerates_crashes(service):
            self.failed_task = progress.last_failed_task_id() if self.failure_ratio else None
            return
        failures = 0
        for slot, failed in progress.iter_failed_slots():
            if failed and self._has_slot_failed(slot, failed):
                failures, self.failed_task = failures + len(failed), failed[-1].id
        self.failure_ratio = failures / max(1, progress.touched + progress.remaining_slot_count)
        if is_rotating_secrets(service) and progress.remaining_slot_count and progress.first_done:
            self._wait_until(progress.first_done + min(self._config.monitor_s, FIRST_WATCH_MAX_S))

    def _wait_until(self, at: float) -> bool:
        """Hold the update until a time. Return False if that time has passed."""
        if self._now < at:
            self.wakes.append(at)
        return self._now < at

    def _to_past(self, at: float) -> float:
        """Return a stored time, or 0 if a leader whose clock was ahead set it, so that nothing waits for it."""
        return 0.0 if is_in_future(at, self._now) else at

    def _has_slot_failed(self, slot: SlotKey, failed: Sequence[Task]) -> bool:
        """Return whether a slot's crashes count against the update. While it may recover, hold the update."""
        service, last = self._service, failed[-1]
        tasks = list(self._view.get_slot_tasks(service.id, slot))
        later = [each for each in tasks[tasks.index(last) + 1 :] if each.spec_version == service.spec_version]
        if any(each.status.state is TaskState.COMPLETE or each.status.ran_s > self._config.monitor_s for each in later):
            return False
        if running := [each for each in later if each.status.state is TaskState.RUNNING]:
            self._wait_until(self._to_past(running[0].status.applied_at) + self._config.monitor_s)
            return False
        if last.status.state is TaskState.REJECTED:
            return True
        crashed_at = get_task_finish_time(last)
        is_restarted = may_restart(self._view, last, tasks, self._now)
        is_restarted_soon = is_restarted and restart_delay(service.spec.task.restart, last) <= RESTART_DELAY_MAX_S
        if crashed_at > self._excused_until:
            is_strict = self._config.failure_action is FailureAction.ROLLBACK
            if is_strict or not is_restarted_soon or len(failed) >= CRASHES_MAX:
                return True
        elif not is_restarted_soon and self._may_be_one_shot(tasks):
            return False
        elif not is_restarted and not any(map(is_task_active, (last, *later))):
            if not self._wait_until(crashed_at + RETRY_S):
                self.retries.append(slot)
                self._wait_until(self._now + RETRY_S)
            return False
        since = later[-1].meta.created_at or self._now if later else crashed_at
        return not self._wait_until(self._to_past(since) + WAIT_MAX_S)

    def _may_be_one_shot(self, tasks: Sequence[Task]) -> bool:
        spec, earlier = self._service.spec, (each for each in tasks if each.spec_version != self._service.spec_version)
        return get_permitted_completion(spec) is not Completion.NEVER and not was_running_continuously(spec, earlier)

    @cached_property
    def _excused_until(self) -> float:
        assert self._service.update_status is not None, "the service is being updated"
        started_at = self._to_past(self._service.update_status.started_at)
        return min(max(self._iter_peer_ready_times(started_at), default=0.0), started_at + WAIT_MAX_S)

    def _iter_peer_ready_times(self, started_at: float) -> Iterator[float]:
        secrets = SECRETS.used_by(self._service.spec)
        needed = {each.service.lower() for each in self._service.spec.depends_on}
        for peer in self._view.services.values():
            is_needed, is_sharing = peer.name.lower() in needed, bool(secrets & SECRETS.used_by(peer.spec))
            if peer.id == self._service.id or is_job(peer.spec) or not (is_needed or is_sharing):
                continue
            tasks = self._view.tasks_of_service(peer.id).values()
            active = list(filter(is_task_active, tasks))
            has_restarted = is_being_updated(peer) or any(each.meta.created_at >= started_at for each in active)
            if is_sharing and active and has_restarted:
                yield started_at + SHARED_START_S
            # Otherwise, two services that the new version breaks would keep excusing each other.
            is_crashing = any(
                each.spec_version == peer.spec_version and each.status.state is TaskState.FAILED for each in tasks
            )
            if not is_needed and is_crashing:
                continue
            for task in active:
                if task.status.state is TaskState.RUNNING:
                    yield task.status.applied_at + PEER_START_S
                elif task.status.state >= TaskState.ASSIGNED:
                    yield self._now + PEER_START_S
