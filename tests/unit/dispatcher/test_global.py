"""Tests for global services, which run one task on every eligible node."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Meta
from swarmbus.kit.model.specs import ContainerSpec, Global, NodeSpec, Placement, RestartPolicy, TaskSpec, UpdateConfig
from swarmbus.kit.model.states import (
    Availability,
    FailureAction,
    NodeState,
    RestartCondition,
    Role,
    TaskState,
    UpdateOrder,
    UpdateState,
)
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace


def swarm_with(nodes: int = 3, **fields: object) -> MemorySwarm:
    swarm = MemorySwarm(nodes)
    swarm.create_service(a_service_spec(mode=Global(), **fields))  # type: ignore[arg-type]
    swarm.settle()
    return swarm


def running_nodes(swarm: MemorySwarm) -> list[str]:
    return sorted(str(task.node_id) for task in swarm.running())


def test_every_node_gets_one_task_including_new_nodes() -> None:
    swarm = swarm_with()
    assert running_nodes(swarm) == ["n1", "n2", "n3"]
    swarm.add_node("n4")
    swarm.settle()
    assert running_nodes(swarm) == ["n1", "n2", "n3", "n4"]


def test_only_nodes_meeting_constraints_get_task() -> None:
    placement = Placement(constraints=("node.hostname!=n2",))
    swarm = swarm_with(task=TaskSpec(driver="fake", placement=placement))
    assert running_nodes(swarm) == ["n1", "n3"]


@pytest.mark.parametrize("condition", RestartCondition)
def test_drained_node_loses_task_and_regains_it_when_activated(condition: RestartCondition) -> None:
    swarm = swarm_with(restart=RestartPolicy(condition=condition))
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.settle()
    assert running_nodes(swarm) == ["n2", "n3"]
    assert [task.desired_state for task in swarm.tasks() if task.node_id == "n1"] == [TaskState.SHUTDOWN]
    swarm.change_node("n1", spec=NodeSpec())
    swarm.settle()
    assert running_nodes(swarm) == ["n1", "n2", "n3"]


def test_paused_node_keeps_its_task() -> None:
    swarm = swarm_with()
    before = {task.id for task in swarm.running()}
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.PAUSE))
    swarm.add_node("n4", spec=NodeSpec(availability=Availability.PAUSE))
    swarm.settle()
    assert {task.id for task in swarm.running()} == before


def test_update_skips_paused_node_until_activated() -> None:
    swarm = swarm_with()
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.PAUSE))
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    assert {task.node_id: task.spec_version for task in swarm.running()} == {"n1": 1, "n2": 2, "n3": 2}
    swarm.change_node("n1", spec=NodeSpec())
    swarm.advance_time(60)
    assert {task.node_id: task.spec_version for task in swarm.running()} == {"n1": 2, "n2": 2, "n3": 2}


def test_task_failure_on_reactivated_node_does_not_roll_back_finished_update() -> None:
    swarm = swarm_with(update=UpdateConfig(failure_action=FailureAction.ROLLBACK), restart=RestartPolicy(delay_s=1))
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.PAUSE))
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    swarm.behavior = lambda task: TaskState.FAILED if task.node_id == "n1" else None
    swarm.change_node("n1", spec=NodeSpec())
    swarm.advance_time(60)
    assert {task.node_id: task.spec_version for task in swarm.running()} == {"n2": 2, "n3": 2}
    assert swarm.service().spec_version == 2


@pytest.mark.parametrize("condition", RestartCondition)
def test_down_node_gets_new_task_when_it_returns(condition: RestartCondition) -> None:
    swarm = swarm_with(restart=RestartPolicy(condition=condition))
    swarm.lose_node("n1")
    swarm.settle()
    assert running_nodes(swarm) == ["n2", "n3"]
    assert [task.desired_state for task in swarm.tasks() if task.node_id == "n1"] == [TaskState.SHUTDOWN]
    swarm.set_node_state("n1", NodeState.READY)
    swarm.responsive_nodes.add("n1")  # type: ignore[arg-type]
    swarm.settle()
    assert running_nodes(swarm) == ["n1", "n2", "n3"]


@pytest.mark.parametrize("condition", RestartCondition)
def test_node_gets_new_task_after_power_loss(condition: RestartCondition) -> None:
    swarm = swarm_with(restart=RestartPolicy(condition=condition))
    (task,) = (task for task in swarm.running() if task.node_id == "n1")
    swarm.lose_node("n1")
    swarm.settle()
    swarm.set_node_state("n1", NodeState.READY)
    swarm.end_task(task, TaskState.FAILED, exit_code=137)
    swarm.responsive_nodes.add("n1")  # type: ignore[arg-type]
    swarm.settle()
    assert running_nodes(swarm) == ["n1", "n2", "n3"]


def test_task_of_removed_node_is_deleted() -> None:
    swarm = swarm_with()
    swarm.responsive_nodes.discard("n1")
    swarm.write(build_remove_op(swarm.state.nodes["n1"]))  # type: ignore[index]
    swarm.settle()
    assert {task.node_id for task in swarm.tasks()} == {"n2", "n3"}


@pytest.mark.parametrize(
    ("condition", "runs"), [(RestartCondition.ANY, 3), (RestartCondition.ON_FAILURE, 3), (RestartCondition.NONE, 2)]
)
def test_failed_task_restarts_on_its_node_according_to_policy(condition: RestartCondition, runs: int) -> None:
    swarm = swarm_with(restart=RestartPolicy(condition=condition, delay_s=0))
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.advance_time(10)
    assert len(swarm.running()) == runs
    swarm.become_leader()
    swarm.advance_time(10)
    assert len(swarm.running()) == runs


def test_services_on_same_node_follow_own_restart_policies() -> None:
    swarm = swarm_with(1, restart=RestartPolicy(condition=RestartCondition.NONE))
    swarm.create_service(a_service_spec("other", mode=Global(), restart=RestartPolicy(delay_s=0)))
    swarm.settle()
    for name in ("web", "other"):
        swarm.end_task(swarm.running(name)[0], TaskState.FAILED)
    swarm.advance_time(10)
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.ACTIVE, desired_role=Role.MANAGER))
    swarm.advance_time(10)
    assert (len(swarm.running("web")), len(swarm.running("other"))) == (0, 1)


def test_update_replaces_task_on_every_node() -> None:
    swarm = swarm_with()
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v2"] * 3
    assert running_nodes(swarm) == ["n1", "n2", "n3"]


@pytest.mark.parametrize("order", UpdateOrder)
def test_update_with_narrower_constraints_stops_excluded_tasks_and_completes(order: UpdateOrder) -> None:
    swarm = swarm_with(update=UpdateConfig(order=order))
    narrower = TaskSpec(
        driver="fake",
        container=ContainerSpec(image="v2"),
        placement=Placement(constraints=("node.hostname!=n2",)),
    )
    swarm.update_service("web", _replace(swarm.service().spec, task=narrower))
    swarm.advance_time(60)
    status = swarm.service().update_status
    assert status is not None
    assert status.state is UpdateState.COMPLETED
    assert [(task.node_id, task.spec_version) for task in swarm.tasks(where=is_task_active)] == [("n1", 2), ("n3", 2)]


def test_removing_service_removes_all_tasks() -> None:
    swarm = swarm_with()
    swarm.remove_service("web")
    swarm.settle()
    assert swarm.tasks() == []


def test_deleted_task_is_recreated_on_its_node() -> None:
    swarm = swarm_with()
    task = swarm.running()[0]
    swarm.write(build_remove_op(task))
    swarm.settle()
    assert running_nodes(swarm) == ["n1", "n2", "n3"]
    assert task.id not in {each.id for each in swarm.tasks()}


def test_new_leader_reconciles_global_services() -> None:
    swarm = swarm_with(4)
    swarm.create_service(a_service_spec("gone", mode=Global()))
    swarm.settle()
    extra = _replace(swarm.running()[0], id=TaskId("extra"), meta=Meta())
    swarm.depose()
    swarm.write(create(extra))
    swarm.remove_service("gone")
    swarm.change_node("n2", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.responsive_nodes.discard(NodeId("n3"))
    swarm.write(build_remove_op(swarm.state.nodes[NodeId("n3")]))
    failed = next(task for task in swarm.running() if task.node_id == "n4")
    swarm.write(build_update_op(_replace(failed, status=_replace(failed.status, state=TaskState.FAILED))))
    swarm.become_leader()
    swarm.advance_time(20)
    assert running_nodes(swarm) == ["n1", "n4"]
    assert swarm.tasks("gone") == []
    assert {task.node_id for task in swarm.tasks()} <= {"n1", "n2", "n4"}


def test_duplicate_task_on_node_is_stopped() -> None:
    swarm = swarm_with()
    extra = _replace(swarm.running()[0], id=TaskId("zzz"), meta=Meta())
    swarm.write(create(extra))
    swarm.settle()
    swarm.become_leader()
    swarm.settle()
    assert running_nodes(swarm) == ["n1", "n2", "n3"]
