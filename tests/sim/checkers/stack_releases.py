"""Checks the outcomes of the releases that the leader runs.

Each release has its own user, so the author of a transaction shows which release made it.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from swarmbus.kit.errors import Code
from swarmbus.kit.messages.control import UPDATE_SERVICE
from swarmbus.kit.model.objects import Resource, Service, Task
from swarmbus.kit.model.releases.records import (
    BASELINE_SOURCE,
    ReleasePlan,
    ReleaseRecord,
    ReleaseState,
    decode_releases,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import NodeState, TaskState
from tests.sim.checkers.promotions import get_code
from tests.sim.promise import Broken, Checker
from tests.sim.reference import Commit

CRASH_FAILS = "a release whose new tasks crash within the watch period never succeeds"
ROLLS_BACK = "a failed release that rolls back restores the earlier code, unless another user changed it"
NO_BUGS = "a release never ends because of an unexpected exception"
NO_WRITES = "a finished release makes no more writes"
RACE_S = 1.0
"""How long before a release's success a crash can be stored, and still have followed the release's last read."""


def is_crashing(spec: ServiceSpec) -> bool:
    return "run_for" in spec.task.driver_options


def _get_user(actor: str) -> str:
    """Return an actor without the node through which it connected."""
    return actor.partition(" on ")[0]


@dataclass(slots=True)
class _Run:
    record: ReleaseRecord
    plan: ReleasePlan
    earlier: dict[str, set[object]] = field(default_factory=dict)
    """For each service that the release gave new code, its code and its stable code until then."""
    is_disturbed: bool = False
    """Whether another user has changed the code of a service since the release was planned."""

    def __str__(self) -> str:
        return f"release {self.record.release.number} ({self.record.status})"


class StackReleases(Checker):
    def __init__(self) -> None:
        self._runs: dict[str, _Run] = {}
        """The releases, by user."""
        self._crashed_at: dict[tuple[str, object], float] = {}
        """When a crash was first stored, by service ID and code."""

    def committed(self, commit: Commit) -> None:
        author = self._runs.get(_get_user(commit.transaction.actor))
        for event in commit.events:
            old, new = event.old, event.new
            if isinstance(new, Service):
                self._on_service_write(commit, author, old if isinstance(old, Service) else new, new)
            elif isinstance(new, Task) and new.status.state is TaskState.FAILED and new.status.exit_code == 1:
                code = get_code(commit.state.spec(new.service_id, new.spec_version))
                self._crashed_at.setdefault((new.service_id, code), commit.at)
            elif isinstance(new, Resource):
                for record in (each for each in decode_releases([new]) if each.release.source != BASELINE_SOURCE):
                    self._on_record(commit, record)

    def _on_service_write(self, commit: Commit, author: _Run | None, old: Service, new: Service) -> None:
        if author is not None and not author.record.status.state.is_active:
            raise Broken(NO_WRITES, f"{author} changed {new.name} to {get_code(new.spec)}")
        if get_code(old.spec) == get_code(new.spec):
            return
        if author is not None and get_code(new.spec) == get_code(author.plan.specs.get(new.name)):
            author.earlier[new.name] = {get_code(old.spec), get_code(new.previous_spec)}
        for run in self._runs.values():
            run.is_disturbed |= run is not author and commit.transaction.cause == UPDATE_SERVICE.name

    def _on_record(self, commit: Commit, record: ReleaseRecord) -> None:
        run = self._runs.get(_get_user(record.release.by))
        if run is None:
            self._runs[_get_user(record.release.by)] = _Run(record, record.unpack_plan())
            return
        if not run.record.status.state.is_active:
            raise Broken(NO_WRITES, f"{run} got the status {record.status}")
        run.record = record
        if any(each.code == Code.INTERNAL for each in record.status.errors):
            raise Broken(NO_BUGS, str(run))
        if record.status.state is ReleaseState.SUCCEEDED:
            self._check_success(commit, run)
        elif not record.status.state.is_active and run.plan.rolls_back and not run.is_disturbed:
            _check_rollback(commit, run)

    def _check_success(self, commit: Commit, run: _Run) -> None:
        """Only a node that seems connected, but isn't, can hide a crash from the leader."""
        state = commit.state
        for name, spec in run.plan.specs.items():
            service = state.find_service_by_name(name)
            if service is None or name not in run.earlier or not is_crashing(spec):
                continue
            crashed_at = self._crashed_at.get((service.id, get_code(spec)), commit.at)
            is_hidden = any(
                task.status.state is TaskState.RUNNING
                and get_code(state.spec(service.id, task.spec_version)) == get_code(spec)
                and task.node_id is not None
                and state.nodes[task.node_id].status.state is NodeState.READY
                and commit.transaction.at - task.status.applied_at >= (run.plan.watch_s or 0.0) - RACE_S
                for task in state.tasks_of_service(service.id).values()
            )
            if commit.at - crashed_at > RACE_S or not (is_hidden or crashed_at < commit.at):
                raise Broken(CRASH_FAILS, f"{run}: {name} first crashed {commit.at - crashed_at:.1f} s earlier")


def _check_rollback(commit: Commit, run: _Run) -> None:
    """A release that only waited too long stays, and so does one whose plan was outdated from the start."""
    status = run.record.status
    has_crashed = any(each.has_output and each.service in run.earlier for each in status.errors)
    is_rejected = any(not each.service for each in status.errors)
    if any(each.code == Code.CONFLICT for each in status.errors) and not has_crashed:
        return
    if has_crashed or is_rejected or status.state is ReleaseState.ROLLED_BACK:
        for name, earlier in run.earlier.items():
            service = commit.state.find_service_by_name(name)
            if service is not None and get_code(service.spec) not in earlier:
                raise Broken(ROLLS_BACK, f"{run}: {name} has {get_code(service.spec)}, and had {earlier}")
