"""Tests for scheduling tasks that mount cluster volumes: volume selection, node selection, and the effects of volume
changes.
"""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.dispatcher.core.allocator import volume_driver_steps as steps
from swarmbus.dispatcher.core.allocator.volumes import with_node_unpublished
from swarmbus.dispatcher.core.control.volumes import remove_volume
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId, VolumeId
from swarmbus.kit.model.objects import Task, Volume
from swarmbus.kit.model.paused_activities import may_have_original_data, with_all_paused
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.specs import Annotations, ContainerSpec, DriverConfig, Mount, TaskSpec, UpdateConfig
from swarmbus.kit.model.states import MountType, TaskState, UpdateOrder
from swarmbus.kit.model.storage.volumes import (
    AccessMode,
    AccessScope,
    AccessSharing,
    Publication,
    PublicationState,
    VolumeAvailability,
    VolumeDriverNode,
    VolumeInfo,
    VolumeSpec,
)
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec

_replace = msgspec.structs.replace
EXCLUSIVE = AccessMode()
SHARED = AccessMode(scope=AccessScope.MULTI_NODE, sharing=AccessSharing.ALL)


def spec_with_mounts(*sources: str) -> TaskSpec:
    mounts = tuple(
        Mount(type=MountType.CLUSTER, source=source, target=f"/{number}") for number, source in enumerate(sources)
    )
    return TaskSpec(driver="fake", container=ContainerSpec(image="v1", mounts=mounts))


def make_cluster(nodes: int, *volumes: Volume) -> MemorySwarm:
    swarm = MemorySwarm(0)
    drivers = (VolumeDriverNode(name="shared"),)
    for number in range(1, nodes + 1):
        description = _replace(a_node(f"n{number}").description, volume_drivers=drivers)
        swarm.add_node(f"n{number}", description=description)
    swarm.write(*(create(volume) for volume in volumes))
    return swarm


def make_volume(name: str, mode: AccessMode = EXCLUSIVE, *, group: str = "", created: bool = True) -> Volume:
    spec = VolumeSpec(
        annotations=Annotations(name=name), driver=DriverConfig(name="shared"), access_mode=mode, group=group
    )
    return Volume(id=VolumeId(f"id-{name}"), spec=spec, info=VolumeInfo(volume_id=name) if created else None)


def change(swarm: MemorySwarm, name: str, **fields: object) -> None:
    volume = swarm.state.volumes[VolumeId(f"id-{name}")]
    swarm.write(build_update_op(_replace(volume, **fields)))


def errors(swarm: MemorySwarm, name: str = "web") -> set[str]:
    return {
        t.status.error
        for t in swarm.tasks(name)
        if t.status.state is TaskState.PENDING and t.desired_state <= TaskState.COMPLETE
    }


def assigned_volumes(task: Task) -> list[str]:
    return [use.volume_id for use in task.volumes]


def test_task_waits_for_volume_creation_and_is_assigned_volume() -> None:
    swarm = make_cluster(2, make_volume("data", created=False))
    swarm.create_service(a_service_spec(task=spec_with_mounts("data")))
    swarm.settle()
    assert errors(swarm) == {"no suitable node (cannot fulfill requested CSI volume mounts on 2 nodes)"}
    change(swarm, "data", info=VolumeInfo(volume_id="theirs"))
    swarm.settle()
    (task,) = swarm.running()
    assert assigned_volumes(task) == ["id-data"]
    (publication,) = swarm.state.volumes[VolumeId("id-data")].publications
    assert publication.node_id == task.node_id


def test_exclusive_volume_goes_to_next_task_after_first_task_exits() -> None:
    swarm = make_cluster(3, make_volume("data"))
    swarm.create_service(a_service_spec(replicas=2, task=spec_with_mounts("data")))
    swarm.settle()
    (first,) = swarm.running()
    swarm.become_leader()
    swarm.settle()
    assert swarm.running() == [first], "a new leader must know which task has the volume"
    swarm.end_task(first, TaskState.FAILED)
    swarm.settle()
    (second,) = swarm.running()
    assert second.slot != first.slot
    assert assigned_volumes(second) == ["id-data"]


def test_every_mount_requires_available_volume() -> None:
    swarm = make_cluster(1, make_volume("one", SHARED))
    swarm.create_service(a_service_spec(task=spec_with_mounts("one", "two")))
    swarm.settle()
    assert not swarm.running()
    swarm.write(create(make_volume("two")))
    swarm.settle()
    assert [assigned_volumes(task) for task in swarm.running()] == [["id-one", "id-two"]]


def test_each_task_gets_distinct_volume_from_group() -> None:
    swarm = make_cluster(3, *(make_volume(name, group="db") for name in ("a", "b", "c")))
    swarm.create_service(a_service_spec(replicas=4, task=spec_with_mounts("group:db")))
    swarm.settle()
    assert sorted(assigned_volumes(task)[0] for task in swarm.running()) == ["id-a", "id-b", "id-c"]
    assert {task.node_id for task in swarm.running()} == {"n1", "n2", "n3"}


def test_shared_volume_is_published_on_every_node() -> None:
    swarm = make_cluster(3, make_volume("data", SHARED))
    swarm.create_service(a_service_spec(replicas=6, task=spec_with_mounts("DATA")))
    swarm.settle()
    assert len(swarm.running()) == 6
    assert {each.node_id for each in swarm.state.volumes[VolumeId("id-data")].publications} == {"n1", "n2", "n3"}


def test_tasks_sharing_single_node_volume_run_on_same_node() -> None:
    swarm = make_cluster(3, make_volume("data", AccessMode(sharing=AccessSharing.ALL)))
    swarm.create_service(a_service_spec(replicas=4, task=spec_with_mounts("data")))
    swarm.settle()
    assert len(swarm.running()) == 4
    assert len({task.node_id for task in swarm.running()}) == 1


def test_start_first_update_does_not_deadlock_on_volume_held_by_old_task() -> None:
    swarm = make_cluster(2, make_volume("data"))
    swarm.create_service(a_service_spec(task=spec_with_mounts("data")))
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST))
    swarm.advance_time(60)
    assert swarm.images(swarm.running()) == ["v2"]
    assert [assigned_volumes(task) for task in swarm.running()] == [["id-data"]]


def test_paused_volume_retains_tasks_and_accepts_no_new_tasks() -> None:
    swarm = make_cluster(2, make_volume("data", SHARED))
    swarm.create_service(a_service_spec(replicas=1, task=spec_with_mounts("data")))
    swarm.settle()
    spec = swarm.state.volumes[VolumeId("id-data")].spec
    change(swarm, "data", spec=_replace(spec, availability=VolumeAvailability.PAUSE))
    swarm.scale("web", 2)
    swarm.settle()
    assert len(swarm.running()) == 1
    (waiting,) = [task for task in swarm.tasks() if task.status.state is TaskState.PENDING]
    placing = PlacementAnalyzer(swarm.state).of(waiting)  # type: ignore[arg-type]
    assert placing is not None
    assert placing.nearest is not None
    assert placing.nearest.lacks == ("volume 'data' is set to pause",)


def test_task_is_replaced_when_its_volume_is_removed_during_scheduling() -> None:
    leaving = Publication(node_id=NodeId("n1"), state=PublicationState.PENDING_NODE_UNPUBLISH)
    swarm = make_cluster(1, _replace(make_volume("data"), publications=(leaving,)))
    removal = remove_volume(swarm.state, VolumeId("id-data"), force=False)
    swarm.create_service(a_service_spec(task=spec_with_mounts("data")))
    proposals = swarm.plan()
    assert not swarm.write(*removal.ops).conflict
    for proposal in proposals:
        swarm.commit(proposal)
    swarm.settle(agents=False)
    stopped = [task for task in swarm.tasks() if task.volumes]
    assert [task.desired_state for task in stopped] == [TaskState.SHUTDOWN]
    swarm.settle()
    swarm.write(
        build_remove_op(swarm.state.volumes[VolumeId("id-data")]),
        create(_replace(make_volume("data"), id=VolumeId("new"))),
    )
    swarm.settle()
    assert [assigned_volumes(task) for task in swarm.running()] == [["new"]]


def test_single_node_volume_attaches_only_after_previous_node_detaches() -> None:
    swarm = make_cluster(2, make_volume("data"))
    swarm.create_service(a_service_spec(task=spec_with_mounts("data")))
    swarm.settle()
    (task,) = swarm.running()
    assert task.node_id is not None
    name = VolumeId("id-data")

    def step() -> steps.VolumeStep | None:
        return steps.next_driver_operation(swarm.state.volumes[name])

    assert step() == steps.Attach(task.node_id)
    swarm.write(build_update_op(steps.mark_volume_attached(swarm.state.volumes[name], task.node_id, {})))
    node = swarm.state.nodes[task.node_id]
    swarm.change_node(task.node_id, spec=_replace(node.spec, availability="drain"))
    swarm.settle()
    (moved,) = swarm.running()
    assert moved.node_id not in {None, task.node_id}
    states = {each.node_id: each.state for each in swarm.state.volumes[name].publications}
    assert states[task.node_id] is PublicationState.PENDING_NODE_UNPUBLISH
    assert step() is None, "the old node may still write to the volume"
    let_go = with_node_unpublished(swarm.state.volumes[name], task.node_id)
    assert let_go is not None
    swarm.write(build_update_op(let_go))
    assert step() == steps.Detach(task.node_id)
    swarm.write(build_update_op(steps.mark_volume_detached(swarm.state.volumes[name], task.node_id)))
    assert step() == steps.Attach(NodeId(str(moved.node_id)))


@pytest.mark.parametrize("source", ["DATA", "id-data", "group:db"])
@pytest.mark.parametrize("force", [False, True])
def test_volume_of_retained_service_cannot_be_removed(source: str, force: bool) -> None:
    swarm = make_cluster(1, make_volume("data", group="db"))
    spec = a_service_spec(replicas=0, task=spec_with_mounts(source))
    swarm.create_service(_replace(spec, annotations=Annotations(name="db", labels={RETAINED_LABEL: "true"})))
    with pytest.raises(FailedPrecondition, match="the retained service db mounts it"):
        remove_volume(swarm.state, VolumeId("id-data"), force=force)


def test_removal_that_outlasts_rehearsal_keeps_storage() -> None:
    swarm = make_cluster(1, make_volume("data"))
    swarm.write(build_update_op(_replace(swarm.state.cluster, spec=with_all_paused(swarm.state.cluster.spec))))
    assert may_have_original_data(None, remove_volume(swarm.state, VolumeId("id-data"), force=False).obj)
