"""Tests a rotation that restarts a database together with its clients."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Dependency, ReplicatedJob, RestartPolicy, UpdateConfig
from swarmbus.kit.model.states import FailureAction, RestartCondition, TaskState, UpdateOrder, UpdateState
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_issues import issues
from tests.unit.dispatcher.test_payloads import add_secret, rotate, secrets_of, task_spec_using

NO_RESTART = RestartPolicy(condition=RestartCondition.NONE)
START_FIRST = UpdateConfig(order=UpdateOrder.START_FIRST)
ROLLBACK = UpdateConfig(failure_action=FailureAction.ROLLBACK)


class Site(MemorySwarm):
    """A cluster whose services mount one secret, which has the value "one"."""

    def __init__(self, *names: str) -> None:
        super().__init__(2, history=1)
        self.template = task_spec_using(add_secret(self))
        for name in names:
            self.add(name)

    def add(self, name: str, **fields: object) -> None:
        self.create_service(a_service_spec(name, task=self.template, **fields))
        self.advance_time(200)

    def get_value(self, task: Task) -> bytes:
        (secret,) = SECRETS.used_by(self.state.spec(task.service_id, task.spec_version))
        return self.state.secrets[secret].spec.data

    def run_clients(self, seconds: int, crashes: Callable[[Task], bool]) -> None:
        """Let time pass. Unless it belongs to "db", a task that ``crashes`` does so one second after its start."""
        for _ in range(seconds):
            self.advance_time(1)
            for task in list(self.state.tasks.values()):
                is_new = task.status.state is TaskState.RUNNING and self.now - task.status.applied_at <= 1
                if is_new and task.service_id != "id-db" and crashes(task):
                    self.end_task(task, TaskState.FAILED)

    def has_new_value(self, task: Task) -> bool:
        return self.get_value(task) == b"two"

    def is_rotated(self) -> bool:
        return any(each.spec.data == b"two" and not each.superseded_by for each in self.state.secrets.values())

    def get_states(self) -> set[UpdateState]:
        return {each.update_status.state for each in self.state.services.values() if each.update_status}


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"update": START_FIRST},
        {"update": ROLLBACK},
        {"restart": NO_RESTART},
        {"restart": NO_RESTART, "update": START_FIRST},
        {"restart": RestartPolicy(max_attempts=2)},
        {"restart": RestartPolicy(delay_s=100)},
    ],
)
@pytest.mark.parametrize("start_s", [4, 70])
def test_rotation_outlasts_restart_of_database(start_s: int, fields: dict[str, object]) -> None:
    site = Site("db")
    site.add("worker", replicas=3, **fields)
    rotate(site)
    site.run_clients(start_s, lambda task: True)
    assert len([each for each in site.running("worker") if not site.has_new_value(each)]) >= 2
    site.become_leader()
    site.advance_time(150)
    assert site.get_states() == {UpdateState.COMPLETED}
    assert [site.get_value(each) for each in site.running("worker")] == [b"two"] * 3


def test_rotation_outlasts_restart_of_dependency_without_the_secret() -> None:
    site = Site()
    site.create_service(a_service_spec("db"))
    site.add("worker", depends_on=(Dependency(service="db"),))
    site.set_image("db", "v2")
    rotate(site)
    site.run_clients(60, lambda task: True)
    site.advance_time(30)
    assert (site.get_states(), secrets_of(site, "worker")) == ({UpdateState.COMPLETED}, {"two"})


def test_rotation_waits_for_database_that_takes_minutes_to_become_healthy() -> None:
    site = Site("db", "worker")
    site.behavior = lambda task: TaskState.FAILED if task.service_id == "id-worker" else TaskState.STARTING
    original = site._next_task_state
    site._next_task_state = lambda task: None if original(task) is task.status.state else original(task)
    rotate(site)
    site.advance_time(300)
    assert site.is_rotated()
    site.advance_time(320)
    assert not site.is_rotated()


@pytest.mark.parametrize(
    ("fields", "expected"), [({}, "two"), ({"update": ROLLBACK}, "one"), ({"restart": NO_RESTART}, "one")]
)
def test_single_crash_without_peer_undoes_rotation_only_with_strict_settings(fields, expected: str) -> None:
    site = Site()
    site.add("worker", **fields)
    rotate(site)
    site.run_clients(1, lambda task: True)
    site.advance_time(30)
    assert (secrets_of(site, "worker"), len(site.running("worker"))) == ({expected}, 1)


@pytest.mark.parametrize("fields", [{}, {"update": START_FIRST}, {"restart": NO_RESTART}])
@pytest.mark.parametrize(("peers", "limit_s"), [((), 20), (("db", "api"), 140)])
def test_wrong_value_is_undone_in_time_and_reaches_one_replica(peers, limit_s: int, fields) -> None:
    site = Site(*peers)
    site.add("worker", replicas=3, **fields)
    others = site.running("worker")[1:]
    rotate(site)
    site.run_clients(limit_s, site.has_new_value)
    assert not site.is_rotated()
    site.advance_time(30)
    assert site.running("worker")[1:] == others
    assert (site.get_states(), len(site.running("worker"))) == ({UpdateState.ROLLBACK_COMPLETED}, 3)


@pytest.mark.parametrize(
    "fields", [{"restart": NO_RESTART}, {"restart": RestartPolicy(delay_s=3600)}, {"mode": ReplicatedJob()}]
)
def test_run_that_fails_while_database_restarts_is_not_repeated_and_undoes_nothing(fields) -> None:
    site = Site("db")
    site.behavior = lambda task: TaskState.COMPLETE if task.service_id == "id-migrate" else None
    site.add("migrate", **fields)
    runs = set()

    def fail(task: Task) -> TaskState | None:
        if task.service_id != "id-migrate":
            return None
        runs.add(task.id)
        return TaskState.FAILED

    site.behavior = fail
    rotate(site)
    site.advance_time(900)
    assert (site.get_states(), secrets_of(site, "db")) == ({UpdateState.COMPLETED}, {"two"})
    assert len(runs) == (0 if "mode" in fields else 1)


def undo_rotation() -> Site:
    site = Site("db", "api", "worker")
    rotate(site)
    site.run_clients(130, lambda task: True)
    assert not site.is_rotated()
    return site


def test_undoing_outlasts_restart_of_database() -> None:
    site = undo_rotation()
    site.run_clients(30, lambda task: True)
    site.advance_time(30)
    assert site.get_states() == {UpdateState.ROLLBACK_COMPLETED}


@pytest.mark.parametrize(("wait_s", "state"), [(1, UpdateState.ROLLBACK_STARTED), (140, UpdateState.ROLLBACK_PAUSED)])
def test_rotating_again_replaces_undoing(wait_s: int, state: UpdateState) -> None:
    site = undo_rotation()
    site.run_clients(wait_s, lambda task: True)
    assert {site.service(name).update_status.state for name in ("api", "worker")} == {state}
    rotate(site, b"two", "again")
    site.run_clients(10, lambda task: True)
    site.advance_time(60)
    assert site.get_states() == {UpdateState.COMPLETED}
    assert {site.get_value(each) for each in site.state.tasks.values() if is_task_active(each)} == {b"two"}


def test_remedy_of_undone_rotation_is_to_rotate_again() -> None:
    site = undo_rotation()
    site.run_clients(140, lambda task: True)
    remedies = [each.remedy for each in issues(site) if each.kind == "update"]
    assert len(remedies) == 3
    assert all("rotate to it again with `swarmctl secret rotate password FILE`" in each for each in remedies)
