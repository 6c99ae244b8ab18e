"""Tests for rolling updates: how a spec change is applied across slots, and how failures are handled."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.dispatcher.core.orchestrator.rolling_update import STARTED_SLOTS_MAX, build_rollback_writes
from swarmbus.dispatcher.core.orchestrator.update_progress import Progress
from swarmbus.dispatcher.core.planning.time_slicing import BATCH_SIZE
from swarmbus.dispatcher.core.tasks.lifecycle import is_staged
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import UpdateServiceRequest
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Global,
    NodeSpec,
    Placement,
    PortConfig,
    Replicated,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    Availability,
    FailureAction,
    NodeState,
    PublishMode,
    RestartCondition,
    TaskState,
    UpdateOrder,
    UpdateState,
)
from swarmbus.kit.model.status.reasons import ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.state.transaction import Action, build_update_op, create
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace


def make_cluster(replicas: int = 4, nodes: int = 2) -> MemorySwarm:
    swarm = MemorySwarm(nodes)
    swarm.create_service(replicas=replicas)
    swarm.settle()
    return swarm


def state_of(swarm: MemorySwarm) -> UpdateState | None:
    status = swarm.service().update_status
    return None if status is None else status.state


def prepare_new_task(swarm: MemorySwarm) -> None:
    """Let the staged task become ready, while the agents do nothing else."""
    swarm.settle(agents=False)
    (staged,) = swarm.tasks(where=is_staged)
    swarm.end_task(staged, TaskState.READY)
    swarm.settle(agents=False)


def failing(image: str, swarm: MemorySwarm):  # type: ignore[no-untyped-def]
    """Return a behavior that makes tasks with ``image`` fail on start."""

    def behave(task: Task) -> TaskState | None:
        return TaskState.FAILED if swarm.images([task]) == [image] else None

    return behave


@pytest.mark.parametrize("parallelism", [1, 2, 0])
def test_update_respects_parallelism(parallelism: int) -> None:
    swarm = make_cluster()
    running_counts = [4]
    swarm.on_events.append(lambda events: running_counts.append(len(swarm.running())))
    swarm.set_image("web", "v2", UpdateConfig(parallelism=parallelism))
    swarm.settle()
    assert swarm.images(swarm.running()) == ["v2"] * 4
    assert state_of(swarm) is UpdateState.UPDATING, "the update must still be in its monitoring period"
    swarm.advance_time(5.1)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert min(running_counts) == 4 - (parallelism or 4)
    assert [task.slot for task in swarm.running()] == [1, 2, 3, 4]


def test_update_waits_for_delay_between_slots() -> None:
    swarm = make_cluster(3)
    swarm.set_image("web", "v2", UpdateConfig(delay_s=10))
    swarm.settle()
    assert swarm.images(swarm.running()).count("v2") == 1
    swarm.advance_time(9)
    assert swarm.images(swarm.running()).count("v2") == 1
    swarm.advance_time(2)
    assert swarm.images(swarm.running()).count("v2") == 2


def test_stop_first_starts_new_task_after_old_task_stops() -> None:
    swarm = make_cluster(1, nodes=1)
    swarm.set_image("web", "v2")
    prepare_new_task(swarm)
    old, new = sorted(swarm.tasks(), key=lambda task: task.spec_version)
    assert (old.desired_state, new.desired_state) == (TaskState.SHUTDOWN, TaskState.READY)
    swarm.end_task(old, TaskState.SHUTDOWN)
    swarm.settle(agents=False)
    assert swarm.state.tasks[new.id].desired_state is TaskState.RUNNING


def test_stop_first_order_still_waits_for_old_task_when_second_update_interrupts_first() -> None:
    swarm = MemorySwarm(2)
    most_of_a_node = ResourceRequirements(reservations=Resources(memory_bytes=10 << 30))
    placement = Placement(constraints=("node.labels.a==b",))
    swarm.create_service(a_service_spec(task=TaskSpec(driver="fake", placement=placement, resources=most_of_a_node)))
    (node, other) = swarm.state.nodes
    swarm.change_node(node, spec=NodeSpec(annotations=Annotations(labels={"a": "b"})))
    swarm.settle()
    swarm.responsive_nodes.clear()
    swarm.set_image("web", "v2")
    prepare_new_task(swarm)
    assert [task.desired_state for task in swarm.tasks(where=is_task_active)] == [TaskState.READY]
    swarm.change_node(other, spec=NodeSpec(annotations=Annotations(labels={"a": "b"})))
    swarm.set_image("web", "v3")
    prepare_new_task(swarm)
    (new,) = swarm.tasks(where=is_task_active)
    assert (new.node_id, new.desired_state) == (other, TaskState.READY), "the first task still runs"


def test_start_first_stops_old_task_after_new_task_runs() -> None:
    swarm = make_cluster(3)
    running_counts: list[int] = []
    swarm.on_events.append(lambda events: running_counts.append(len({task.slot for task in swarm.running()})))
    swarm.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST, parallelism=2))
    swarm.advance_time(20)
    assert min(running_counts) == 3, "a slot was temporarily empty"
    assert swarm.images(swarm.running()) == ["v2"] * 3
    assert state_of(swarm) is UpdateState.COMPLETED


def test_scale_or_label_change_restarts_no_tasks() -> None:
    swarm = make_cluster(2)
    before = {task.id for task in swarm.running()}
    spec = swarm.service().spec
    swarm.update_service("web", _replace(spec, annotations=_replace(spec.annotations, labels={"a": "b"})))
    swarm.scale("web", 3)
    swarm.advance_time(60)
    assert state_of(swarm) is None
    assert before < {task.id for task in swarm.running()}


def test_placement_change_restarts_only_tasks_on_unsuitable_nodes() -> None:
    swarm = make_cluster(2)
    unaffected = next(task for task in swarm.running() if task.node_id == "n1")
    spec = swarm.service().spec
    placement = Placement(constraints=("node.hostname==n1",))
    swarm.update_service("web", _replace(spec, task=_replace(spec.task, placement=placement)))
    swarm.advance_time(60)
    assert {task.node_id for task in swarm.running()} == {"n1"}
    assert unaffected.id in {task.id for task in swarm.running()}
    assert len(swarm.running()) == 2


def test_published_port_change_replaces_tasks() -> None:
    swarm = make_cluster(2)
    before = {task.id for task in swarm.running()}
    spec = swarm.service().spec
    swarm.update_service("web", _replace(spec, endpoint=EndpointSpec(ports=(PortConfig(target_port=80),))))
    swarm.advance_time(30)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert not before & {task.id for task in swarm.running()}
    assert len(swarm.running()) == 2


def test_credential_change_does_not_restart_running_tasks() -> None:
    swarm = make_cluster(2)
    before = {task.id for task in swarm.running()}
    spec = swarm.service().spec
    container = _replace(spec.task.container, registry_auth="secret")
    swarm.update_service("web", _replace(spec, task=_replace(spec.task, container=container)))
    swarm.advance_time(60)
    assert {task.id for task in swarm.running()} == before


def test_credential_change_replaces_preparing_task() -> None:
    swarm = make_cluster(1)
    nodes = set(swarm.responsive_nodes)
    swarm.responsive_nodes.clear()
    swarm.set_image("web", "v2")
    swarm.settle()
    old, stuck = swarm.tasks()
    swarm.end_task(old, TaskState.SHUTDOWN)
    swarm.end_task(stuck, TaskState.PREPARING)
    swarm.settle()
    spec = swarm.service().spec
    container = _replace(spec.task.container, registry_auth="secret")
    swarm.update_service("web", _replace(spec, task=_replace(spec.task, container=container)))
    swarm.settle()
    swarm.responsive_nodes.update(nodes)
    swarm.advance_time(60)
    (running,) = swarm.running()
    assert (running.id != stuck.id, running.spec_version) == (True, 3)


def test_update_waits_at_most_one_minute_for_old_task_to_stop() -> None:
    swarm = make_cluster(1)
    swarm.responsive_nodes.clear()
    swarm.set_image("web", "v2")
    swarm.advance_time(600)  # The time that the pull takes doesn't count.
    prepare_new_task(swarm)
    swarm.advance_time(59.9)
    old, new = swarm.tasks()
    assert (old.desired_state, new.desired_state) == (TaskState.SHUTDOWN, TaskState.READY)
    swarm.advance_time(0.2)
    assert swarm.tasks()[-1].desired_state is TaskState.RUNNING


def test_update_pauses_after_first_failure_and_stays_paused() -> None:
    swarm = make_cluster(4)
    swarm.behavior = failing("v2", swarm)
    swarm.set_image("web", "v2")
    swarm.advance_time(200)
    assert state_of(swarm) is UpdateState.PAUSED
    assert swarm.images(swarm.running()) == ["v1"] * 3
    status = swarm.service().update_status
    assert status is not None
    assert status.message.startswith("update paused due to failure or early termination of task ")
    swarm.become_leader()
    swarm.advance_time(200)
    assert state_of(swarm) is UpdateState.PAUSED
    assert swarm.images(swarm.running()) == ["v1"] * 3


def test_task_that_exits_during_paused_update_restarts_with_its_old_spec() -> None:
    swarm = make_cluster(4)
    swarm.behavior = failing("bad", swarm)
    swarm.set_image("web", "bad")
    swarm.advance_time(60)
    assert (state_of(swarm), len(swarm.running())) == (UpdateState.PAUSED, 3)
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.advance_time(60)
    swarm.lose_node("n1")
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v1"] * 3
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v2"] * 4


def test_failure_action_continue_updates_all_slots_despite_failures() -> None:
    swarm = make_cluster(3)
    broken = {"first"}

    def behave(task: Task) -> TaskState | None:
        if swarm.images([task]) == ["v2"] and broken:
            broken.clear()
            return TaskState.FAILED
        return None

    swarm.behavior = behave
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.CONTINUE))
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v2"] * 3
    assert state_of(swarm) is UpdateState.COMPLETED


def test_failed_update_rolls_back_only_updated_slots() -> None:
    swarm = make_cluster(4)
    before = {task.slot: task.id for task in swarm.running()}
    swarm.behavior = failing("v2", swarm)
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(60)
    assert state_of(swarm) is UpdateState.ROLLBACK_COMPLETED
    assert swarm.images(swarm.running()) == ["v1"] * 4
    unchanged_slots = [slot for slot, task_id in before.items() if task_id in {task.id for task in swarm.running()}]
    assert unchanged_slots == [2, 3, 4]
    assert swarm.service().spec_version == 1
    assert swarm.service().previous_spec is None


@pytest.mark.parametrize("order", UpdateOrder)
@pytest.mark.parametrize("parallelism", [1, 0])
def test_full_disk_fails_update_only_when_no_other_node_remains(order: UpdateOrder, parallelism: int) -> None:
    config = UpdateConfig(failure_action=FailureAction.ROLLBACK, order=order, parallelism=parallelism)
    swarm = make_cluster(4, nodes=3)
    swarm.behavior = lambda task: TaskState.REJECTED if task.node_id in swarm.full else None
    swarm.full = frozenset({"n1", "n3"})
    swarm.set_image("web", "v2", config)
    swarm.advance_time(100)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert {(task.node_id, *swarm.images([task])) for task in swarm.running()} == {("n2", "v2")}

    swarm.full = frozenset({"n1", "n2", "n3"})
    swarm.set_image("web", "v3", config)
    swarm.advance_time(20)
    status = swarm.service().update_status
    assert status is not None
    assert "due to failure" in status.message


def test_full_disk_fails_update_when_task_cannot_be_restarted() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=1, restart=RestartPolicy(condition=RestartCondition.NONE))
    swarm.advance_time(1)
    swarm.full = frozenset({"n1", "n2"})
    swarm.behavior = lambda task: TaskState.REJECTED if swarm.images([task]) == ["v2"] else None
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v1"]


@pytest.mark.parametrize("order", UpdateOrder)
def test_scaling_during_failing_update_does_not_change_spec_used_for_rollback(order: UpdateOrder) -> None:
    swarm = make_cluster(3)
    swarm.advance_time(1)
    swarm.behavior = failing("v2", swarm)
    swarm.responsive_nodes.clear()
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK, order=order))
    swarm.settle()
    swarm.scale("web", 5)
    swarm.responsive_nodes.update(swarm.state.nodes)
    swarm.advance_time(100)
    assert state_of(swarm) is UpdateState.ROLLBACK_COMPLETED
    assert swarm.images(swarm.running()) == ["v1"] * 5


def test_scaling_just_before_failing_update_does_not_change_spec_used_for_rollback() -> None:
    swarm = make_cluster(3)
    swarm.behavior = failing("v2", swarm)
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.scale("web", 4)
    swarm.scale("web", 5)
    swarm.advance_time(100)
    assert state_of(swarm) is UpdateState.ROLLBACK_COMPLETED
    assert swarm.images(swarm.running()) == ["v1"] * 5


def test_replica_count_set_during_rollback_is_kept_even_when_tasks_fail() -> None:
    swarm = make_cluster(3)
    swarm.advance_time(1)
    swarm.behavior = lambda task: TaskState.FAILED if task.slot == 1 else None
    config = UpdateConfig(parallelism=0, failure_action=FailureAction.ROLLBACK)
    swarm.set_image("web", "v2", config)
    while state_of(swarm) is not UpdateState.ROLLBACK_STARTED:
        for proposal in swarm.plan()[:1]:
            swarm.commit(proposal)
        swarm.run_agents()
    swarm.behavior = failing("v1", swarm)
    swarm.update_service("web", _replace(swarm.service().spec, mode=Replicated(replicas=5), update=config))
    swarm.advance_time(100)
    assert swarm.service().spec.mode == Replicated(replicas=5)


def test_scaling_during_manual_rollback_never_brings_back_spec_that_was_rolled_back() -> None:
    swarm = make_cluster(3)
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(100)
    swarm.update_service("web", _replace(swarm.service().spec, update=UpdateConfig()))
    swarm.set_image("web", "v3", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(100)
    spec = swarm.service().spec
    swarm.update_service("web", rollback=True)
    swarm.update_service("web", _replace(swarm.service().spec, update=spec.update, mode=Replicated(replicas=4)))
    swarm.behavior = failing("v2", swarm)
    swarm.advance_time(100)
    assert state_of(swarm) is UpdateState.PAUSED
    assert swarm.service().spec.task.container.image == "v2"


def test_failed_rollback_pauses_and_stays_paused() -> None:
    swarm = make_cluster(2)
    swarm.behavior = lambda task: TaskState.FAILED
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(600)
    assert state_of(swarm) is UpdateState.ROLLBACK_PAUSED


@pytest.mark.parametrize(("failing_slots", "final_state"), [({1}, UpdateState.COMPLETED), ({1, 2}, UpdateState.PAUSED)])
def test_failures_are_tolerated_up_to_max_failure_ratio(failing_slots: set[int], final_state: UpdateState) -> None:
    swarm = make_cluster(4)
    broken = set(failing_slots)

    def behave(task: Task) -> TaskState | None:
        if task.slot in broken and swarm.images([task]) == ["v2"]:
            broken.discard(task.slot)
            return TaskState.FAILED
        return None

    swarm.behavior = behave
    swarm.set_image("web", "v2", UpdateConfig(max_failure_ratio=0.25))
    swarm.advance_time(60)
    assert state_of(swarm) is final_state


def test_manual_rollback_swaps_specs_and_replaces_tasks() -> None:
    swarm = make_cluster(2)
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    service = swarm.service()
    request = UpdateServiceRequest(service_id=service.id, version=service.meta.version, rollback=True)
    swarm.write(*update_service(swarm.state, request, swarm.now).ops)
    swarm.advance_time(60)
    assert state_of(swarm) is UpdateState.ROLLBACK_COMPLETED
    assert swarm.images(swarm.running()) == ["v1"] * 2
    previous = swarm.service().previous_spec
    assert previous is not None
    assert previous.task.container.image == "v2"


def test_second_update_supersedes_first() -> None:
    swarm = make_cluster(4)
    swarm.set_image("web", "v2", UpdateConfig(delay_s=100))
    swarm.advance_time(50)
    swarm.set_image("web", "v3", UpdateConfig())
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v3"] * 4


def test_update_continues_after_leader_change() -> None:
    swarm = make_cluster(4)
    swarm.set_image("web", "v2", UpdateConfig(delay_s=10))
    for _ in range(6):
        swarm.advance_time(9)
        swarm.become_leader()
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v2"] * 4
    assert state_of(swarm) is UpdateState.COMPLETED


@pytest.mark.parametrize("order", UpdateOrder)
def test_large_parallel_update_yields_to_other_work(order: UpdateOrder) -> None:
    swarm = make_cluster(3 * BATCH_SIZE, nodes=3)
    swarm.set_image("web", "v2", UpdateConfig(parallelism=0, order=order))
    progress = Progress(swarm.planning.pending, swarm.service())
    assert len(list(progress.refresh(swarm.now))) == 3, "the refresh must yield before each batch"
    swarm.plan()
    assert len(swarm.planning.pending.tasks) == 3 * BATCH_SIZE + STARTED_SLOTS_MAX
    swarm.settle()
    assert swarm.images(swarm.running()) == ["v2"] * 3 * BATCH_SIZE


@pytest.mark.parametrize("order", UpdateOrder)
def test_update_continues_after_leader_with_clock_one_day_ahead(order: UpdateOrder) -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(replicas=3)
    swarm.settle()
    swarm.now += 24 * 3600
    swarm.become_leader()
    swarm.set_image("web", "v2", UpdateConfig(delay_s=1, order=order))
    swarm.settle()
    assert sorted(swarm.images(swarm.running())) == ["v1", "v1", "v2"]
    swarm.now -= 24 * 3600
    swarm.become_leader()
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v2"] * 3
    assert state_of(swarm) is UpdateState.COMPLETED


@pytest.mark.parametrize("order", UpdateOrder)
def test_node_power_loss_during_task_start_does_not_fail_update(order: UpdateOrder) -> None:
    swarm = make_cluster(2, nodes=3)
    swarm.behavior = lambda task: TaskState.STARTING if task.spec_version > 1 else None
    swarm.set_image("web", "v2", UpdateConfig(order=order, failure_action=FailureAction.ROLLBACK))
    while not (new := swarm.tasks(where=lambda task: task.status.state is TaskState.STARTING)):
        swarm.settle_for(1)
    swarm.behavior = lambda task: None
    assert new[0].node_id is not None
    swarm.lose_node(new[0].node_id)
    swarm.settle()
    swarm.set_node_state(new[0].node_id, NodeState.READY)
    swarm.end_task(new[0], TaskState.FAILED)
    swarm.responsive_nodes.add(new[0].node_id)
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v2"] * 2
    assert state_of(swarm) is UpdateState.COMPLETED


def test_unused_spec_versions_are_deleted_with_task_history() -> None:
    swarm = MemorySwarm(1, history=1)
    swarm.create_service(replicas=2)
    swarm.settle()
    for image in ("v2", "v3"):
        swarm.set_image("web", image)
        swarm.advance_time(30)
    assert set(swarm.state.get_spec_versions(swarm.service().id)) == {2, 3}, (
        "the current and previous versions must be retained"
    )


def test_rollback_succeeds_while_old_tasks_are_being_deleted() -> None:
    swarm = MemorySwarm(1, history=0)
    swarm.create_service()
    swarm.settle()
    swarm.set_image("web", "v2")
    while not any(op.action is Action.REMOVE for proposal in swarm.plan() for op in proposal.ops):
        for proposal in list(swarm._in_flight):
            swarm.commit(proposal)
        swarm.run_agents()
    swarm.update_service("web", rollback=True)
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v1"]


# -- manual pause and resume


def test_manually_paused_update_resumes_from_same_point() -> None:
    swarm = make_cluster()
    swarm.set_image("web", "v2", UpdateConfig(delay_s=10))
    swarm.advance_time(1)
    assert swarm.images(swarm.running()).count("v2") == 1
    swarm.update_service("web", pause=True)
    swarm.advance_time(100)
    assert (state_of(swarm), swarm.images(swarm.running()).count("v2")) == (UpdateState.PAUSED, 1)
    swarm.become_leader()
    swarm.update_service("web", resume=True)
    swarm.advance_time(200)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert swarm.images(swarm.running()) == ["v2"] * 4


def test_tasks_being_updated_before_pause_count_toward_parallelism_after_resume() -> None:
    swarm = make_cluster()
    swarm.set_image("web", "v2", UpdateConfig(parallelism=1, order=UpdateOrder.START_FIRST))
    swarm.settle(agents=False)
    swarm.update_service("web", pause=True)
    swarm.now += 1
    swarm.update_service("web", resume=True)
    swarm.settle(agents=False)
    assert swarm.images(swarm.tasks()).count("v2") == 1


def test_resuming_failed_update_resets_failure_count() -> None:
    swarm = make_cluster()
    swarm.behavior = failing("v2", swarm)
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    assert state_of(swarm) is UpdateState.PAUSED
    swarm.behavior = lambda task: None
    swarm.update_service("web", resume=True)
    swarm.advance_time(200)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert swarm.images(swarm.running()) == ["v2"] * 4


def test_paused_rollback_resumes_as_rollback() -> None:
    swarm = make_cluster()
    swarm.set_image("web", "v2", UpdateConfig(delay_s=10))
    swarm.advance_time(100)
    swarm.update_service("web", rollback=True)
    swarm.settle()
    swarm.update_service("web", pause=True)
    assert state_of(swarm) is UpdateState.ROLLBACK_PAUSED
    swarm.update_service("web", resume=True)
    swarm.advance_time(100)
    assert state_of(swarm) is UpdateState.ROLLBACK_COMPLETED
    assert swarm.images(swarm.running()) == ["v1"] * 4


def test_pause_requires_active_update_and_resume_requires_paused_update() -> None:
    swarm = make_cluster()
    with pytest.raises(FailedPrecondition, match="in progress"):
        swarm.update_service("web", pause=True)
    with pytest.raises(FailedPrecondition, match="not paused"):
        swarm.update_service("web", resume=True)


# -- edge cases


@pytest.mark.parametrize("parallelism", [1, 2, 0])
def test_start_first_falls_back_to_stop_first_at_max_replicas(parallelism: int) -> None:
    swarm = MemorySwarm(2)
    task = TaskSpec(driver="fake", placement=Placement(max_replicas=2), container=ContainerSpec(image="v1"))
    swarm.create_service(a_service_spec(replicas=4, task=task))
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST, parallelism=parallelism))
    swarm.settle()
    swarm.advance_time(100)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert swarm.images(swarm.running()) == ["v2"] * 4


def test_rollback_retains_its_cause_after_stop_first_fallback() -> None:
    swarm = MemorySwarm(1)
    task = TaskSpec(driver="fake", placement=Placement(max_replicas=1), container=ContainerSpec(image="v1"))
    start_first = UpdateConfig(order=UpdateOrder.START_FIRST)
    swarm.create_service(msgspec.structs.replace(a_service_spec(task=task), rollback=start_first))
    swarm.settle()
    swarm.set_image("web", "v2", start_first)
    swarm.settle()
    swarm.advance_time(100)
    cause = UpdateReason(code=ReasonCode.TASK_FAILED, task_id="t1")
    writes = build_rollback_writes(swarm.state, swarm.service(), cause, swarm.now)
    swarm.write(build_update_op(writes[0]), *map(create, writes[1:]))
    swarm.settle()
    swarm.advance_time(100)
    status = swarm.service().update_status
    assert status is not None
    assert status.state is UpdateState.ROLLBACK_COMPLETED
    assert get_update_reason(status) == cause


def test_start_first_fallback_is_reported_in_update_status() -> None:
    swarm = MemorySwarm(1)
    task = TaskSpec(driver="fake", placement=Placement(max_replicas=1), container=ContainerSpec(image="v1"))
    swarm.create_service(a_service_spec(task=task))
    swarm.settle()
    swarm.responsive_nodes.clear()
    swarm.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST))
    swarm.settle()
    status = swarm.service().update_status
    assert status is not None
    assert get_update_reason(status) == UpdateReason(detail="update in progress", is_stop_first_fallback=True)


def test_start_first_update_does_not_fall_back_to_stop_first_when_node_has_capacity() -> None:
    swarm = MemorySwarm(3)
    task = TaskSpec(driver="fake", placement=Placement(max_replicas=1), container=ContainerSpec(image="v1"))
    swarm.create_service(a_service_spec(replicas=2, task=task))
    swarm.settle()
    running_counts = [2]
    swarm.on_events.append(lambda events: running_counts.append(len(swarm.running())))
    swarm.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST))
    swarm.advance_time(100)
    assert min(running_counts) == 2
    assert swarm.images(swarm.running()) == ["v2"] * 2


@pytest.mark.parametrize("mode", [Replicated(replicas=1), Global()])
def test_start_first_falls_back_to_stop_first_with_host_port(mode: ServiceMode) -> None:
    swarm = MemorySwarm(1)
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST),))
    swarm.create_service(a_service_spec(mode=mode, endpoint=endpoint))
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST))
    swarm.advance_time(100)
    assert swarm.images(swarm.running()) == ["v2"]


@pytest.mark.parametrize(
    ("monitor_s", "delay_s", "complete_after_s"), [(20, 0, 20), (20, 19, 20), (20, 20, 21), (5, 30, 31)]
)
def test_update_completes_after_monitor_period_of_last_task(
    monitor_s: float, delay_s: float, complete_after_s: float
) -> None:
    swarm = make_cluster(2)
    swarm.set_image("web", "v2", UpdateConfig(monitor_s=monitor_s, delay_s=delay_s, parallelism=0))
    swarm.advance_time(complete_after_s - 0.1)
    assert state_of(swarm) is UpdateState.UPDATING
    swarm.advance_time(0.2)
    assert state_of(swarm) is UpdateState.COMPLETED


@pytest.mark.parametrize("action", [FailureAction.PAUSE, FailureAction.ROLLBACK])
def test_failing_rollback_stays_paused_when_failure_action_is_pause_or_rollback(action: FailureAction) -> None:
    swarm = make_cluster()
    spec = _replace(swarm.service().spec, rollback=UpdateConfig(failure_action=action))
    swarm.update_service("web", spec)
    swarm.behavior = lambda task: TaskState.FAILED
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(300)
    assert state_of(swarm) is UpdateState.ROLLBACK_PAUSED


def test_failing_rollback_completes_when_failure_action_is_continue() -> None:
    swarm = make_cluster()
    spec = _replace(swarm.service().spec, rollback=UpdateConfig(failure_action=FailureAction.CONTINUE))
    swarm.update_service("web", spec)
    before = {task.id for task in swarm.running()}
    failures = {"v1": 1, "v2": 4}

    def behave(task: Task) -> TaskState | None:
        (image,) = swarm.images([task])
        if task.id in before or not failures[image]:
            return None
        failures[image] -= 1
        return TaskState.FAILED

    swarm.behavior = behave
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(300)
    assert failures["v1"] == 0, "the rollback failed as well"
    assert state_of(swarm) is UpdateState.ROLLBACK_COMPLETED
    assert swarm.images(swarm.running()) == ["v1"] * 4


def test_failing_update_pauses_when_no_previous_spec_exists() -> None:
    swarm = make_cluster()
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    service = swarm.service()
    swarm.write(build_update_op(_replace(service, previous_spec=None, previous_spec_version=0)))
    swarm.behavior = failing("v2", swarm)
    swarm.advance_time(60)
    assert state_of(swarm) is UpdateState.PAUSED


@pytest.mark.parametrize(("parallelism", "delay_s"), [(1, 0), (2, 5), (3, 1), (0, 0), (0, 10)])
@pytest.mark.parametrize("order", list(UpdateOrder))
def test_update_replaces_every_task_for_any_parallelism_delay_and_order(
    parallelism: int, delay_s: float, order: UpdateOrder
) -> None:
    swarm = make_cluster(5)
    swarm.set_image("web", "v2", UpdateConfig(parallelism=parallelism, delay_s=delay_s, order=order))
    swarm.advance_time(300)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert swarm.images(swarm.running()) == ["v2"] * 5


@pytest.mark.parametrize("order", [UpdateOrder.STOP_FIRST, UpdateOrder.START_FIRST])
@pytest.mark.parametrize("history", [0, 5])
def test_scaling_during_update_does_not_exceed_parallelism(order: UpdateOrder, history: int) -> None:
    swarm = MemorySwarm(2, history=history)
    swarm.create_service(replicas=4)
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(parallelism=2, order=order))
    swarm.settle(agents=False)
    assert swarm.images(swarm.tasks()).count("v2") == 2
    for old in swarm.tasks(where=lambda task: task.desired_state is TaskState.SHUTDOWN):
        swarm.end_task(old, TaskState.SHUTDOWN)
    swarm.settle(agents=False)
    swarm.scale("web", 5)
    swarm.settle(agents=False)
    rolling = [task for task in swarm.tasks() if swarm.images([task]) == ["v2"] and task.slot <= 4]
    assert len(rolling) == 2
    swarm.settle()
    assert swarm.images(swarm.running()) == ["v2"] * 5


def test_scale_down_during_start_first_update_still_stops_old_tasks() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=4)
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(parallelism=0, order=UpdateOrder.START_FIRST))
    swarm.settle(agents=False)
    swarm.scale("web", 3)
    swarm.settle()
    assert swarm.images(swarm.running()) == ["v2"] * 3


def test_rapid_updates_keep_only_running_tasks_and_tasks_of_newest_spec() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    for image in ("v2", "v3", "v4"):
        swarm.set_image("web", image, UpdateConfig(parallelism=0, order=UpdateOrder.START_FIRST))
        swarm.settle(agents=False)
    alive = swarm.tasks(where=lambda task: task.desired_state <= TaskState.RUNNING)
    assert sorted(swarm.images(alive)) == sorted([*swarm.images(swarm.running()), "v4", "v4"])
    assert len(swarm.running()) == 2
    swarm.settle()
    assert swarm.images(swarm.running()) == ["v4"] * 2


def test_global_task_being_updated_counts_toward_parallelism_after_its_node_is_paused() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(mode=Global())
    swarm.settle()
    swarm.set_image("web", "v2")
    prepare_new_task(swarm)
    (moving,) = swarm.tasks(where=lambda task: swarm.images([task]) == ["v2"])
    assert moving.node_id is not None
    swarm.change_node(moving.node_id, spec=NodeSpec(availability=Availability.PAUSE))
    (old,) = swarm.tasks(where=lambda task: task.desired_state is TaskState.SHUTDOWN)
    swarm.end_task(old, TaskState.SHUTDOWN)
    swarm.settle(agents=False)
    assert swarm.images(swarm.tasks()).count("v2") == 1


@pytest.mark.parametrize("order", list(UpdateOrder))
def test_failing_slot_does_not_block_other_slots_when_failure_action_is_continue(order: UpdateOrder) -> None:
    swarm = MemorySwarm(2)
    config = UpdateConfig(failure_action=FailureAction.CONTINUE, order=order)
    swarm.create_service(a_service_spec(replicas=4, restart=RestartPolicy(delay_s=2), update=config))
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED if task.slot == 1 and swarm.images([task]) == ["v2"] else None
    swarm.set_image("web", "v2", config)
    swarm.advance_time(60)
    others = [task for task in swarm.running() if task.slot != 1]
    assert swarm.images(others) == ["v2"] * 3
    swarm.behavior = lambda task: None
    swarm.advance_time(60)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert swarm.images(swarm.running()) == ["v2"] * 4


@pytest.mark.parametrize("delay_s", [0, 10])
def test_update_completes_despite_repeated_failures_when_failure_action_is_continue(delay_s: float) -> None:
    swarm = MemorySwarm(2)
    config = UpdateConfig(failure_action=FailureAction.CONTINUE, monitor_s=30, delay_s=delay_s)
    swarm.create_service(a_service_spec(replicas=2, restart=RestartPolicy(delay_s=1), update=config))
    swarm.settle()
    swarm.set_image("web", "v2", config)
    for _ in range(60):
        swarm.settle()
        for task in swarm.running():
            if swarm.images([task]) == ["v2"]:
                swarm.end_task(task, TaskState.FAILED)
        swarm.advance_time(1)
    assert state_of(swarm) is UpdateState.COMPLETED


@pytest.mark.parametrize("history", [0, 1])
def test_failed_start_first_update_waits_for_restart_delay_even_with_low_task_history_limit(
    history: int,
) -> None:
    swarm = MemorySwarm(2, history=history)
    swarm.create_service(a_service_spec(replicas=4, restart=RestartPolicy(delay_s=5)))
    swarm.settle()
    swarm.behavior = failing("v2", swarm)
    swarm.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST, max_failure_ratio=0.25))
    swarm.settle()
    assert swarm.images(swarm.tasks()).count("v2") == 2, "a slot that awaits a retry must not block other slots"
    assert state_of(swarm) is UpdateState.PAUSED
    assert swarm.images(swarm.running()) == ["v1"] * 4


@pytest.mark.parametrize("history", [0, 5])
def test_finished_update_does_not_restart(history: int) -> None:
    swarm = MemorySwarm(2, history=history)
    config = UpdateConfig(failure_action=FailureAction.CONTINUE, order=UpdateOrder.START_FIRST)
    swarm.create_service(a_service_spec(replicas=2, restart=RestartPolicy(delay_s=1, max_attempts=1), update=config))
    swarm.settle()
    swarm.behavior = failing("v2", swarm)
    swarm.set_image("web", "v2", config)
    swarm.advance_time(100)
    assert state_of(swarm) is UpdateState.COMPLETED
    assert swarm.images(swarm.running()) == ["v1"] * 2, "the running tasks must be kept"
    before = [task.id for task in swarm.tasks()]
    swarm.become_leader()
    swarm.advance_time(1000)
    assert [task.id for task in swarm.tasks()] == before


@pytest.mark.parametrize("order", UpdateOrder)
@pytest.mark.parametrize("history", [0, 1])
def test_update_counts_task_failure_even_when_task_is_replaced_in_same_write(order: UpdateOrder, history: int) -> None:
    swarm = MemorySwarm(history=history)
    swarm.create_service(replicas=3, restart=RestartPolicy(delay_s=0))
    swarm.settle()
    config = UpdateConfig(order=order, max_failure_ratio=0.5, failure_action=FailureAction.ROLLBACK)
    swarm.set_image("web", "v2", config)
    swarm.settle()
    for task in swarm.running()[:2]:
        swarm.end_task(task, TaskState.FAILED)
        swarm.advance_time(1)
    swarm.advance_time(60)
    assert state_of(swarm) is UpdateState.ROLLBACK_COMPLETED


def test_failed_task_tolerated_by_update_is_pruned_when_update_completes() -> None:
    swarm = MemorySwarm(history=1)
    swarm.create_service(replicas=3, restart=RestartPolicy(delay_s=0))
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(max_failure_ratio=0.5))
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.advance_time(60)
    assert (state_of(swarm), len(swarm.tasks())) == (UpdateState.COMPLETED, 3)


def test_global_task_that_is_being_replaced_counts_toward_parallelism_after_its_node_is_paused() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(mode=Global())
    swarm.settle()
    swarm.set_image("web", "v2")
    prepare_new_task(swarm)
    (new,) = swarm.tasks(where=lambda task: task.desired_state is TaskState.READY)
    (old,) = swarm.tasks(where=lambda task: task.desired_state is TaskState.SHUTDOWN)
    swarm.change_node(new.node_id, spec=NodeSpec(availability=Availability.PAUSE))
    swarm.settle(agents=False)
    assert swarm.images(swarm.tasks()).count("v2") == 1
    swarm.end_task(old, TaskState.SHUTDOWN)
    swarm.settle(agents=False)
    assert swarm.images(swarm.tasks()).count("v2") == 1
    swarm.advance_time(10)
    assert (state_of(swarm), swarm.images(swarm.running())) == (UpdateState.COMPLETED, ["v2"] * 3)
