"""Checks that canary releases last for all of their steps, and that a bad version never replaces the stable one."""

from __future__ import annotations

from swarmbus.dispatcher.core.planning.control_loop import can_node_keep_tasks
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.workloads.canary import with_stable_spec
from swarmbus.kit.model.workloads.scaling import get_canary_status
from tests.sim.promise import Broken, Checker
from tests.sim.reference import Commit
from tests.sim.traffic import is_bad

NOT_EARLY = "a canary is promoted only after all of its steps"
NOT_PROMOTED = "a bad canary never becomes the stable version"
STABLE_RUNS = "a canary release that isn't promoted stops no stable task"
FAILED_STOPS = "a canary that failed is paused or rolled back"
CLOCK_TOLERANCE = 0.85
"""The leader's clock runs faster than real time while it corrects a clock step."""


class CanaryReleases(Checker):
    def __init__(self) -> None:
        self._started_at: dict[ServiceId, float] = {}

    def committed(self, commit: Commit) -> None:
        for event in commit.events:
            if isinstance(event.old, Service) and isinstance(event.new, Service) and event.new.spec.update.canary:
                self._check_release(event.old, event.new, commit.at)
            elif isinstance(event.old, Task) and isinstance(event.new, Task):
                _check_task_shutdown(commit, event.old, event.new)

    def _check_release(self, old: Service, new: Service, now: float) -> None:
        if is_bad(with_stable_spec(new).spec.task):
            raise Broken(NOT_PROMOTED, f"{new.name} has the update {new.update_status}")
        status = new.update_status
        if status and (
            get_update_reason(status).is_canary_failure_ignored or (status.canary and status.canary.failure)
        ):
            raise Broken(FAILED_STOPS, f"{new.name} has the update {status}")
        if old.spec.task != new.spec.task:
            self._started_at[new.id] = now
        elif get_canary_status(old) is not None and get_canary_status(new) is None:
            elapsed_s = now - self._started_at[new.id]
            if elapsed_s < CLOCK_TOLERANCE * sum(step.duration_s for step in new.spec.update.canary):
                raise Broken(NOT_EARLY, f"{new.name} was promoted after {elapsed_s:.1f} s")


def _check_task_shutdown(commit: Commit, old: Task, new: Task) -> None:
    """Check that a task of the stable version is shut down only because it exited or lost its node."""
    is_stopped = old.desired_state is TaskState.RUNNING and new.desired_state is TaskState.SHUTDOWN
    service, template = commit.state.services.get(new.service_id), commit.state.spec(new.service_id, new.spec_version)
    if not is_stopped or new.status.state is not TaskState.RUNNING or service is None or template is None:
        return
    is_stable = bool(service.spec.update.canary) and template.task == with_stable_spec(service).spec.task
    if is_stable and new.node_id is not None and can_node_keep_tasks(commit.state.nodes.get(new.node_id)):
        raise Broken(STABLE_RUNS, f"task {new.id} of {service.name} was stopped; the update is {service.update_status}")
