"""Checks that jobs and scheduled runs execute exactly once: a completed slot gets no further task, and each due time
starts one run.

A new spec of a scheduled job applies to its next run, so the current run may continue with the old one. A partitioned
node may finish a task that was abandoned in the meantime. That can't be prevented, and doesn't count as a second run.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.planning.control_loop import get_slot_key
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import GlobalJob, ReplicatedJob
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import StoreState
from tests.sim.promise import Checker
from tests.sim.reference import Commit

MINUTE_S = 60.0


class Jobs(Checker):
    """Checks the start of each run and each new task of a job."""

    promise = "jobs and scheduled runs happen exactly once"

    def __init__(self) -> None:
        self._limits: dict[tuple[ServiceId, int], tuple[int, int]] = {}
        """For each run, the highest completion count and concurrency that any spec allowed during the run."""

    def committed(self, commit: Commit) -> None:
        """Check the runs and tasks that started."""
        created = [event.new for event in commit.events if event.old is None and isinstance(event.new, Task)]
        for event in commit.events:
            if isinstance(event.old, Service) and isinstance(event.new, Service) and is_job(event.new):
                self._compare(event.old, event.new)
            if isinstance(event.new, Service):
                self._allow(event.new)
        for task in created:
            service = commit.state.services.get(task.service_id)
            if service is not None and is_job(service):
                self._check_task(commit.state, service, task)

    def _compare(self, old: Service, new: Service) -> None:
        before, after = old.job_status, new.job_status
        if before == after or after is None:
            return
        iteration = 0 if before is None else before.iteration
        last = 0.0 if before is None else before.last_execution
        if after.iteration != iteration + 1:
            raise self.broken(f"job {new.id} went from run {iteration} to {after.iteration}")
        mode = new.spec.mode
        assert isinstance(mode, ReplicatedJob | GlobalJob)
        if mode.schedule is not None and old.spec_version == new.spec_version:
            if after.last_execution <= last:
                raise self.broken(f"job {new.id} started the run due at {after.last_execution:.0f} after {last:.0f}")
            if after.last_execution % MINUTE_S:
                raise self.broken(
                    f"job {new.id} started a run at {after.last_execution}, which does not match its schedule"
                )

    def _allow(self, service: Service) -> None:
        mode = service.spec.mode
        if isinstance(mode, ReplicatedJob) and service.job_status is not None:
            run = service.id, service.job_status.iteration
            completions, concurrency = self._limits.get(run, (0, 0))
            self._limits[run] = max(completions, mode.total_completions), max(concurrency, mode.max_concurrent)

    def _check_task(self, state: StoreState, service: Service, task: Task) -> None:
        mode, slot_key = service.spec.mode, get_slot_key(task)
        current = [
            other
            for other in state.tasks_of_service(service.id).values()
            if other.job_iteration == task.job_iteration and other.id != task.id
        ]
        for other in current:
            if get_slot_key(other) == slot_key and other.status.state is TaskState.COMPLETE:
                raise self.broken(
                    f"slot {slot_key} of job {service.id} was completed by {other.id} and is run again by {task.id}"
                )
        is_present = service.job_status is not None and task.job_iteration == service.job_status.iteration
        if not isinstance(mode, ReplicatedJob) or not is_present:
            return  # a task of an earlier run may race with the change that started the next run
        completions, concurrency = self._limits[service.id, task.job_iteration]
        if task.slot > completions:
            raise self.broken(f"job {service.id} has a task in slot {task.slot} of {completions}")
        live = [other.id for other in (*current, task) if is_live(other)]
        if len(live) > concurrency:
            raise self.broken(f"job {service.id} runs {', '.join(live)} concurrently; the limit is {concurrency}")


def is_job(service: Service) -> bool:
    """Return whether a service's tasks run to completion."""
    return isinstance(service.spec.mode, ReplicatedJob | GlobalJob)


def is_live(task: Task) -> bool:
    """Return whether a task should run and hasn't stopped."""
    return task.desired_state <= TaskState.COMPLETE and not task.status.state.terminal
