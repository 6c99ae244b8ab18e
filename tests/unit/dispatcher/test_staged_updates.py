"""Tests that an update stops a task only when its replacement is ready to start."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.orchestrator.restart import STOP_WAIT_S
from swarmbus.dispatcher.core.tasks.lifecycle import is_staged
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Global,
    Mount,
    NodeSpec,
    Placement,
    PortConfig,
    ResourceRequirements,
    Resources,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import FailureAction, MountType, PublishMode, TaskState, UpdateOrder, UpdateState
from tests.support.simulated.image_pulls import PullingSwarm

HOUR = 3600.0
V1 = TaskSpec(driver="fake", container=ContainerSpec(image="v1"))
HOST_PORT = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST),))
FULL_NODE = replace(V1, resources=ResourceRequirements(reservations=Resources(memory_bytes=10 << 30)))
VOLUME = (Mount(type=MountType.VOLUME, source="data", target="/data"),)
SHAPES: dict[str, dict[str, object]] = {
    "replicated": {"replicas": 3},
    "global": {"mode": Global()},
    "pinned volume": {"task": replace(V1, container=replace(V1.container, mounts=VOLUME))},
    "host port": {"replicas": 2, "endpoint": HOST_PORT},
    "global host port": {"mode": Global(), "endpoint": HOST_PORT},
    "one per node": {"replicas": 2, "task": replace(V1, placement=Placement(max_replicas=1))},
    "full nodes": {"replicas": 2, "task": FULL_NODE},
}
CASES = [(shape, order) for shape in SHAPES for order in UpdateOrder]
CASES.remove(("full nodes", UpdateOrder.START_FIRST))  # Such an update waits for capacity.
each_case = pytest.mark.parametrize(("shape", "order"), CASES)


def start(shape: str, history: int = 5, **update: object) -> PullingSwarm:
    swarm = PullingSwarm(history=history)
    swarm.create_service(**SHAPES[shape], update=replace(UpdateConfig(), **update))
    swarm.advance_time(60)
    return swarm


@each_case
@pytest.mark.parametrize("action", list(FailureAction))
def test_missing_image_never_stops_a_task(shape: str, order: UpdateOrder, action: FailureAction) -> None:
    swarm = start(shape, order=order, failure_action=action)
    before = swarm.running()
    swarm.release("typo")
    swarm.become_leader()
    swarm.advance_time(60)
    assert swarm.running() == before
    assert swarm.tasks(where=lambda task: task.status.state is TaskState.REJECTED)
    outcomes = {FailureAction.PAUSE: UpdateState.PAUSED, FailureAction.ROLLBACK: UpdateState.ROLLBACK_COMPLETED}
    assert swarm.get_update_state() is outcomes.get(action, UpdateState.UPDATING)


@each_case
@pytest.mark.parametrize("parallelism", [1, 0])
def test_long_pull_keeps_old_tasks_until_it_finishes(shape: str, order: UpdateOrder, parallelism: int) -> None:
    swarm = start(shape, order=order, parallelism=parallelism)
    before = swarm.running()
    swarm.release("slow")
    swarm.become_leader()
    for node in swarm.state.nodes:  # The constraint enforcer checks a node's reservations when the node changes.
        swarm.change_node(node, spec=NodeSpec(annotations=Annotations(labels={"a": "b"})))
    swarm.advance_time(HOUR)
    assert swarm.running() == before
    assert [task for task in swarm.tasks() if task.spec_version == 2 and not is_task_active(task)] == []
    swarm.slow.clear()
    swarm.advance_time(60)
    assert swarm.images(swarm.tasks(where=is_task_active)) == swarm.images(swarm.running()) == ["slow"] * len(before)
    assert swarm.get_update_state() is UpdateState.COMPLETED


@each_case
@pytest.mark.parametrize("images", [("slow",), ("typo",), ("typo", "typo2")])
@pytest.mark.parametrize("history", [1, 5])
def test_old_version_is_restarted_while_new_one_cannot_start(
    shape: str, order: UpdateOrder, images: tuple[str, ...], history: int
) -> None:
    swarm = start(shape, history, order=order)
    swarm.missing.add("typo2")
    count = len(swarm.running())
    for image in images:
        swarm.release(image)
    for _ in range(2):
        for task in swarm.running():
            swarm.end_task(task, TaskState.FAILED)
        swarm.advance_time(4)
        assert swarm.running() == [], "the restart delay applies"
        swarm.advance_time(2)
        assert swarm.images(swarm.running()) == ["v1"] * count


@pytest.mark.parametrize("order", list(UpdateOrder))
def test_lost_node_is_replaced_with_old_version_during_pull(order: UpdateOrder) -> None:
    swarm = start("replicated", order=order)
    swarm.release("slow")
    swarm.lose_node(str(swarm.running()[0].node_id))
    swarm.advance_time(10)
    assert swarm.images(swarm.running()) == ["v1"] * 3


def test_start_first_update_retains_restart_of_task_that_has_just_crashed() -> None:
    swarm = start("pinned volume", order=UpdateOrder.START_FIRST)
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.settle()
    swarm.set_image("web", "typo")
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v1"]


def test_pause_cancels_staged_task_and_resume_prepares_another() -> None:
    swarm = start("host port")
    before = swarm.running()
    swarm.release("slow")
    swarm.update_service("web", pause=True)
    swarm.slow.clear()
    swarm.advance_time(HOUR)
    assert swarm.tasks() == before
    swarm.update_service("web", resume=True)
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["slow"] * 2


def test_retries_switch_one_slot_at_a_time_when_registry_returns() -> None:
    swarm = start("replicated", failure_action=FailureAction.CONTINUE)
    swarm.release("typo")
    swarm.advance_time(60)
    counts: list[int] = []
    swarm.on_events.append(lambda events: counts.append(len(swarm.running())))
    swarm.missing.clear()
    swarm.advance_time(60)
    assert (min(counts), swarm.images(swarm.running())) == (2, ["typo"] * 3)


@pytest.mark.parametrize("shape", ["host port", "full nodes"])
def test_prepared_task_waits_for_claims_of_old_task_without_limit(shape: str) -> None:
    swarm = start(shape)
    swarm.release("slow")
    swarm.responsive_nodes.clear()
    (staged,) = swarm.tasks(where=is_staged)
    swarm.end_task(staged, TaskState.READY)
    swarm.advance_time(10 * STOP_WAIT_S)
    assert swarm.state.tasks[staged.id].desired_state is TaskState.READY


@pytest.mark.parametrize("parallelism", [1, 2, 0])
def test_update_spreads_tasks_evenly(parallelism: int) -> None:
    swarm = PullingSwarm(3)
    swarm.create_service(replicas=6, update=UpdateConfig(parallelism=parallelism))
    for image in ("v2", "v3", "v4"):
        swarm.release(image)
        assert sorted(str(task.node_id) for task in swarm.running()) == ["n1", "n1", "n2", "n2", "n3", "n3"]


def test_prepared_task_starts_when_added_replicas_fit_on_no_node() -> None:
    swarm = start("host port")
    swarm.release("slow")
    swarm.scale("web", 4)
    swarm.settle()
    swarm.slow.clear()
    swarm.advance_time(60)
    assert "slow" in swarm.images(swarm.running())


def test_resumed_update_ignores_crash_whose_replacement_runs() -> None:
    swarm = start("replicated")
    swarm.behavior = lambda task: TaskState.FAILED
    swarm.release("v2")
    assert swarm.get_update_state() is UpdateState.PAUSED
    swarm.behavior = lambda task: None
    swarm.advance_time(6)
    swarm.update_service("web", resume=True)
    swarm.advance_time(60)
    assert (swarm.get_update_state(), swarm.images(swarm.running())) == (UpdateState.COMPLETED, ["v2"] * 3)
