"""Tests that a task's volumes move together, and only if the task can start at the destination."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.volume_moves.core.move_loop import FINISHED_RETENTION_S
from swarmbus.features.volume_moves.core.plans import plan_volume_move
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.messages.volumes import VolumeMoveRequest
from swarmbus.kit.model.specs import (
    Dependency,
    EndpointSpec,
    Global,
    Mount,
    Placement,
    PortConfig,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    VolumeCopy,
)
from swarmbus.kit.model.states import MountType, NodeState, PublishMode, TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_local_volumes import add_copies, pin
from tests.unit.dispatcher.test_volume_pinning import DATA, active_tasks, with_volume
from tests.unit.volume_moves.test_volume_moves import receiver_spec, sender_spec


def mounting(name, *volumes, cpus=0, placement=Placement(), **fields):
    spec = with_volume(name, **fields)
    mounts = tuple(Mount(type=MountType.VOLUME, source=each, target=f"/{each}") for each in volumes)
    resources = ResourceRequirements(reservations=Resources(nano_cpus=cpus * 10**9))
    container = replace(spec.task.container, mounts=mounts)
    return replace(spec, task=replace(spec.task, container=container, resources=resources, placement=placement))


def cluster_with(*specs):
    """Return a cluster whose services run on n1, with two empty nodes of 8 CPUs."""
    swarm = MemorySwarm(1)
    for spec in specs:
        swarm.create_service(spec)
    swarm.advance_time(5)
    swarm.add_node("n2")
    swarm.add_node("n3")
    swarm.advance_time(5)
    return swarm


def occupy(swarm, node, **fields):
    swarm.create_service(mounting(f"on-{node}", placement=Placement(constraints=(f"node.id=={node}",)), **fields))
    swarm.advance_time(5)


def plan(swarm, node=None):
    return plan_volume_move(swarm.planning.pending, VolumeMoveRequest(volume=DATA, node_id=node))


def start_final_copy(swarm, volume):
    receiver, sender = receiver_spec("n2"), sender_spec("n2", f"move-{volume}")
    annotations = replace(receiver.annotations, name=f"receive-{volume}")
    swarm.create_service(
        replace(
            receiver, annotations=annotations, task=replace(receiver.task, copies=VolumeCopy(name=volume, is_new=True))
        )
    )
    task = replace(sender.task, copies=replace(sender.task.copies, name=volume))
    swarm.create_service(replace(sender, task=task, depends_on=(Dependency(service=annotations.name),)))
    swarm.advance_time(5)


def end_final_copy(swarm, volume, state):
    [task] = swarm.tasks(f"move-{volume}")
    assert task.status.state is TaskState.RUNNING
    swarm.end_task(task, state)
    swarm.advance_time(5)


def pinned_nodes(swarm, *volumes):
    return [swarm.state.find_pinned_volume(VolumeKey(engine="", name=each)).node_id for each in volumes]


def test_move_plan_includes_volumes_that_are_linked_through_services():
    swarm = cluster_with(mounting("db", "data", "wal"), mounting("ship", "wal", "spool"), mounting("other", "cache"))
    found = plan(swarm)
    assert ([each.name for each in found.volumes], found.services) == (["data", "wal", "spool"], ("db", "ship"))


@pytest.mark.parametrize(("unknown", "destination"), [("n1", "n2"), ("n2", "n2"), ("n2 n3", None)])
def test_move_plan_is_retried_until_nodes_have_reconnected_to_new_leader(unknown, destination):
    swarm = cluster_with(mounting("db", "data"))
    for name in unknown.split():
        swarm.set_node_state(name, NodeState.UNKNOWN)
    with pytest.raises(Unavailable, match="has not connected to the leader yet"):
        plan(swarm, destination)
    for name in unknown.split():
        swarm.set_node_state(name, NodeState.READY)
    assert plan(swarm, destination).node_id == "n2"


def test_move_plan_requires_capacity_for_all_tasks_together():
    swarm = cluster_with(mounting("db", "data", cpus=3), mounting("ship", "data", cpus=3))
    occupy(swarm, "n2", cpus=4)
    with pytest.raises(FailedPrecondition, match="cannot run on n2: 3 CPU requested, 1 CPU free"):
        plan(swarm, "n2")
    assert plan(swarm).node_id == "n3"


def test_move_plan_rejects_node_whose_host_port_is_taken():
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST),))
    swarm = cluster_with(mounting("db", "data", endpoint=endpoint))
    occupy(swarm, "n2", endpoint=endpoint)
    with pytest.raises(FailedPrecondition, match="db cannot run on n2"):
        plan(swarm, "n2")


def test_move_plan_accepts_affinity_between_moving_services():
    swarm = cluster_with(mounting("app", "data", placement=Placement(affinity=("db",))), mounting("db", "data", "wal"))
    assert plan(swarm, "n2").services == ("app", "db")


def test_move_plan_accepts_service_whose_dependency_is_gone():
    swarm = cluster_with(a_service_spec("auth"), mounting("db", "data", depends_on=(Dependency(service="auth"),)))
    swarm.remove_service("auth")
    assert plan(swarm, "n2")


def test_volumes_of_one_task_are_pinned_to_destination_together():
    swarm = cluster_with(mounting("db", "data", "wal"))
    start_final_copy(swarm, "data")
    assert swarm.running("db"), "the task must not stop for a move of only one volume"
    start_final_copy(swarm, "wal")
    assert len(active_tasks(swarm)) == 1
    end_final_copy(swarm, "data", TaskState.COMPLETE)
    assert pinned_nodes(swarm, "data", "wal") == ["n1", "n1"]
    end_final_copy(swarm, "wal", TaskState.COMPLETE)
    assert [task.node_id for task in swarm.running("db")] == ["n2"]
    assert {service.name for service in swarm.state.services.values()} == {"db"}


@pytest.mark.parametrize("fault", ["failed copy", "no capacity"])
def test_all_volumes_stay_on_source_when_move_cannot_finish(fault):
    swarm = cluster_with(mounting("db", "data", "wal", cpus=6))
    start_final_copy(swarm, "data")
    start_final_copy(swarm, "wal")
    end_final_copy(swarm, "data", TaskState.COMPLETE)
    if fault == "no capacity":
        occupy(swarm, "n2", cpus=4)
    end_final_copy(swarm, "wal", TaskState.FAILED if fault == "failed copy" else TaskState.COMPLETE)
    assert [task.node_id for task in swarm.running("db")] == ["n1"]
    assert swarm.state.local_volumes["n2//data"].moved_to == "n1"


def test_leader_does_not_stop_task_that_cannot_start_at_destination():
    swarm = cluster_with(mounting("db", "data", cpus=6))
    occupy(swarm, "n2", cpus=4)
    [before] = swarm.running("db")
    start_final_copy(swarm, "data")
    swarm.advance_time(FINISHED_RETENTION_S)
    assert [task.id for task in swarm.running("db")] == [before.id]
    assert {service.name for service in swarm.state.services.values()} == {"db", "on-n2"}


def test_pinning_another_copy_cancels_move_that_would_replace_it():
    swarm = cluster_with(mounting("db", "data"))
    add_copies(swarm, "n2")
    swarm.create_service(receiver_spec("n2"))
    pin(swarm, "n2")
    assert swarm.state.find_service_by_name("receiver") is None


def test_move_plan_rejects_volume_whose_task_runs_on_another_copy():
    swarm = cluster_with(mounting("db", "data"))
    pin(swarm, "n2", force=True)
    swarm.advance_time(5)
    with pytest.raises(FailedPrecondition, match="running on another node"):
        plan(swarm, "n3")


def test_move_plan_rejects_destination_whose_copy_is_in_use():
    swarm = cluster_with(mounting("db", "data"))
    swarm.create_service(mounting("logs", "data", mode=Global(), placement=Placement(constraints=("node.id==n2",))))
    swarm.advance_time(5)
    with pytest.raises(FailedPrecondition, match="logs uses a different volume named data on n2"):
        plan(swarm, "n2")


def test_move_plan_rejects_volume_that_is_moving_or_missing():
    swarm = cluster_with(mounting("db", "data"))
    start_final_copy(swarm, "data")
    with pytest.raises(FailedPrecondition, match="already being moved"):
        plan(swarm, "n3")
    swarm = cluster_with(mounting("db", "data", "wal"))
    del swarm.held["n1"][VolumeKey(engine="", name="wal")]
    swarm.report_volumes("n1")
    swarm.settle()
    with pytest.raises(FailedPrecondition, match="wal is missing"):
        plan(swarm, "n3")


def test_final_copy_waits_for_job_that_writes_to_volume():
    swarm = cluster_with(mounting("db", "data"), mounting("import", "data", mode=ReplicatedJob()))
    start_final_copy(swarm, "data")
    [job] = swarm.tasks("import", where=lambda task: task.desired_state is TaskState.COMPLETE)
    assert (swarm.running("db"), swarm.tasks("move-data")[0].node_id) == ([], None)
    swarm.end_task(job, TaskState.COMPLETE)
    swarm.advance_time(5)
    assert swarm.tasks("move-data")[0].node_id == "n1"
