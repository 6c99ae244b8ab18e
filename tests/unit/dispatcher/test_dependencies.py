"""Tests for service dependencies: tasks wait and report why, and cycles are rejected."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.tasks import started_versions
from swarmbus.dispatcher.core.tasks.dependencies import find_dependency_cycle
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import (
    ContainerSpec,
    Dependency,
    Global,
    Mount,
    NodeSpec,
    Placement,
    Replicated,
    ReplicatedJob,
    RestartPolicy,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    Availability,
    DependencyCondition,
    MountType,
    RestartCondition,
    TaskState,
    UpdateOrder,
)
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.image_pulls import PullingSwarm


def waits(name: str, condition: DependencyCondition = DependencyCondition.HEALTHY) -> tuple[Dependency, ...]:
    return (Dependency(service=name, condition=condition),)


def message(swarm: MemorySwarm, name: str = "web") -> str:
    (text,) = {task.status.message for task in swarm.tasks(name)}
    return text


def test_task_waits_until_dependency_exists_and_runs() -> None:
    swarm = MemorySwarm(2)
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
    swarm = MemorySwarm(1)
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
        swarm = MemorySwarm(2)
        swarm.behavior = lambda task: TaskState.STARTING if task.service_id == "id-db" else None
        swarm.create_service(a_service_spec("db"))
        swarm.create_service(a_service_spec(depends_on=waits("db", condition)))
        swarm.settle_for(50)
        assert [task.status.state for task in swarm.tasks()] == [state]


def test_completed_dependency_condition_waits_for_all_tasks_of_job() -> None:
    swarm = MemorySwarm(2)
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
    swarm = MemorySwarm(1)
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
    swarm = MemorySwarm(2)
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
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec("db"))
    swarm.create_service(a_service_spec(depends_on=waits("db")))
    swarm.settle()
    swarm.remove_service("db")
    swarm.settle()
    assert len(swarm.running()) == 1


def test_dependency_wait_survives_leader_change() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(depends_on=waits("db")))
    swarm.settle()
    swarm.become_leader()
    swarm.create_service(a_service_spec("db"))
    swarm.settle()
    assert len(swarm.running()) == 1


def test_dependency_scaled_to_zero_is_satisfied() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec("db", mode=Replicated(replicas=0)))
    swarm.create_service(a_service_spec(depends_on=waits("db")))
    swarm.settle()
    assert len(swarm.running()) == 1


def test_dependency_cycle_is_rejected_and_listed() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec("a", depends_on=waits("b")))
    swarm.create_service(a_service_spec("b", depends_on=waits("c")))
    with pytest.raises(InvalidArgument, match="c → a → b → c"):
        swarm.create_service(a_service_spec("c", depends_on=waits("a")))
    with pytest.raises(InvalidArgument, match="cannot wait for itself"):
        swarm.create_service(a_service_spec("d", depends_on=waits("d")))


def test_cycle_search_visits_each_service_once() -> None:
    """The graph has 2**40 paths."""
    swarm = MemorySwarm(0)
    below: tuple[Dependency, ...] = ()
    for layer in range(40):
        names = f"left-{layer}", f"right-{layer}"
        for name in names:
            swarm.create_service(a_service_spec(name, depends_on=below))
        below = tuple(Dependency(service=name) for name in names)
    waits = find_dependency_cycle(swarm.state, a_service_spec("left-0", depends_on=below))
    assert (waits[0], waits[-1], len(waits)) == ("left-0", "left-0", 41)


def start_with_migration(order: UpdateOrder = UpdateOrder.STOP_FIRST) -> PullingSwarm:
    """Return a cluster in which ``web`` waits for a job, which fails if its image is ``bad``."""
    swarm = PullingSwarm(history=1)
    ends = {"v1": TaskState.COMPLETE, "v2": TaskState.COMPLETE, "bad": TaskState.FAILED}
    swarm.behavior = lambda task: ends[swarm.images([task])[0]] if task.service_id == "id-migrate" else None
    swarm.create_service(name="migrate", mode=ReplicatedJob(), restart=RestartPolicy(condition=RestartCondition.NONE))
    swarm.create_service(depends_on=waits("migrate", DependencyCondition.COMPLETED), update=UpdateConfig(order=order))
    swarm.advance_time(10)
    return swarm


def crash(swarm: MemorySwarm) -> None:
    swarm.end_task(swarm.running()[0], TaskState.FAILED)


def lose_node(swarm: MemorySwarm) -> None:
    swarm.lose_node(str(swarm.running()[0].node_id))


def drain_node(swarm: MemorySwarm) -> None:
    swarm.change_node(str(swarm.running()[0].node_id), spec=NodeSpec(availability=Availability.DRAIN))


def force_restart(swarm: MemorySwarm) -> None:
    spec = swarm.service().spec
    swarm.update_service("web", replace(spec, task=replace(spec.task, force_update=1)))


def scale_to_zero_and_back(swarm: MemorySwarm) -> None:
    swarm.scale("web", 0)
    swarm.advance_time(60)
    assert swarm.tasks() == []
    swarm.become_leader()
    swarm.scale("web", 1)


@pytest.mark.parametrize("event", [crash, lose_node, drain_node, force_restart, scale_to_zero_and_back])
def test_dependency_does_not_delay_version_that_has_run(event: Callable[[MemorySwarm], None]) -> None:
    swarm = start_with_migration()
    (old,) = swarm.running()
    swarm.remove_service("migrate")
    event(swarm)
    swarm.advance_time(6)
    (new,) = swarm.running()
    assert new.id != old.id


@pytest.mark.parametrize("order", list(UpdateOrder))
@pytest.mark.parametrize("event", [crash, lose_node, drain_node])
def test_old_version_serves_and_heals_after_failed_migration(
    event: Callable[[MemorySwarm], None], order: UpdateOrder
) -> None:
    swarm = start_with_migration(order)
    (old,) = swarm.running()
    swarm.release("bad", "migrate")
    swarm.release("v2")
    swarm.advance_time(3600)
    assert swarm.running() == [old]
    event(swarm)
    swarm.advance_time(6)
    assert (swarm.images(swarm.running()), old in swarm.running()) == (["v1"], False)
    swarm.release("v2", "migrate")
    swarm.advance_time(6)
    assert swarm.images(swarm.running()) == ["v2"]


def test_failed_migration_delays_new_code_of_indirect_dependents() -> None:
    swarm, names = start_with_migration(), ("web", "worker", "reports")
    swarm.create_service(name="worker", depends_on=waits("web"))
    swarm.create_service(name="reports", depends_on=waits("worker", DependencyCondition.STARTED))
    swarm.release("bad", "migrate")
    for name in names:
        swarm.release("v2", name)
    assert [swarm.images(swarm.running(name)) for name in names] == [["v1"]] * 3
    swarm.release("v2", "migrate")
    assert [swarm.images(swarm.running(name)) for name in names] == [["v2"]] * 3


def mount_data(swarm: MemorySwarm) -> None:
    container = ContainerSpec(image="v1", mounts=(Mount(type=MountType.VOLUME, source="data", target="/data"),))
    swarm.update_service("web", replace(swarm.service().spec, task=TaskSpec(driver="fake", container=container)))
    swarm.advance_time(60)


def test_old_version_with_volume_returns_from_drain_after_failed_migration() -> None:
    swarm = start_with_migration()
    mount_data(swarm)
    node = str(swarm.running()[0].node_id)
    swarm.release("bad", "migrate")
    swarm.release("v2")
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        swarm.change_node(node, spec=NodeSpec(availability=availability))
        swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v1"]
    swarm.release("v2", "migrate")
    assert swarm.images(swarm.running()) == ["v2"]


def test_old_task_stops_for_dependency_that_takes_over_its_volume() -> None:
    swarm = PullingSwarm()
    swarm.create_service()
    mount_data(swarm)
    with_data = swarm.service().spec.task
    swarm.update_service("web", a_service_spec(image="v2", depends_on=waits("files")))
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v1"]
    swarm.create_service(name="files", task=with_data)
    swarm.advance_time(2)
    assert (swarm.images(swarm.running()), len(swarm.running("files"))) == (["v2"], 1)


def test_service_does_not_take_over_volume_from_task_that_a_failed_update_left_running() -> None:
    swarm = PullingSwarm()
    swarm.create_service()
    mount_data(swarm)
    with_data = swarm.service().spec.task
    swarm.update_service("web", a_service_spec(image="typo"))
    swarm.create_service(name="files", task=with_data)
    swarm.advance_time(60)
    assert (swarm.images(swarm.running()), swarm.running("files")) == (["v1"], [])
    swarm.release("v2")
    swarm.advance_time(2)
    assert (swarm.images(swarm.running()), len(swarm.running("files"))) == (["v2"], 1)


@pytest.mark.parametrize(("parallelism", "migration"), [(0, "bad"), (1, "v2")])
def test_update_does_not_scan_all_tasks_for_each_slot(parallelism: int, migration: str) -> None:
    swarm = start_with_migration()
    swarm.scale("web", 30)
    swarm.release(migration, "migrate")
    swarm.set_image("web", "v2", UpdateConfig(parallelism=parallelism))
    with patch.object(started_versions, "has_run", wraps=started_versions.has_run) as inspected:
        swarm.settle()
    assert swarm.images(swarm.running()) == ["v1" if migration == "bad" else "v2"] * 30
    assert inspected.call_count < 30 * 20


def test_earlier_spec_starts_after_failed_migration_when_its_tasks_are_gone() -> None:
    swarm = start_with_migration()
    swarm.release("v2")
    swarm.release("v3")
    swarm.release("bad", "migrate")
    swarm.become_leader()
    assert swarm.images(swarm.tasks()) == ["v3"]
    swarm.release("v1")
    assert swarm.images(swarm.running()) == ["v1"]


def test_record_of_started_versions_is_removed_with_its_service() -> None:
    swarm = start_with_migration()
    assert len(swarm.state.resources) == 1
    swarm.remove_service("web")
    swarm.settle()
    assert not swarm.state.resources


@pytest.mark.parametrize("condition", [DependencyCondition.STARTED, DependencyCondition.HEALTHY])
def test_one_running_task_meets_dependency(condition: DependencyCondition) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(name="db", replicas=2, task=TaskSpec(driver="fake", placement=Placement(max_replicas=1)))
    swarm.create_service(depends_on=waits("db", condition))
    swarm.settle()
    assert (len(swarm.running("db")), len(swarm.running())) == (1, 1)


@pytest.mark.parametrize("condition", list(DependencyCondition))
@pytest.mark.parametrize("mode", [Replicated(), Global()])
def test_finished_one_shot_service_meets_dependency_until_it_changes(
    condition: DependencyCondition, mode: ServiceMode
) -> None:
    swarm = PullingSwarm()
    swarm.behavior = lambda task: TaskState.COMPLETE if task.service_id == "id-init" else None
    swarm.create_service(name="init", mode=mode, restart=RestartPolicy(condition=RestartCondition.ON_FAILURE))
    swarm.settle()
    swarm.create_service(depends_on=waits("init", condition))
    swarm.release("v2")
    swarm.release("typo", "init")
    swarm.release("v3")
    assert swarm.images(swarm.running()) == ["v2"]
