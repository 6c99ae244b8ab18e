"""Tests for replicated services: filling slots, scale-down order, and avoiding duplicate tasks in a slot."""

from __future__ import annotations

from collections import Counter

from swarmbus.dispatcher.core.orchestrator.replicated import CREATED_MAX, REMOVED_SLOTS_MAX
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.specs import Placement, RestartPolicy, TaskSpec
from swarmbus.kit.model.states import RestartCondition, TaskState
from swarmbus.kit.state.packed_task_writes import decode_packed_tasks
from swarmbus.kit.state.transaction import Action, build_remove_op
from tests.support.simulated.convergence import MemorySwarm, a_service_spec


def test_tasks_fill_lowest_slots_and_spread_across_nodes() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(replicas=6)
    swarm.settle()
    assert [task.slot for task in swarm.running()] == [1, 2, 3, 4, 5, 6]
    assert set(Counter(task.node_id for task in swarm.running()).values()) == {2}


def test_task_is_created_allocated_and_scheduled_in_one_write() -> None:
    swarm = MemorySwarm(2)
    swarm.settle()
    swarm.create_service(replicas=2)
    proposals = swarm.plan()
    assert [op.action for proposal in proposals for op in proposal.ops] == [Action.TASKS]
    swarm.commit(proposals[0])
    assert [task.status.state for task in swarm.tasks()] == [TaskState.ASSIGNED] * 2


def test_scale_up_adds_only_missing_tasks() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    before = {task.id for task in swarm.running()}
    swarm.scale("web", 5)
    swarm.settle()
    assert len(swarm.running()) == 5
    assert before < {task.id for task in swarm.running()}
    assert swarm.service().update_status is None, "scaling is not an update"


def test_scale_down_removes_tasks_from_busiest_nodes_and_keeps_lowest_slot_numbers() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=4)
    swarm.settle()
    swarm.add_node("n2")
    swarm.scale("web", 6)
    swarm.settle()
    assert Counter(task.node_id for task in swarm.running()) == {"n1": 4, "n2": 2}
    swarm.scale("web", 4)
    swarm.settle()
    assert Counter(task.node_id for task in swarm.running()) == {"n1": 2, "n2": 2}
    assert [task.slot for task in swarm.running() if task.node_id == "n1"] == [1, 2]


def test_scale_down_removes_unassigned_task_first() -> None:
    swarm = MemorySwarm(1)
    spec = a_service_spec(replicas=3, task=TaskSpec(driver="fake", placement=Placement(max_replicas=2)))
    swarm.create_service(spec)
    swarm.settle()
    assert [task.node_id for task in swarm.tasks()].count(None) == 1
    swarm.scale("web", 2)
    swarm.settle()
    assert len(swarm.running()) == 2
    assert len(swarm.tasks()) == 2


def test_scale_down_removes_unassigned_task_in_preference_to_task_that_is_starting() -> None:
    swarm = MemorySwarm(2)
    swarm.behavior = lambda task: TaskState.STARTING
    swarm.create_service(a_service_spec(replicas=2, task=TaskSpec(driver="fake", placement=Placement(max_replicas=1))))
    swarm.settle()
    first, second = swarm.tasks()
    assert first.node_id is not None
    swarm.lose_node(first.node_id)
    swarm.settle()
    assert [(task.slot, task.node_id) for task in swarm.tasks(where=is_task_active)] == [(1, None), (2, second.node_id)]
    swarm.scale("web", 1)
    swarm.settle(agents=False)
    assert [task.id for task in swarm.tasks(where=is_task_active)] == [second.id]


def test_scale_down_keeps_running_task_and_removes_task_waiting_to_restart() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=2, restart=RestartPolicy(delay_s=60.0))
    swarm.settle()
    survivor = swarm.running()[1]
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.settle()
    assert swarm.running() == [survivor], "the replacement must wait"
    swarm.scale("web", 1)
    swarm.settle()
    assert swarm.running() == [survivor]


def test_scale_down_retains_running_tasks_even_on_fuller_node() -> None:
    swarm = MemorySwarm(2)
    swarm.behavior = lambda task: TaskState.STARTING if task.node_id == "n2" else None
    swarm.create_service(replicas=4)
    swarm.settle_for(5)
    running = swarm.running()
    assert {task.node_id for task in running} == {"n1"}
    swarm.scale("web", 2)
    swarm.settle_for(5)
    assert swarm.running() == running


def test_scale_to_zero_and_back_creates_new_tasks() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    swarm.scale("web", 0)
    swarm.settle()
    assert swarm.tasks() == []
    swarm.scale("web", 2)
    swarm.settle()
    assert [task.slot for task in swarm.running()] == [1, 2]


def test_deleted_task_is_recreated_in_same_slot() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    swarm.write(build_remove_op(swarm.running()[1]))
    swarm.settle()
    assert [task.slot for task in swarm.running()] == [1, 2]


def test_finished_task_that_is_not_restarted_still_counts_as_replica() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=1, restart=RestartPolicy(condition=RestartCondition.NONE))
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.COMPLETE)
    swarm.advance_time(3600)
    assert [task.status.state for task in swarm.tasks()] == [TaskState.COMPLETE]
    swarm.scale("web", 2)
    swarm.settle()
    assert [task.slot for task in swarm.running()] == [2]
    swarm.scale("web", 1)
    swarm.settle()
    assert [task.slot for task in swarm.running()] == [2], "the terminated slot must be removed first"


def test_service_removal_deletes_tasks_and_spec_versions() -> None:
    swarm = MemorySwarm(2)
    service = swarm.create_service(replicas=3)
    swarm.settle()
    swarm.remove_service("web")
    swarm.settle(agents=False)
    assert {task.desired_state for task in swarm.tasks()} == {TaskState.REMOVE}
    assert swarm.state.get_spec_versions(service.id), "a template must be retained while a task refers to it"
    swarm.settle()
    assert swarm.tasks() == []
    assert not swarm.state.get_spec_versions(service.id)


def test_large_service_is_created_in_batches_without_blocking_others() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=4500)
    proposals = swarm.plan()
    sizes = [
        len(decode_packed_tasks(op.object))
        for proposal in proposals
        for op in proposal.ops
        if op.action is Action.TASKS
    ]
    assert sum(sizes) == CREATED_MAX
    assert max(sizes) < CREATED_MAX, "transactions must be small, because managers apply each in one step"
    swarm.create_service(name="small", replicas=1)
    swarm.plan()
    assert [task.service_id for task in swarm.planning.pending.tasks.values()].count(swarm.service("small").id) == 1
    swarm.settle()
    assert len(swarm.running()) == 4500


def test_large_service_scales_down_in_batches_to_exact_count() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(replicas=3 * REMOVED_SLOTS_MAX)
    swarm.settle()
    swarm.scale("web", 10)
    proposals = swarm.plan()
    removed = [task for task in swarm.planning.pending.tasks.values() if not is_task_active(task)]
    assert len(removed) == REMOVED_SLOTS_MAX
    for proposal in proposals:
        swarm.commit(proposal)
    for task in swarm.running()[:20]:
        swarm.end_task(task, TaskState.FAILED)  # some were selected for removal and have now already ended
    swarm.settle()
    swarm.advance_time(60)
    assert len(swarm.running()) == len({task.slot for task in swarm.tasks()}) == 10


def test_large_service_retains_remaining_tasks_when_scaled_back_up() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(replicas=3 * REMOVED_SLOTS_MAX)
    swarm.settle()
    original_ids = {task.id for task in swarm.running()}
    swarm.scale("web", 10)
    swarm.plan()
    swarm.scale("web", 2 * REMOVED_SLOTS_MAX)
    swarm.settle()
    assert len(swarm.running()) == 2 * REMOVED_SLOTS_MAX
    assert {task.id for task in swarm.running()} <= original_ids
