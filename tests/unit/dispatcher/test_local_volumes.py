"""Tests for local volume requests: listing users, pinning a copy, and removing a volume."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.nodes import drain_and_demote_node, remove_node
from swarmbus.dispatcher.core.local_volumes.requests import (
    abandon_volume,
    is_removable,
    list_local_volumes,
    pin_volume,
    volume_to_remove,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.control import Filters, RemoveNodeRequest
from swarmbus.kit.messages.volumes import KeepVolumeReply, KeepVolumeRequest, RemoveLocalVolumeRequest
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.storage.local_volumes import DOCKER, HeldVolume, VolumeKey
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_volume_pinning import DATA, a_database, active_tasks, drain, pinned_volume, with_volume


def users_by_node(swarm: MemorySwarm, name: str = "data") -> dict[str, tuple[str, ...]]:
    """Return the users of each copy of a volume, by node."""
    entries = list_local_volumes(swarm.state, Filters(names=(name,)))
    return {str(entry.volume.node_id): entry.used_by for entry in entries}


def pin(swarm: MemorySwarm, node: str, name: str = "data", *, force: bool = False) -> KeepVolumeReply:
    result, reply = pin_volume(swarm.state, KeepVolumeRequest(name=name, node=node, force=force))
    if result.ops:
        assert swarm.write(*result.ops).conflict is None
    return reply


def add_copies(swarm: MemorySwarm, *nodes: str, key: VolumeKey = DATA) -> None:
    """Make nodes report an existing copy of a volume."""
    for node in nodes:
        held = swarm.held.setdefault(NodeId(node), {})
        held[key] = HeldVolume(name=key.name, engine=key.engine, made_at=1.0)
        swarm.report_volumes(NodeId(node))
    swarm.settle()


def test_ordinary_pin_stores_no_field_that_earlier_releases_lack() -> None:
    swarm, node = a_database()
    other = next(str(each) for each in swarm.state.nodes if each != node)
    assert not pin(swarm, node).volume.is_chosen
    add_copies(swarm, other)
    assert not pin(swarm, other).volume.is_chosen


def test_pin_that_confirms_copy_despite_older_one_is_recorded() -> None:
    swarm, node = a_database()
    add_copies(swarm, next(str(each) for each in swarm.state.nodes if each != node))
    assert pin(swarm, node).volume.is_chosen


def test_request_for_empty_replacement_is_recorded() -> None:
    swarm, node = a_database()
    other = next(str(each) for each in swarm.state.nodes if each != node)
    assert pin(swarm, other, force=True).volume.is_chosen


def test_pinned_volume_is_listed_as_in_use_even_when_its_task_is_not_running() -> None:
    swarm, node = a_database()
    assert users_by_node(swarm) == {node: ("db.1",)}
    drain(swarm, node)
    assert users_by_node(swarm) == {node: ("db.1",)}
    swarm.scale("db", 0)
    swarm.advance_time(60)
    assert users_by_node(swarm) == {node: ("db.1",)}, "the volume must not appear unused"


def test_unpinned_volume_is_listed_as_used_by_services_that_run_on_its_node() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume("web", keep="no", replicas=3))
    swarm.advance_time(5)
    assert users_by_node(swarm) == {"n1": ("web",), "n2": ("web",), "n3": ("web",)}
    swarm.scale("web", 1)
    swarm.advance_time(60)
    assert sorted(users_by_node(swarm).values()) == [(), (), ("web",)]


def test_per_slot_volume_is_still_listed_as_used_after_scale_down() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume(source="pg-{{.Task.Slot}}.d", replicas=3))
    swarm.advance_time(5)
    swarm.scale("db", 1)
    swarm.advance_time(60)
    assert [list(users_by_node(swarm, f"pg-{slot}.d").values()) for slot in (1, 2, 3)] == [
        [("db.1",)],
        [("db.2",)],
        [("db.3",)],
    ]


def test_volume_named_by_node_hostname_template_counts_as_in_use() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(with_volume("web", source="cache-{{.Node.Hostname}}"))
    swarm.advance_time(5)
    add_copies(swarm, "n1", key=VolumeKey(engine="", name="cache-n1"))
    assert users_by_node(swarm, "cache-n1") == {"n1": ("web",)}
    with pytest.raises(FailedPrecondition, match=r"volume cache-n1 on n1 is used by web\.1"):
        volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="cache-n1", node="n1"))


def test_task_moves_to_newly_pinned_volume_copy_when_it_next_starts() -> None:
    swarm, node = a_database()
    other = next(name for name in ("n1", "n2", "n3") if name != node)
    add_copies(swarm, other)
    reply = pin(swarm, other)
    assert [(each.service, each.slot, each.node, each.follows) for each in reply.others] == [("db", 1, node, True)]
    swarm.advance_time(60)
    assert [str(task.node_id) for task in swarm.running("db")] == [node], "the running task was stopped"
    drain(swarm, node)
    assert [str(task.node_id) for task in swarm.running("db")] == [other]


def test_pinning_volume_on_another_node_lets_pending_task_start_there() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    other = next(name for name in ("n1", "n2", "n3") if name != node)
    with pytest.raises(FailedPrecondition, match=f"node {other} has no volume 'data': it is on {node}"):
        pin(swarm, other)
    pin(swarm, other, force=True)
    swarm.advance_time(5)
    assert [str(task.node_id) for task in swarm.running("db")] == [other]
    assert pinned_volume(swarm).held.made_at > 0


def test_pinning_selects_one_of_several_copies_of_volume() -> None:
    swarm = MemorySwarm(3)
    add_copies(swarm, "n1", "n2")
    swarm.create_service(with_volume())
    swarm.advance_time(5)
    assert swarm.state.find_pinned_volume(DATA) is None
    pin(swarm, "n2")
    swarm.update_service("db", with_volume(keep="yes"))
    drain(swarm, "n1")
    drain(swarm, "n3")
    assert [str(task.node_id) for task in swarm.running("db")] == ["n2"]


def test_volume_pin_response_lists_services_that_will_not_follow_because_pinning_is_off() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(with_volume("web", keep="no"))
    swarm.advance_time(5)
    [task] = swarm.running("web")
    other = "n1" if task.node_id == "n2" else "n2"
    assert [each.follows for each in pin(swarm, other, force=True).others] == [False]


def test_forced_pin_replaces_missing_volume_with_empty_one() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    swarm.held[NodeId(node)] = {}
    swarm.report_volumes(NodeId(node))
    drain(swarm, node, activate=True)
    assert swarm.running("db") == []
    with pytest.raises(FailedPrecondition, match=f"volume data is missing on node {node}"):
        pin(swarm, node)
    pin(swarm, node, force=True)
    swarm.advance_time(5)
    assert [str(task.node_id) for task in swarm.running("db")] == [node]


def test_volume_can_be_removed_when_its_task_is_pending_but_not_when_it_is_running() -> None:
    swarm, node = a_database()
    request = RemoveLocalVolumeRequest(name="data", node=node, force=True)
    with pytest.raises(FailedPrecondition, match=r"is used by db\.1"):
        volume_to_remove(swarm.state, request)
    drain(swarm, node)
    assert is_removable(swarm.state, volume_to_remove(swarm.state, request))


@pytest.mark.parametrize("change", ["is starting", "is stopping", "has an earlier spec"])
def test_volume_cannot_be_removed_while_its_task_changes(change: str) -> None:
    swarm, node = a_database()
    if change == "is starting":
        swarm.scale("db", 0)
        swarm.advance_time(60)
    swarm.responsive_nodes.clear()
    spec = (
        a_service_spec("db") if change == "has an earlier spec" else with_volume(replicas=int(change == "is starting"))
    )
    swarm.update_service("db", spec)
    swarm.advance_time(5)
    with pytest.raises(FailedPrecondition, match=r"is used by db\.1"):
        volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="data", node=node))


def test_removing_volume_on_down_node_requires_force_and_reschedules_its_tasks() -> None:
    swarm, node = a_database()
    swarm.lose_node(node)
    swarm.advance_time(60)
    with pytest.raises(FailedPrecondition, match="use --force"):
        volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="data", node=node))
    swarm.write(
        *abandon_volume(swarm.state, RemoveLocalVolumeRequest(name="data", node=node, force=True), swarm.now).ops
    )
    swarm.advance_time(120)
    [task] = [task for task in active_tasks(swarm) if task.node_id != node]
    assert task in swarm.running("db")
    swarm.set_node_state(node, NodeState.READY)
    swarm.responsive_nodes.add(NodeId(node))
    swarm.advance_time(60)
    assert pinned_volume(swarm).node_id == task.node_id, "the pin moved to the returning copy"
    assert set(users_by_node(swarm)) == {node, str(task.node_id)}


def test_retained_service_keeps_its_volume_without_tasks_but_not_other_copies() -> None:
    swarm, node = a_database()
    spec = swarm.service("db").spec
    swarm.update_service(
        "db", replace(spec, annotations=replace(spec.annotations, labels={RETAINED_LABEL: "swarmctl db rm db"}))
    )
    swarm.scale("db", 0)
    swarm.advance_time(60)
    other = next(name for name in ("n1", "n2", "n3") if name != node)
    add_copies(swarm, other)
    pinned, copy = (RemoveLocalVolumeRequest(name="data", node=each, force=True) for each in (node, other))
    with pytest.raises(FailedPrecondition, match=r"the retained service db mounts it: .* run `swarmctl db rm db`"):
        volume_to_remove(swarm.state, pinned)
    assert volume_to_remove(swarm.state, copy).node_id == other
    swarm.lose_node(node)
    swarm.advance_time(60)
    with pytest.raises(FailedPrecondition, match="volume pin --force data NODE"):
        abandon_volume(swarm.state, pinned, swarm.now)
    with pytest.raises(FailedPrecondition, match="retained"):  # It may now be the only copy.
        volume_to_remove(swarm.state, copy)


def test_docker_and_node_volumes_with_same_name_are_distinguished() -> None:
    swarm = MemorySwarm(1)
    add_copies(swarm, "n1")
    add_copies(swarm, "n1", key=VolumeKey(engine=DOCKER, name="data"))
    with pytest.raises(FailedPrecondition, match="use node/data or docker/data"):
        volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="data", node="n1"))
    assert volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="docker/data", node="n1")).held.engine == DOCKER
    assert volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="node/data", node="n1")).held.engine == ""
    assert len(list_local_volumes(swarm.state, Filters(names=("docker/data",)))) == 1


def test_unknown_volume_error_suggests_similar_name() -> None:
    swarm = MemorySwarm(1)
    add_copies(swarm, "n1")
    with pytest.raises(NotFound, match="node n1 has no volume 'dat'; did you mean 'data'"):
        volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="dat", node="n1"))
    with pytest.raises(NotFound, match="'dat' is not mounted by any service and does not exist on any node"):
        pin(swarm, "n1", "dat", force=True)


def test_pin_is_rejected_when_cluster_pinning_is_disabled() -> None:
    swarm = MemorySwarm(1)
    add_copies(swarm, "n1")
    swarm.set_orchestration(keep_volumes=False)
    with pytest.raises(FailedPrecondition, match="--pin-volumes always"):
        pin(swarm, "n1")


def test_removing_node_with_last_copy_requires_force_and_reschedules_service() -> None:
    swarm, node = a_database()
    with pytest.raises(
        FailedPrecondition, match=r"is ready.*has the last copy of data \(db\.1\), which --force abandons"
    ):
        remove_node(swarm.state, RemoveNodeRequest(node_id=NodeId(node)), None, swarm.now)
    with pytest.raises(
        FailedPrecondition,
        match=rf"node {node} has the last copy of data \(db\.1\): run `swarmctl node drain --move-volumes`",
    ):
        drain_and_demote_node(swarm.state, NodeId(node), None, last_images="")
    swarm.lose_node(node)
    swarm.advance_time(60)
    with pytest.raises(FailedPrecondition, match=rf"node {node} has the last copy of data \(db\.1\): use --force"):
        remove_node(swarm.state, RemoveNodeRequest(node_id=NodeId(node)), None, swarm.now)
    forced = RemoveNodeRequest(node_id=NodeId(node), force=True)
    swarm.write(*remove_node(swarm.state, forced, None, swarm.now).ops)
    swarm.advance_time(60)
    assert len(swarm.running("db")) == 1


def test_unused_volume_keeps_its_node_and_is_not_replaced_by_other_copy() -> None:
    swarm, node = a_database()
    add_copies(swarm, next(each for each in swarm.state.nodes if each != node))
    swarm.remove_service("db")
    swarm.advance_time(60)
    swarm.lose_node(node)
    with pytest.raises(FailedPrecondition, match="has the last copy of data"):
        remove_node(swarm.state, RemoveNodeRequest(node_id=node), None, swarm.now)
    swarm.write(*remove_node(swarm.state, RemoveNodeRequest(node_id=node, force=True), None, swarm.now).ops)
    swarm.advance_time(60)
    swarm.create_service(with_volume())
    swarm.advance_time(60)
    assert "has an old copy" in active_tasks(swarm)[0].status.message


def test_node_with_only_unpinned_volumes_can_be_removed_without_force() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(with_volume("web", keep="no"))
    swarm.advance_time(5)
    node = NodeId(str(swarm.running("web")[0].node_id))
    swarm.lose_node(node)
    swarm.advance_time(60)
    assert remove_node(swarm.state, RemoveNodeRequest(node_id=node), None, swarm.now).ops
