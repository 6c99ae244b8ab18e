"""Tests for volume migration: tasks stop first, then resume with their data on the source or target node, regardless of
failures.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.requests import abandon_volume
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.features.volume_moves.system_tasks import MOVE_SECRET, RECEIVE
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.messages.volumes import RemoveLocalVolumeRequest
from swarmbus.kit.model.ids import NodeId, SecretId
from swarmbus.kit.model.objects import Secret, Task
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    Dependency,
    FileTarget,
    Placement,
    ReplicatedJob,
    RestartPolicy,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import Availability, RestartCondition, TaskState
from swarmbus.kit.model.storage.local_volumes import HeldVolume, build_local_volume_id, get_volume_key
from swarmbus.kit.state.transaction import build_remove_op, create
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_local_volumes import add_copies, pin
from tests.unit.dispatcher.test_volume_pinning import DATA, a_database, active_tasks, drain, pinned_volume, with_volume


def sender_spec(target: str, name: str = "move", *, stop: bool = True) -> ServiceSpec:
    volume_copy = VolumeCopy(name="data", stop=stop, moves_to=target)
    restart = RestartPolicy(condition=RestartCondition.NONE)
    task = TaskSpec(driver="process", container=ContainerSpec(command=("send",)), restart=restart, copies=volume_copy)
    return a_service_spec(name, task=task, mode=ReplicatedJob(), depends_on=(Dependency(service="receiver"),))


def receiver_spec(target: str, *secrets: SecretReference) -> ServiceSpec:
    task = TaskSpec(
        driver="process",
        container=ContainerSpec(command=(*RECEIVE, "1"), secrets=secrets),
        restart=RestartPolicy(condition=RestartCondition.NONE),
        placement=Placement(constraints=(f"node.id=={target}",)),
        copies=VolumeCopy(name="data", is_new=True),
    )
    return a_service_spec("receiver", task=task)


def start_migration() -> tuple[MemorySwarm, str, str]:
    """Start migrating a database's volume, and return the cluster, source node, and target node.

    Agents are paused until the test resumes them.
    """
    swarm, node = a_database()
    target = next(each for each in ("n1", "n2", "n3") if each != node)
    swarm.create_service(receiver_spec(target))
    swarm.advance_time(5)
    swarm.responsive_nodes.clear()
    swarm.create_service(sender_spec(target))
    swarm.settle()
    return swarm, node, target


def report(swarm: MemorySwarm, task: Task, state: TaskState) -> None:
    assert task.node_id is not None
    swarm.report_task_statuses(task.node_id, [StatusUpdate(task_id=task.id, status=replace(task.status, state=state))])
    swarm.settle()


def finish_database_shutdown(swarm: MemorySwarm) -> None:
    """Report that the database task has shut down as requested."""
    [old] = swarm.tasks("db", where=lambda task: task.status.state is TaskState.RUNNING)
    assert old.desired_state is TaskState.SHUTDOWN
    report(swarm, old, TaskState.SHUTDOWN)


def copy_task(swarm: MemorySwarm) -> Task:
    [task] = swarm.tasks("move")
    return task


def resume_agents(swarm: MemorySwarm) -> None:
    swarm.responsive_nodes |= {NodeId(each) for each in ("n1", "n2", "n3")}
    swarm.advance_time(60)


def test_final_volume_copy_starts_after_task_stops_and_task_restarts_after_copy() -> None:
    swarm, node, target = start_migration()
    assert copy_task(swarm).node_id is None, "the copy must wait while a task may be writing"
    finish_database_shutdown(swarm)
    assert copy_task(swarm).node_id == node
    [after] = active_tasks(swarm)
    assert after.node_id is None
    assert after.status.message == f"waiting for its volume data, which is being moved to node {target}"
    with pytest.raises(FailedPrecondition, match="is being moved"):
        pin(swarm, target, force=True)
    with pytest.raises(FailedPrecondition, match="is being moved"):
        abandon_volume(swarm.state, RemoveLocalVolumeRequest(name="data", node=node, force=True), swarm.now)
    report(swarm, copy_task(swarm), TaskState.COMPLETE)
    assert (pinned_volume(swarm).node_id, pinned_volume(swarm).move) == (target, None)
    resume_agents(swarm)
    assert [task.node_id for task in swarm.running("db")] == [target]
    assert {service.name for service in swarm.state.services.values()} == {"db"}, "the move job must be removed"


def test_failed_copy_restarts_task_on_source_node() -> None:
    swarm, node, _ = start_migration()
    finish_database_shutdown(swarm)
    report(swarm, copy_task(swarm), TaskState.FAILED)
    assert (pinned_volume(swarm).node_id, pinned_volume(swarm).move) == (node, None)
    resume_agents(swarm)
    assert [task.node_id for task in swarm.running("db")] == [node]
    assert pinned_volume(swarm).node_id == node, "the failed job must not move the volume later"


def test_volume_move_stays_aborted_after_target_node_fails_even_if_copy_completes_later() -> None:
    swarm, node, target = start_migration()
    finish_database_shutdown(swarm)
    task = copy_task(swarm)
    swarm.lose_node(target)
    swarm.settle()
    assert pinned_volume(swarm).move is None
    report(swarm, task, TaskState.COMPLETE)
    assert pinned_volume(swarm).node_id == node
    resume_agents(swarm)
    assert [task.node_id for task in swarm.running("db")] == [node]


def test_canceled_volume_move_makes_volume_available_again() -> None:
    swarm, node, _ = start_migration()
    swarm.remove_service("move")
    swarm.settle()
    assert pinned_volume(swarm).move is None
    resume_agents(swarm)
    assert [task.node_id for task in swarm.running("db")] == [node]


def test_helper_services_of_volume_move_are_removed_after_client_crashes() -> None:
    swarm, node = a_database()
    target = next(each for each in ("n1", "n2", "n3") if each != node)
    final_states = {"id-receiver": TaskState.FAILED, "id-move": TaskState.COMPLETE}
    swarm.behavior = lambda task: final_states.get(str(task.service_id))
    volume_copy = VolumeCopy(name="data", is_new=True)
    once = RestartPolicy(condition=RestartCondition.NONE)
    task = TaskSpec(
        driver="process", container=ContainerSpec(command=(*RECEIVE, "1")), restart=once, copies=volume_copy
    )
    swarm.create_service(a_service_spec("receiver", task=task))
    swarm.create_service(sender_spec(target, stop=False))
    swarm.advance_time(300)
    assert {service.name for service in swarm.state.services.values()} == {"db", "receiver", "move"}
    swarm.advance_time(600)
    assert {service.name for service in swarm.state.services.values()} == {"db"}


def test_volume_move_cleanup_keeps_user_service_named_like_its_receiver() -> None:
    swarm, node = a_database()
    target = next(each for each in ("n1", "n2", "n3") if each != node)
    swarm.behavior = lambda task: TaskState.COMPLETE if task.service_id == "id-move" else None
    swarm.create_service(a_service_spec("receiver"))
    swarm.create_service(sender_spec(target))
    swarm.advance_time(60)
    assert pinned_volume(swarm).node_id == target
    assert {service.name for service in swarm.state.services.values()} == {"db", "receiver"}


def test_abandoned_volume_move_removes_its_secret() -> None:
    name = "move-1a2b"
    swarm, node = a_database()
    target = next(each for each in ("n1", "n2", "n3") if each != node)
    swarm.behavior = lambda task: TaskState.FAILED if task.service_id in {"id-receiver", "id-move"} else None
    swarm.write(create(Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name=name), data=b"x"))))
    secret = SecretReference(secret_id=SecretId("s1"), secret_name=name, target=FileTarget(name=MOVE_SECRET))
    swarm.create_service(receiver_spec(target, secret))
    job = sender_spec(target, stop=False)
    container = replace(job.task.container, secrets=(secret,))
    swarm.create_service(replace(job, task=replace(job.task, container=container), depends_on=()))
    swarm.advance_time(300)
    assert [each.name for each in swarm.state.secrets.values()] == [name]
    swarm.advance_time(600)
    assert {service.name for service in swarm.state.services.values()} == {"db"}
    assert not swarm.state.secrets


def test_new_leader_continues_volume_move() -> None:
    swarm, _, target = start_migration()
    swarm.become_leader()
    swarm.settle()
    finish_database_shutdown(swarm)
    swarm.become_leader()
    swarm.settle()
    report(swarm, copy_task(swarm), TaskState.COMPLETE)
    resume_agents(swarm)
    assert [task.node_id for task in swarm.running("db")] == [target]
    assert pinned_volume(swarm).node_id == target


def test_task_waits_for_source_node_that_goes_down_during_volume_move() -> None:
    swarm, node, _ = start_migration()
    finish_database_shutdown(swarm)
    swarm.lose_node(node)
    swarm.advance_time(60)
    assert (pinned_volume(swarm).node_id, pinned_volume(swarm).move) == (node, None)
    [task] = active_tasks(swarm)
    assert task.status.message == f"waiting for node {node}, which has its volume data and is down"


def test_volume_move_does_not_start_while_unpinned_service_uses_volume() -> None:
    swarm, node = a_database()
    swarm.create_service(with_volume("web", keep="no", replicas=3))
    swarm.advance_time(5)
    assert node in {task.node_id for task in swarm.running("web")}
    drain_target = next(each for each in ("n1", "n2", "n3") if each != node)
    swarm.create_service(receiver_spec(drain_target))
    swarm.create_service(sender_spec(drain_target))
    swarm.advance_time(5)
    assert pinned_volume(swarm).move is None
    assert len(swarm.running("db")) == 1


def complete_migration() -> tuple[MemorySwarm, str, str]:
    """Return a cluster whose database has migrated to another node with its volume."""
    swarm, node, target = start_migration()
    finish_database_shutdown(swarm)
    report(swarm, copy_task(swarm), TaskState.COMPLETE)
    swarm.held[NodeId(target)] = {DATA: HeldVolume(name="data", made_at=swarm.now)}
    resume_agents(swarm)
    return swarm, node, target


def test_volume_can_be_moved_before_node_is_drained() -> None:
    swarm, node, target = complete_migration()
    drain(swarm, node)
    assert [task.node_id for task in swarm.running("db")] == [target]


def test_volume_move_completes_when_target_node_reports_new_volume_concurrently() -> None:
    """Both operations write the new copy's record, and the old copy must release its key before the new copy can take
    it.
    """
    swarm, _ = a_database()
    old = pinned_volume(swarm)
    target = next(NodeId(each) for each in ("n1", "n2", "n3") if each != old.node_id)
    new = replace(old, id=build_local_volume_id(target, get_volume_key(old.held)), node_id=target, kept=False)
    pending = PendingState(swarm.state)
    pending.add(AtomicWriteStep(key="told", puts=(new,)), "told")
    pending.add(AtomicWriteStep(key="moved", puts=(replace(old, kept=False), replace(new, kept=True))), "moved")
    [proposal] = run_to_completion(pending.pack_into_transactions())
    assert swarm.write(*proposal.ops).conflict is None
    assert pinned_volume(swarm).node_id == target


@pytest.mark.parametrize("availability", [Availability.DRAIN, Availability.PAUSE])
def test_volume_can_be_moved_from_drained_or_paused_node(availability: Availability) -> None:
    swarm, node = a_database()
    target = next(each for each in ("n1", "n2", "n3") if each != node)
    swarm.change_node(node, spec=replace(swarm.state.nodes[NodeId(node)].spec, availability=availability))
    swarm.advance_time(60)
    swarm.behavior = lambda task: TaskState.COMPLETE if task.service_id in {"id-move", "id-copy"} else None
    swarm.create_service(receiver_spec(target))
    swarm.create_service(sender_spec(target, "copy", stop=False))
    swarm.advance_time(60)
    [sender] = swarm.tasks("copy")
    assert (sender.node_id, sender.status.state) == (node, TaskState.COMPLETE)
    swarm.create_service(sender_spec(target))
    swarm.advance_time(60)
    assert pinned_volume(swarm).node_id == target
    assert [task.node_id for task in swarm.running("db")] == [target]


def test_outdated_volume_copy_is_never_used_automatically() -> None:
    swarm, node, target = complete_migration()
    with pytest.raises(
        FailedPrecondition, match=f"{node} has an old copy of volume data: the current data is on {target}"
    ):
        pin(swarm, node)
    swarm.lose_node(target)
    swarm.write(build_remove_op(pinned_volume(swarm)))
    swarm.advance_time(60)
    [task] = active_tasks(swarm)
    message = f"user action on its volume data: the data was abandoned, and node {node} has an old copy"
    assert task.status.message == f"waiting for {message}"
    [issue] = find_volume_problems(swarm.state)
    assert issue.what == f"db waits for {message}"
    assert f"`swarmctl volume pin data {node}` to use this copy" in issue.remedy
    pin(swarm, node)
    swarm.advance_time(60)
    assert [task.node_id for task in swarm.running("db")] == [node]


def test_copy_left_by_aborted_volume_move_is_not_used_later() -> None:
    swarm, node = a_database()
    target = next(each for each in ("n1", "n2", "n3") if each != node)
    add_copies(swarm, target)
    drain(swarm, node)
    swarm.report_volumes(NodeId(node), swarm.held.pop(NodeId(node))[DATA])
    swarm.advance_time(60)
    [task] = active_tasks(swarm)
    assert task.status.message.endswith(f"the data was abandoned, and node {target} has an old copy")


def test_force_removing_volume_on_lost_node_marks_its_other_copies_stale() -> None:
    swarm, node = a_database()
    target = next(each for each in ("n1", "n2", "n3") if each != node)
    add_copies(swarm, target)
    swarm.lose_node(node)
    request = RemoveLocalVolumeRequest(name="data", node=node, force=True)
    swarm.write(*abandon_volume(swarm.state, request, swarm.now).ops)
    swarm.advance_time(60)
    assert not swarm.running("db")
    pin(swarm, target)
    swarm.advance_time(60)
    assert [task.node_id for task in swarm.running("db")] == [target]


def test_force_removed_volume_is_recreated_empty_once_no_stale_copy_remains() -> None:
    swarm, node, target = complete_migration()
    swarm.lose_node(target)
    swarm.write(build_remove_op(pinned_volume(swarm)))
    swarm.advance_time(60)
    swarm.report_volumes(NodeId(node), swarm.held.pop(NodeId(node))[DATA])
    swarm.advance_time(60)
    assert len(swarm.running("db")) == 1
