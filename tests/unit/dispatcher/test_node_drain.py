"""Tests for draining a node: start-first moves, their fallback, and the deadline of running jobs."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.orchestrator.drain_order import DRAIN_WAIT_S, PLACEMENT_WAIT_S
from swarmbus.dispatcher.core.routing.connection_draining import MINIMUM_DRAIN_S, get_minimum_drain_s
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import (
    ContainerSpec,
    Dependency,
    EndpointSpec,
    Global,
    GlobalJob,
    NodeSpec,
    Placement,
    PortConfig,
    ReplicatedJob,
    RestartPolicy,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    Availability,
    FailureAction,
    PublishMode,
    RestartCondition,
    TaskState,
    UpdateOrder,
    UpdateState,
)
from tests.support.seeds import SEED
from tests.support.simulated.canary_releases import CanarySwarm
from tests.support.simulated.convergence import MemorySwarm
from tests.support.simulated.image_pulls import PullingSwarm

START_FIRST = UpdateConfig(order=UpdateOrder.START_FIRST)
HOUR = 3600.0


def start_service(nodes: int = 3, history: int = 5, **fields: object) -> tuple[MemorySwarm, Task]:
    """Return a cluster in which new tasks stay STARTING, and the first running task of its service."""
    swarm = MemorySwarm(nodes, history=history)
    swarm.create_service(**{"update": START_FIRST, **fields})
    swarm.settle()
    hold_starting_tasks(swarm)
    return swarm, list_active(swarm)[0]


def hold_starting_tasks(swarm: MemorySwarm) -> None:
    swarm.behavior = lambda task: TaskState.STARTING
    swarm.responsive_nodes.clear()


def finish_starting(swarm: MemorySwarm) -> None:
    swarm.behavior = lambda task: None
    swarm.responsive_nodes.update(swarm.state.nodes)
    swarm.advance_time(30)


def set_availability(swarm: MemorySwarm, node: NodeId | None, availability: Availability = Availability.DRAIN) -> None:
    swarm.change_node(str(node), spec=NodeSpec(availability=availability))
    swarm.settle()


def list_active(swarm: MemorySwarm) -> list[Task]:
    return swarm.tasks(where=is_task_active)


def add_constraint(swarm: MemorySwarm) -> None:
    """Create a spec version that doesn't replace the running task."""
    spec = swarm.service().spec
    task = replace(spec.task, placement=Placement(constraints=("node.hostname!=other",)))
    swarm.update_service("web", replace(spec, task=task))
    swarm.advance_time(60)


def assert_moved(swarm: MemorySwarm, old: Task) -> None:
    (new,) = list_active(swarm)
    assert (new.slot, new.status.state) == (old.slot, TaskState.RUNNING)
    assert new.id != old.id


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_drain_stops_task_only_when_replacement_runs(has_new_leader: bool) -> None:
    swarm, old = start_service()
    set_availability(swarm, old.node_id)
    if has_new_leader:
        swarm.become_leader()
    swarm.advance_time(HOUR)
    assert (swarm.running(), len(list_active(swarm))) == ([old], 2)
    finish_starting(swarm)
    assert_moved(swarm, old)
    assert get_minimum_drain_s(swarm.service(), swarm.state.tasks[old.id]) == MINIMUM_DRAIN_S


@pytest.mark.parametrize(
    "fields",
    [{"update": UpdateConfig()}, {"mode": Global()}, {"restart": RestartPolicy(condition=RestartCondition.NONE)}],
)
def test_drain_stops_task_immediately_when_service_allows_no_overlap(fields: dict[str, object]) -> None:
    swarm, old = start_service(**fields)
    set_availability(swarm, old.node_id)
    assert not is_task_active(swarm.state.tasks[old.id])


@pytest.mark.parametrize(
    "fields",
    [
        {"task": TaskSpec(driver="fake", container=ContainerSpec(image="v1"), placement=Placement(max_replicas=1))},
        {
            "endpoint": EndpointSpec(
                ports=(PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST),)
            )
        },
    ],
)
def test_drain_stops_task_after_wait_when_no_node_accepts_replacement(fields: dict[str, object]) -> None:
    swarm, old = start_service(replicas=3, **fields)
    set_availability(swarm, old.node_id)
    swarm.advance_time(PLACEMENT_WAIT_S - 1)
    assert (len(swarm.running()), len(swarm.tasks())) == (3, 4)
    swarm.advance_time(2)
    assert (len(swarm.running()), len(list_active(swarm))) == (2, 3)


def test_drain_waits_for_node_that_is_briefly_unavailable() -> None:
    swarm, old = start_service(1)
    set_availability(swarm, old.node_id)
    swarm.advance_time(PLACEMENT_WAIT_S - 1)
    swarm.add_node("n2")
    swarm.responsive_nodes.clear()
    swarm.advance_time(HOUR)
    assert swarm.running() == [old]


def test_drain_moves_task_whose_dependency_was_removed() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(name="db")
    swarm.create_service(update=START_FIRST, depends_on=(Dependency(service="db"),))
    swarm.settle()
    (old,) = swarm.running()
    swarm.remove_service("db")
    set_availability(swarm, old.node_id)
    assert_moved(swarm, old)


@pytest.mark.parametrize("history", [0, 1, 5])
def test_drain_keeps_task_and_retries_after_restart_delay_when_replacements_fail(history: int) -> None:
    swarm, old = start_service(history=history, restart=RestartPolicy(delay_s=10))
    started: set[str] = set()
    swarm.behavior = lambda task: started.add(task.id) or TaskState.FAILED
    swarm.responsive_nodes.update(swarm.state.nodes)
    set_availability(swarm, old.node_id)
    swarm.advance_time(55)
    assert swarm.running() == [old]
    assert 2 <= len(started) <= 6
    finish_starting(swarm)
    swarm.advance_time(HOUR)
    assert_moved(swarm, old)


def test_drain_stops_waiting_when_order_changes_to_stop_first() -> None:
    swarm, old = start_service()
    set_availability(swarm, old.node_id)
    swarm.update_service("web", replace(swarm.service().spec, update=UpdateConfig()))
    swarm.settle()
    assert (swarm.running(), len(list_active(swarm))) == ([], 1)


@pytest.mark.parametrize("is_lost", [False, True])
def test_drain_starts_another_replacement_when_first_one_loses_its_node(is_lost: bool) -> None:
    swarm, old = start_service()
    set_availability(swarm, old.node_id)
    (first,) = (task for task in list_active(swarm) if task != old)
    if is_lost:
        swarm.lose_node(str(first.node_id))
    else:
        set_availability(swarm, first.node_id)
    swarm.advance_time(HOUR)
    assert swarm.running() == [old]
    assert len({task.node_id for task in list_active(swarm)} - {first.node_id}) == 2


def test_drain_stops_waiting_when_drained_node_goes_down() -> None:
    swarm, old = start_service()
    set_availability(swarm, old.node_id)
    swarm.lose_node(str(old.node_id))
    swarm.settle()
    assert (swarm.running(), len(list_active(swarm))) == ([], 1)


@pytest.mark.parametrize("has_older_version", [False, True])
def test_canceled_drain_leaves_one_task_in_slot(has_older_version: bool) -> None:
    swarm, old = start_service()
    if has_older_version:
        add_constraint(swarm)
    set_availability(swarm, old.node_id)
    set_availability(swarm, old.node_id, Availability.ACTIVE)
    assert swarm.running() == [old]
    finish_starting(swarm)
    assert len(swarm.running()) == len(list_active(swarm)) == 1


def test_drain_moves_task_of_older_version_across_leader_change() -> None:
    swarm, old = start_service()
    add_constraint(swarm)
    set_availability(swarm, old.node_id)
    tasks = swarm.tasks()
    swarm.become_leader()
    swarm.advance_time(60)
    assert swarm.tasks() == tasks
    finish_starting(swarm)
    assert_moved(swarm, old)


@pytest.mark.parametrize("is_updating", [False, True])
def test_drain_keeps_task_when_replacements_are_rejected_before_they_start(is_updating: bool) -> None:
    swarm, old = start_service(restart=RestartPolicy(delay_s=10))
    if is_updating:
        swarm.set_image("web", "v2", replace(START_FIRST, failure_action=FailureAction.CONTINUE))
    set_availability(swarm, old.node_id)
    rejected = set()
    for _ in range(30):
        for task in list_active(swarm):
            if task != old and not task.status.state.terminal:
                rejected.add((task.spec_version, task.id))
                swarm.end_task(task, TaskState.REJECTED)
        swarm.advance_time(1)
        assert swarm.running() == [old]
    assert all(2 <= count <= 5 for count in Counter(version for version, _ in rejected).values())
    assert rejected


def test_canceled_drain_removes_replacement_that_no_node_accepts() -> None:
    task = TaskSpec(driver="fake", container=ContainerSpec(image="v1"), placement=Placement(max_replicas=1))
    swarm, old = start_service(1, task=task)
    set_availability(swarm, old.node_id)
    set_availability(swarm, old.node_id, Availability.ACTIVE)
    swarm.advance_time(HOUR)
    assert list_active(swarm) == [old]


@pytest.mark.parametrize("is_update_first", [False, True])
def test_drain_and_rolling_update_keep_every_slot_running(is_update_first: bool) -> None:
    swarm, old = start_service(replicas=6)
    counts: list[int] = []
    swarm.on_events.append(lambda events: counts.append(len({task.slot for task in swarm.running()})))
    changes = [lambda: set_availability(swarm, old.node_id), lambda: swarm.set_image("web", "v2")]
    for change in reversed(changes) if is_update_first else changes:
        change()
        swarm.advance_time(60)
    finish_starting(swarm)
    assert set(counts) == {6}
    assert swarm.images(list_active(swarm)) == ["v2"] * 6
    assert old.node_id not in {task.node_id for task in list_active(swarm)}
    assert swarm.service().update_status.state is UpdateState.COMPLETED


@pytest.mark.parametrize("image", ["v1", "v2"])
def test_drain_during_canary_release_moves_task_with_its_version(image: str) -> None:
    swarm = CanarySwarm()
    swarm.release(order=UpdateOrder.START_FIRST)
    before, node = swarm.list_running_images(), swarm.list_running(image)[0].node_id
    hold_starting_tasks(swarm)
    set_availability(swarm, node)
    assert swarm.list_running_images() == before
    finish_starting(swarm)
    assert sorted(swarm.images(list_active(swarm))) == swarm.list_running_images() == before
    assert node not in {task.node_id for task in swarm.running()}


@pytest.mark.parametrize("mode", [ReplicatedJob(), GlobalJob()])
def test_job_that_finishes_during_drain_is_not_run_again(mode: ServiceMode) -> None:
    swarm, old = start_service(mode=mode, update=UpdateConfig())
    tasks = swarm.tasks()
    set_availability(swarm, old.node_id)
    swarm.become_leader()
    swarm.advance_time(DRAIN_WAIT_S - 1)
    assert swarm.tasks() == tasks
    swarm.end_task(old, TaskState.COMPLETE)
    swarm.advance_time(HOUR)
    assert len(swarm.tasks()) == len(tasks)


@pytest.mark.parametrize("seed", range(SEED, SEED + 20))
def test_random_drains_updates_and_failed_starts_keep_every_slot_running(seed: int) -> None:
    rng = random.Random(seed)
    config = replace(START_FIRST, failure_action=rng.choice(list(FailureAction)))
    swarm, _ = start_service(replicas=3, history=rng.choice((0, 5)), update=config, rollback=START_FIRST)
    for step in range(60):
        starting = [task for task in list_active(swarm) if task.node_id and task.status.state < TaskState.RUNNING]
        match rng.choice(("node", "node", "update", "leader", "task", "task", "task")):
            case "node":  # n3 stays eligible.
                set_availability(swarm, NodeId(rng.choice(("n1", "n2"))), rng.choice(list(Availability)))
            case "update":
                swarm.set_image("web", f"v{step}")
            case "leader":
                swarm.become_leader()
            case "task" if starting:
                task = rng.choice(starting)
                may_run = task.desired_state is TaskState.RUNNING and rng.random() < 0.6
                swarm.end_task(task, TaskState.RUNNING if may_run else TaskState.REJECTED)
        swarm.advance_time(rng.choice((0, 1, 20)))
        assert {task.slot for task in swarm.running()} == {1, 2, 3}
    finish_starting(swarm)
    swarm.set_image("web", "last")
    swarm.advance_time(HOUR)
    assert swarm.images(list_active(swarm)) == swarm.images(swarm.running()) == ["last"] * 3
    assert all(swarm.state.nodes[task.node_id].spec.availability is not Availability.DRAIN for task in swarm.running())


def start_on_one_node(order: UpdateOrder = UpdateOrder.STOP_FIRST) -> PullingSwarm:
    """Return a cluster with three replicas on n1, and a second node that never finishes pulling their image."""
    swarm = PullingSwarm(1)
    swarm.create_service(replicas=3, update=UpdateConfig(order=order))
    swarm.create_service(name="logs", mode=Global(), image="logs")
    swarm.advance_time(60)
    swarm.add_node("n2")
    swarm.slow.add("v1")
    return swarm


def count_replacements(swarm: MemorySwarm) -> int:
    return len({task.slot for task in swarm.tasks() if task.node_id != "n1"})


@pytest.mark.parametrize("order", list(UpdateOrder))
def test_drain_moves_one_replica_at_a_time_and_global_service_last(order: UpdateOrder) -> None:
    swarm = start_on_one_node(order)
    set_availability(swarm, NodeId("n1"))
    for moved in (1, 2, 3):
        swarm.become_leader()
        swarm.advance_time(DRAIN_WAIT_S - 1)
        assert count_replacements(swarm) == moved
        has_replica = any(task.node_id == "n1" for task in swarm.running())
        assert len(swarm.running("logs")) == 1 + has_replica
        (starting,) = (task for task in list_active(swarm) if task.status.state < TaskState.RUNNING)
        swarm.end_task(starting, TaskState.RUNNING)
        swarm.settle()
    assert [task.node_id for task in (*swarm.running(), *swarm.running("logs"))] == ["n2"] * 4


@pytest.mark.parametrize("problem", ["slow", "rejected", "unplaceable"])
def test_drain_ends_when_replacements_never_run(problem: str) -> None:
    swarm = start_on_one_node()
    if problem == "rejected":
        swarm.missing.add("v1")
    elif problem == "unplaceable":
        swarm.change_node("n2", description=replace(swarm.state.nodes[NodeId("n2")].description, drivers=()))
    set_availability(swarm, NodeId("n1"))
    assert len(swarm.running()) == 2
    swarm.advance_time(2 * (DRAIN_WAIT_S if problem == "slow" else PLACEMENT_WAIT_S) + 1)
    assert all(task.status.state.terminal for task in swarm.state.tasks_of_node(NodeId("n1")).values())


def test_drain_replaces_all_tasks_immediately_when_node_is_lost() -> None:
    swarm = start_on_one_node()
    set_availability(swarm, NodeId("n1"))
    swarm.lose_node("n1")
    swarm.settle()
    assert (count_replacements(swarm), len(swarm.running("logs"))) == (3, 1)


def test_drain_of_only_node_does_not_wait() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=3)
    swarm.settle()
    set_availability(swarm, NodeId("n1"))
    assert swarm.running() == []
