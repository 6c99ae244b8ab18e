"""Tests how the control loops handle node conditions, and tasks that an engine or a reboot stopped."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.driver_results import build_node_exit
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import EngineDescription, Task
from swarmbus.kit.model.specs import ContainerSpec, Global, Mount, ReplicatedJob, RestartPolicy, TaskSpec, UpdateConfig
from swarmbus.kit.model.states import RestartCondition, TaskState, UpdateState
from swarmbus.kit.model.status.node_conditions import NodeCondition, get_node_conditions
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.typed_data.node_reports import HAS_FULL_DISK
from tests.support.simulated.convergence import MemorySwarm, a_node
from tests.unit.dispatcher.test_volume_pinning import with_volume

CONTAINER = TaskSpec(driver="docker", container=ContainerSpec(image="v1"))
NEVER = RestartPolicy(condition=RestartCondition.NONE)
CAUSES = (ReasonCode.ENGINE_STOPPED, ReasonCode.HOST_RESTARTED)
N1 = NodeId("n1")


def describe(swarm: MemorySwarm, name: str, *conditions: NodeCondition) -> None:
    plugins = HAS_FULL_DISK.encode(NodeCondition.DISK_FULL in conditions)
    drivers = ("fake",) if NodeCondition.ENGINE_DOWN in conditions else ("docker", "fake")
    engine = EngineDescription(name="docker", plugins=plugins)
    swarm.change_node(name, description=replace(a_node(name).description, engine=engine, drivers=drivers))
    assert get_node_conditions(swarm.state.nodes[NodeId(name)]) == set(conditions)


def docker_swarm(nodes: int) -> MemorySwarm:
    swarm = MemorySwarm(nodes)
    for name in list(swarm.state.nodes):
        describe(swarm, name)
    return swarm


def assign_without_starting(**fields: object) -> MemorySwarm:
    """Return a cluster whose service has an unstarted task on n1, and in which n2 is free."""
    swarm = docker_swarm(1)
    swarm.responsive_nodes.discard(N1)
    swarm.create_service(**fields)  # type: ignore[arg-type]
    swarm.settle()
    swarm.add_node("n2")
    describe(swarm, "n2")
    return swarm


def stop_by_node(swarm: MemorySwarm, task: Task, cause: ReasonCode) -> None:
    swarm.end_task(task, TaskState.FAILED, error=build_node_exit(cause).reason)
    swarm.settle()


def test_node_that_never_had_docker_has_no_condition() -> None:
    assert not get_node_conditions(a_node("n1"))


def test_engine_down_holds_back_only_containers_until_it_clears() -> None:
    swarm = docker_swarm(1)
    swarm.create_service(name="native")
    swarm.settle()
    native = swarm.running("native")
    describe(swarm, "n1", NodeCondition.ENGINE_DOWN)
    swarm.create_service(task=CONTAINER)
    swarm.become_leader()
    swarm.settle()
    assert [task.status.error for task in swarm.tasks()] == ["no suitable node (Docker engine down on 1 node)"]
    assert swarm.running("native") == native
    describe(swarm, "n1")
    swarm.settle()
    assert len(swarm.running()) == 1


def test_full_disk_is_last_resort_for_new_tasks() -> None:
    swarm = docker_swarm(2)
    describe(swarm, "n1", NodeCondition.DISK_FULL)
    swarm.create_service(replicas=4)
    swarm.create_service(name="everywhere", mode=Global())
    limited = replace(CONTAINER, placement=replace(CONTAINER.placement, max_replicas=1))
    swarm.create_service(name="limited", task=limited, replicas=2)
    swarm.settle()
    assert [task.node_id for task in swarm.running()] == ["n2"] * 4
    assert len(swarm.running("everywhere")) == len(swarm.running("limited")) == 2


@pytest.mark.parametrize("condition", NodeCondition)
@pytest.mark.parametrize("restart", [NEVER, RestartPolicy(max_attempts=1)])
def test_unstarted_task_moves_without_using_restart_attempt(condition: NodeCondition, restart: RestartPolicy) -> None:
    swarm = assign_without_starting(task=CONTAINER, restart=restart)
    describe(swarm, "n1", condition)
    swarm.settle()
    swarm.responsive_nodes.add(N1)
    swarm.settle()
    assert [(task.node_id, task.attempt) for task in swarm.running()] == [("n2", 0)]


@pytest.mark.parametrize(
    ("condition", "state", "fields"),
    [
        (NodeCondition.ENGINE_DOWN, TaskState.RUNNING, {}),
        (NodeCondition.ENGINE_DOWN, TaskState.PREPARING, {"mode": Global()}),
        (NodeCondition.ENGINE_DOWN, TaskState.PREPARING, {"mode": ReplicatedJob(), "restart": NEVER}),
        (NodeCondition.ENGINE_DOWN, TaskState.STARTING, {"mode": ReplicatedJob()}),
        (NodeCondition.DISK_FULL, TaskState.PREPARING, {"mode": ReplicatedJob()}),
        (
            NodeCondition.ENGINE_DOWN,
            TaskState.STARTING,
            {
                "task": replace(
                    CONTAINER, container=ContainerSpec(image="v1", mounts=(Mount(source="/a", target="/a"),))
                )
            },
        ),
    ],
)
def test_task_stays_when_moving_is_unsafe_or_useless(
    condition: NodeCondition, state: TaskState, fields: dict[str, object]
) -> None:
    swarm = assign_without_starting(**{"task": CONTAINER, **fields})
    (task,) = swarm.tasks()
    swarm.end_task(task, state)
    swarm.settle()
    describe(swarm, "n1", condition)
    swarm.settle()
    assert swarm.state.tasks[task.id].desired_state is task.desired_state


@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize("restart", [NEVER, RestartPolicy(condition=RestartCondition.ON_FAILURE, max_attempts=1)])
@pytest.mark.parametrize("mode", [None, Global()])
def test_task_stopped_by_node_is_always_replaced(
    cause: ReasonCode, restart: RestartPolicy, mode: Global | None
) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(restart=restart, mode=mode)
    swarm.settle()
    for _ in range(3):
        stop_by_node(swarm, swarm.running()[0], cause)
        assert [task.attempt for task in swarm.running()] == [0]


@pytest.mark.parametrize(("restart", "runs"), [(NEVER, 1), (RestartPolicy(condition=RestartCondition.ON_FAILURE), 2)])
def test_job_stopped_by_node_runs_again_only_if_policy_allows(restart: RestartPolicy, runs: int) -> None:
    swarm = assign_without_starting(mode=ReplicatedJob(), restart=restart)
    stop_by_node(swarm, swarm.tasks()[0], ReasonCode.ENGINE_STOPPED)
    assert len(swarm.tasks()) == runs


@pytest.mark.parametrize("cause", CAUSES)
def test_task_stopped_by_node_does_not_fail_update(cause: ReasonCode) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(monitor_s=600.0))
    swarm.settle_for(20)
    assert swarm.images(swarm.running()) == ["v2"]
    stop_by_node(swarm, swarm.running()[0], cause)
    status = swarm.service().update_status
    assert status is not None
    assert status.state in {UpdateState.UPDATING, UpdateState.COMPLETED}
    assert swarm.images(swarm.running()) == ["v2"]


def test_old_failures_are_not_inherited_from_task_that_ran_until_its_node_stopped_it() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(restart=RestartPolicy(delay_s=0))
    swarm.settle()
    for _ in range(3):
        swarm.end_task(swarm.running()[0], TaskState.FAILED, error="task: non-zero exit (1)")
        swarm.settle()
    stop_by_node(swarm, swarm.running()[0], ReasonCode.HOST_RESTARTED)
    assert [task.attempt for task in swarm.running()] == [3]
    swarm.advance_time(86400)
    error = build_node_exit(ReasonCode.HOST_RESTARTED).reason
    swarm.end_task(swarm.running()[0], TaskState.FAILED, error=error, timestamp=swarm.now)
    swarm.settle()
    assert [task.attempt for task in swarm.running()] == [0]


@pytest.mark.parametrize("condition", NodeCondition)
@pytest.mark.parametrize("restart", [NEVER, RestartPolicy()])
def test_task_with_pinned_volume_stays_on_node_with_condition(condition: NodeCondition, restart: RestartPolicy) -> None:
    swarm, spec = docker_swarm(2), with_volume("web")
    swarm.create_service(replace(spec, task=replace(spec.task, driver="docker", restart=restart)))
    swarm.advance_time(5)
    (first,) = swarm.running()
    assert first.node_id is not None
    swarm.responsive_nodes.discard(first.node_id)
    stop_by_node(swarm, first, ReasonCode.ENGINE_STOPPED)
    describe(swarm, first.node_id, condition)
    swarm.become_leader()
    swarm.advance_time(600)
    assert not swarm.running()
    swarm.responsive_nodes.add(first.node_id)
    describe(swarm, first.node_id)
    swarm.advance_time(60)
    assert [task.node_id for task in swarm.running()] == [first.node_id]
