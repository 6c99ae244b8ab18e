"""Keeps a release from stopping a migration that an earlier deployment started. A half-applied one can corrupt data."""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import has_process, is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_completion,
    get_permitted_completion,
    is_server,
    is_unscheduled_job,
    runs_to_completion,
    was_running_continuously,
)
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.releases.core.rollout import limits
from swarmbus.releases.core.rollout.events import Action, Note, Snapshot


class EarlierRuns:
    """The running tasks of one-time services that a plan would replace or remove."""

    def __init__(self, plan: ReleasePlan) -> None:
        self._plan = plan
        self.names = frozenset(
            step.name
            for step in plan.all_steps
            if step.old is not None
            and step.verb is not PlanAction.LEAVE
            and get_permitted_completion(step.old) is Completion.ONCE
            and (step.spec is None or is_unscheduled_job(step.old) or not is_same_work(step.old, step.spec))
        )
        self._awaited: dict[TaskId, str] = {}
        self._deadline = 0.0

    def start(self, now: float, snapshot: Snapshot) -> Iterator[Note]:
        """Select the tasks to wait for, and yield a note for each service that has a running one."""
        self._deadline = now + (self._plan.timeout_s or limits.STALL_S)
        for name in sorted(self.names & snapshot.tasks.keys()):
            spec, tasks = snapshot.services[name].spec, snapshot.tasks[name]
            running = [each for each in tasks if _may_be_migrating(each, spec, snapshot)]
            ended = (each for each in tasks if each.status.state.terminal)
            if not running or (not is_unscheduled_job(spec) and was_running_continuously(spec, ended)):
                continue
            if get_completion(spec, tasks) is Completion.ONCE:
                self._awaited |= dict.fromkeys((each.id for each in running), name)
                yield Note(f"{name} is still running from an earlier deployment; waiting for it to finish")
                yield Note(f"  hint: to stop it instead, {_suggest_stop(name)}")
            elif not is_server(spec) or runs_to_completion(spec, tasks):
                yield _warn_about_stop(name)

    def is_waiting(self, now: float, snapshot: Snapshot, out: list[Action]) -> bool:
        """Return whether a task is still awaited. Raises DeadlineExceeded if it has run for too long."""
        for name in sorted(set(self._awaited.values())):
            running = [each for each in snapshot.tasks.get(name, ()) if each.id in self._awaited and _is_running(each)]
            if any(_may_be_migrating(each, snapshot.services[name].spec, snapshot) for each in running):
                continue
            self._awaited = {task: each for task, each in self._awaited.items() if each != name}
            if running:
                out += [_warn_about_stop(name)]
        if self._awaited and now >= self._deadline:
            name = min(self._awaited.values())
            raise DeadlineExceeded(
                f"no service was changed, because {name} is still running from an earlier deployment",
                hint=f"deploy again when it has finished; to stop it instead, {_suggest_stop(name)}",
            )
        return bool(self._awaited)


def _suggest_stop(name: str) -> str:
    return f"run `swarmctl service rm {name}`, and deploy again"


def _warn_about_stop(name: str) -> Note:
    return Note(f"warning: {name} is still running from an earlier deployment, and this one stops it")


def _may_be_migrating(task: Task, spec: ServiceSpec, snapshot: Snapshot) -> bool:
    """Return whether a task runs, unless it isn't a job's and has run for so long that it is more likely a worker."""
    return _is_running(task) and (is_unscheduled_job(spec) or snapshot.at - task.status.applied_at < limits.STALL_S)


def _is_running(task: Task) -> bool:
    return has_process(task) and is_task_active(task)
