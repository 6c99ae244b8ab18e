"""Tests for service dependencies: tasks wait and report why, and cycles are rejected."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.orchestrator.dependencies import find_dependency_cycle
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Dependency, Replicated, ReplicatedJob, RestartPolicy
from swarmbus.kit.model.states import DependencyCondition, TaskState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action
from tests.support.convergence import Swarm, a_service_spec


def waits(name: str, condition: DependencyCondition = DependencyCondition.HEALTHY) -> tuple[Dependency, ...]:
    return (Dependency(service=name, condition=condition),)


def message(swarm: Swarm, name: str = "web") -> str:
    (text,) = {task.status.message for task in swarm.tasks(name)}
    return text


def test_task_waits_until_dependency_exists_and_runs() -> None:
    swarm = Swarm(2)
    swarm.create_service(a_service_spec(replicas=2, depends_on=waits("db")))
    swarm.settle()
    assert {task.status.state for task in swarm.tasks()} == {TaskState.NEW}
    assert message(swarm) == "waiting for service db to exist"
    swarm.create_service(a_service_spec("db", replicas=2))
    swarm.settle(agents=False)
    assert message(swarm) == "waiting for service db to be running and healthy"
    swarm.settle()
    assert len(swarm.running()) == 2


def test_starting_dependency_does_not_requeue_dependent_service_that_was_removed() -> None:
    swarm = Swarm(1)
    swarm.create_service(a_service_spec(depends_on=waits("db")))
    swarm.settle()
    swarm.remove_service("web")
    swarm.settle()
    swarm.create_service(a_service_spec("db"))
    event = ObjectChangeEvent(
        action=Action.UPDATE, table=Table.SERVICE, old=swarm.service("db"), new=swarm.service("db")
    )
    assert list(swarm.planning.loop(Allocator).on_store_event(swarm.planning.pending, event)) == ["id-db"]


def test_healthy_condition_waits_for_running_dependency_but_started_condition_does_not() -> None:
    for condition, state in (
        (DependencyCondition.HEALTHY, TaskState.NEW),
        (DependencyCondition.STARTED, TaskState.RUNNING),
    ):
        swarm = Swarm(2)
        swarm.behavior = lambda task: TaskState.STARTING if task.service_id == "id-db" else None
        swarm.create_service(a_service_spec("db"))
        swarm.create_service(a_service_spec(depends_on=waits("db", condition)))
        swarm.settle_for(50)
        assert [task.status.state for task in swarm.tasks()] == [state]


def test_completed_dependency_condition_waits_for_all_tasks_of_job() -> None:
    swarm = Swarm(2)
    swarm.create_service(
        a_service_spec(
            "migrate", mode=ReplicatedJob(max_concurrent=1, total_completions=2), restart=RestartPolicy(delay_s=0)
        )
    )
    swarm.create_service(a_service_spec(depends_on=waits("migrate", DependencyCondition.COMPLETED)))
    for expected in (0, 0, 1):
        swarm.settle()
        assert len(swarm.running()) == expected
        for task in swarm.tasks("migrate", where=lambda t: t.status.state is TaskState.RUNNING):
            swarm.end_task(task, TaskState.COMPLETE)
    assert message(swarm) != "waiting for service migrate to complete"


def test_failed_job_blocks_dependents_until_retry_succeeds() -> None:
    swarm = Swarm(1)
    swarm.create_service(a_service_spec("migrate", mode=ReplicatedJob(), restart=RestartPolicy(delay_s=0)))
    swarm.create_service(a_service_spec(depends_on=waits("migrate", DependencyCondition.COMPLETED)))
    swarm.settle()

    def end(state: TaskState) -> None:
        (task,) = swarm.tasks("migrate", where=lambda t: t.status.state is TaskState.RUNNING)
        swarm.end_task(task, state)
        swarm.advance_time(1)

    end(TaskState.FAILED)
    assert swarm.running() == []
    end(TaskState.COMPLETE)
    assert len(swarm.running()) == 1


def test_dependency_chain_starts_in_order() -> None:
    swarm = Swarm(2)
    swarm.create_service(a_service_spec("c", depends_on=waits("b")))
    swarm.create_service(a_service_spec("b", depends_on=waits("a")))
    started: list[str] = []

    def behave(task: Task) -> None:
        if task.service_id not in started:
            started.append(task.service_id)

    swarm.behavior = behave
    swarm.create_service(a_service_spec("a"))
    swarm.settle()
    assert started == ["id-a", "id-b", "id-c"]


def test_running_tasks_continue_when_dependency_is_removed() -> None:
    swarm = Swarm(1)
    swarm.create_service(a_service_spec("db"))
    swarm.create_service(a_service_spec(depends_on=waits("db")))
    swarm.settle()
    swarm.remove_service("db")
    swarm.settle()
    assert len(swarm.running()) == 1


def test_dependency_wait_survives_leader_change() -> None:
    swarm = Swarm(1)
    swarm.create_service(a_service_spec(depends_on=waits("db")))
    swarm.settle()
    swarm.become_leader()
    swarm.create_service(a_service_spec("db"))
    swarm.settle()
    assert len(swarm.running()) == 1


def test_dependency_scaled_to_zero_is_satisfied() -> None:
    swarm = Swarm(1)
    swarm.create_service(a_service_spec("db", mode=Replicated(replicas=0)))
    swarm.create_service(a_service_spec(depends_on=waits("db")))
    swarm.settle()
    assert len(swarm.running()) == 1


def test_dependency_cycle_is_rejected_and_listed() -> None:
    swarm = Swarm(1)
    swarm.create_service(a_service_spec("a", depends_on=waits("b")))
    swarm.create_service(a_service_spec("b", depends_on=waits("c")))
    with pytest.raises(InvalidArgument, match="c → a → b → c"):
        swarm.create_service(a_service_spec("c", depends_on=waits("a")))
    with pytest.raises(InvalidArgument, match="cannot wait for itself"):
        swarm.create_service(a_service_spec("d", depends_on=waits("d")))


def test_cycle_search_visits_each_service_once() -> None:
    """The graph has 2**40 paths."""
    swarm = Swarm(0)
    below: tuple[Dependency, ...] = ()
    for layer in range(40):
        names = f"left-{layer}", f"right-{layer}"
        for name in names:
            swarm.create_service(a_service_spec(name, depends_on=below))
        below = tuple(Dependency(service=name) for name in names)
    waits = find_dependency_cycle(swarm.state, a_service_spec("left-0", depends_on=below))
    assert (waits[0], waits[-1], len(waits)) == ("left-0", "left-0", 41)
