"""Tests that the leader finishes a volume restore, and that a restore never replaces data that is in use."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.nodes import remove_stopped_node
from swarmbus.dispatcher.core.control_loops import apply_volume_report
from swarmbus.dispatcher.core.local_volumes.pin_reports import list_changed_pins, list_pins_for_node
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.requests import abandon_volume, volume_to_remove
from swarmbus.dispatcher.core.sessions.assignments import _build_assigned_task
from swarmbus.features.volume_backups.core.snapshot_selection import SELECTION, SnapshotSelector
from swarmbus.features.volume_backups.system_tasks import REPLACED_NODE
from swarmbus.features.volume_backups.workflows.jobs import build_restore_job_spec
from swarmbus.features.volume_backups.workflows.repositories import BackupRepository
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import DepartRequest
from swarmbus.kit.messages.session import ReportVolumes, VolumePin
from swarmbus.kit.messages.volumes import RemoveLocalVolumeRequest
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.specs import Global, Mount, Placement, UpdateConfig
from swarmbus.kit.model.states import MountType, NodeState, TaskState, UpdateOrder
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL, HeldVolume, VolumeKey
from swarmbus.kit.model.workloads.system_tasks import RESTORE_APPLIED_LABEL
from swarmbus.kit.state.transaction import build_remove_op
from tests.support.inputs.node_messages import format_restarting_message
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.dispatcher.test_local_volumes import add_copies, pin
from tests.unit.dispatcher.test_volume_pinning import (
    DATA,
    a_database,
    active_tasks,
    drain,
    pinned_volume,
    reconnect,
    spread_before_upgrade,
    with_volume,
)
from tests.unit.dispatcher.test_why_findings import only_finding
from tests.unit.volume_moves.test_volume_move_groups import mounting


def other_nodes(node):
    return [each for each in ("n1", "n2", "n3") if each != node]


def create_restore_job(swarm, replaced, target):
    env = {REPLACED_NODE: replaced, SELECTION: msgspec.json.encode(SnapshotSelector(id="abcd", until=0.0)).decode()}
    repository = BackupRepository("data", ("s3://host/bucket",), ())
    swarm.create_service(build_restore_job_spec("restore", DATA, repository, (), (f"node.id=={target}",), env))
    swarm.advance_time(1)


def start_restore(swarm, replaced, target):
    create_restore_job(swarm, replaced, target)
    [task] = swarm.tasks("restore")
    assert task.status.state is TaskState.RUNNING
    return task


def complete(swarm, task, snapshot="abcd"):
    swarm.held.setdefault(task.node_id, {})[DATA] = HeldVolume(name="data", made_at=2.0)
    swarm.report_volumes(task.node_id)
    if task.id in swarm.state.tasks:
        swarm.end_task(task, TaskState.COMPLETE, saved=(SavedVolume(id=snapshot, at=5.0),))
    swarm.advance_time(5)


def lost_database():
    swarm, node = a_database()
    swarm.lose_node(node)
    swarm.advance_time(30)
    return swarm, node, other_nodes(node)[0]


def announce_restart(swarm, node):
    status, message = swarm.state.nodes[node].status, format_restarting_message(swarm.now + 60)
    swarm.change_node(node, status=replace(status, state=NodeState.DISCONNECTED, message=message))


def serving_nodes(swarm):
    return [task.node_id for task in swarm.running("db")]


@pytest.mark.parametrize("changes_leader", [False, True])
def test_leader_pins_restored_volume_and_removes_job_without_client(changes_leader):
    swarm, node, target = lost_database()
    task = start_restore(swarm, node, target)
    if changes_leader:
        swarm.become_leader()
    complete(swarm, task)
    assert RESTORE_APPLIED_LABEL in swarm.service("restore").spec.annotations.labels
    assert serving_nodes(swarm) == [target]
    reconnect(swarm, node)
    assert serving_nodes(swarm) == [target]
    assert swarm.state.find_service_by_name("restore") is None
    pins = list_pins_for_node(swarm.state, swarm.planning.loop(VolumePinningLoop), node)
    assert pins == [VolumePin(volume=DATA, is_elsewhere=True)]


@pytest.mark.parametrize("is_lost_again", [False, True])
def test_restore_is_canceled_when_volume_node_returns(is_lost_again):
    swarm, node, target = lost_database()
    task = start_restore(swarm, node, target)
    reconnect(swarm, node)
    if is_lost_again:
        swarm.lose_node(node)
    complete(swarm, task)
    assert swarm.state.find_service_by_name("restore") is None
    assert pinned_volume(swarm).node_id == node


def test_restore_is_canceled_when_volume_node_returns_while_no_task_uses_volume():
    swarm, node, target = lost_database()
    swarm.scale("db", 0)
    task = start_restore(swarm, node, target)
    reconnect(swarm, node)
    complete(swarm, task)
    assert swarm.state.find_service_by_name("restore") is None
    assert pinned_volume(swarm).node_id == node


def test_restore_is_canceled_when_volume_node_is_activated():
    swarm, node = a_database()
    drain(swarm, node)
    task = start_restore(swarm, node, other_nodes(node)[0])
    drain(swarm, node, activate=True)
    complete(swarm, task)
    assert serving_nodes(swarm) == [node]


def test_restore_is_canceled_when_admin_pins_another_copy():
    swarm, node, target = lost_database()
    task, third = start_restore(swarm, node, target), other_nodes(node)[1]
    pin(swarm, third, force=True)
    complete(swarm, task)
    assert serving_nodes(swarm) == [third]


def test_restore_waits_while_state_of_volume_node_is_unknown():
    swarm, node, target = lost_database()
    task = start_restore(swarm, node, target)
    swarm.set_node_state(node, NodeState.UNKNOWN)
    complete(swarm, task)
    assert pinned_volume(swarm).node_id == node
    reconnect(swarm, node)
    assert swarm.state.local_volumes[f"{target}//data"].moved_to == node, "the unused result must be an old copy"


def test_restore_is_canceled_when_task_uses_copy_on_its_node():
    swarm, node, target = lost_database()
    start_restore(swarm, node, target)
    swarm.create_service(
        mounting("logs", "data", mode=Global(), placement=Placement(constraints=(f"node.id=={target}",)))
    )
    swarm.advance_time(5)
    assert swarm.state.find_service_by_name("restore") is None


def test_wrong_snapshot_is_not_pinned():
    swarm, node, target = lost_database()
    complete(swarm, start_restore(swarm, node, target), snapshot="ffff")
    assert pinned_volume(swarm).node_id == node


def test_service_waits_for_restore_when_lost_node_is_removed_meanwhile():
    swarm, node, target = lost_database()
    task = start_restore(swarm, node, target)
    swarm.write(build_remove_op(swarm.state.nodes[node]))
    add_copies(swarm, target)  # Docker creates the volume before the data arrives.
    swarm.advance_time(60)
    assert "to be restored" in only_finding(swarm, "db.1").waits_for
    complete(swarm, task)
    assert serving_nodes(swarm) == [target]


def test_service_does_not_start_on_empty_volume_of_failed_restore():
    swarm, node = a_database()
    drain(swarm, node)
    swarm.held[node] = {}
    swarm.report_volumes(node)
    drain(swarm, node, activate=True)
    task = start_restore(swarm, node, node)
    add_copies(swarm, node)
    swarm.end_task(task, TaskState.FAILED)
    swarm.advance_time(30)
    swarm.report_volumes(node, swarm.held[node].pop(DATA))
    swarm.advance_time(30)
    assert serving_nodes(swarm) == []
    assert "the restore failed" in only_finding(swarm, "db").remedy
    request = RemoveLocalVolumeRequest(name="data", node=node, force=True)
    swarm.write(*abandon_volume(swarm.state, request, swarm.now).ops)
    swarm.advance_time(30)
    assert serving_nodes(swarm), "an admin asked for an empty volume"


def test_service_waits_after_failed_restore_of_removed_node_and_during_retry():
    swarm, node, target = lost_database()
    task = start_restore(swarm, node, target)
    swarm.write(build_remove_op(swarm.state.nodes[node]))
    swarm.end_task(task, TaskState.FAILED)
    swarm.advance_time(120)
    swarm.remove_service("restore")
    swarm.advance_time(2)
    assert serving_nodes(swarm) == []
    complete(swarm, start_restore(swarm, "", target))
    swarm.advance_time(30)
    assert serving_nodes(swarm) == [target]


def test_canceled_restore_does_not_count_its_empty_volume_as_found():
    swarm, node = a_database()
    drain(swarm, node)
    swarm.held[node] = {}
    swarm.report_volumes(node)
    drain(swarm, node, activate=True)
    start_restore(swarm, node, node)
    add_copies(swarm, node)
    swarm.remove_service("restore")
    swarm.advance_time(5)
    swarm.report_volumes(node, swarm.held[node].pop(DATA))
    swarm.advance_time(60)
    assert (serving_nodes(swarm), pinned_volume(swarm).missing) == ([], True)


def delete_outside_cluster(swarm, node):
    report = ReportVolumes(session_id="", engines=("",), removed=(swarm.held[node].pop(DATA),), unrequested=(DATA,))
    apply_volume_report(swarm.planning, node, report)
    swarm.advance_time(5)


def assignment(swarm, task):
    return _build_assigned_task(swarm.state, task, swarm.state.spec(task.service_id, task.spec_version))


@pytest.mark.parametrize("is_mounted", [True, False])
def test_volume_deleted_outside_cluster_stays_pinned_while_service_mounts_it(is_mounted):
    swarm, node = a_database()
    swarm.scale("db", 0) if is_mounted else swarm.remove_service("db")
    swarm.advance_time(60)
    delete_outside_cluster(swarm, node)
    assert [each.missing for each in swarm.state.local_volumes.values()] == ([True] if is_mounted else [])


def test_service_that_is_redeployed_just_after_its_volume_was_deleted_starts_empty():
    swarm, node = a_database()
    swarm.remove_service("db")
    swarm.advance_time(60)
    swarm.create_service(with_volume())
    swarm.advance_time(5)
    [task] = swarm.running("db")
    assert assignment(swarm, task).required_volumes == ("data",)
    swarm.end_task(task, TaskState.REJECTED)
    delete_outside_cluster(swarm, node)
    swarm.advance_time(30)
    assert swarm.running("db")


@pytest.mark.parametrize("scope", ["cluster", "mount"])
def test_service_without_pinning_does_not_wait_for_deleted_volume(scope):
    swarm, node = a_database()
    swarm.scale("db", 0)
    if scope == "cluster":
        swarm.set_orchestration(keep_volumes=False)
    else:
        spec = swarm.service("db").spec
        mounts = tuple(replace(each, labels={PIN_LABEL: "no"}) for each in spec.task.container.mounts)
        swarm.update_service(
            "db", replace(spec, task=replace(spec.task, container=replace(spec.task.container, mounts=mounts)))
        )
    swarm.advance_time(60)
    delete_outside_cluster(swarm, node)
    assert not swarm.state.local_volumes


def test_forced_pin_lasts_when_its_node_rejects_tasks():
    swarm, node = a_database()
    swarm.scale("db", 0)
    swarm.advance_time(60)
    delete_outside_cluster(swarm, node)
    swarm.behavior = lambda task: TaskState.REJECTED if task.node_id == node else None
    pin(swarm, node, force=True)
    swarm.scale("db", 1)
    swarm.advance_time(600)
    assert (serving_nodes(swarm), pinned_volume(swarm).node_id) == ([], node)


def test_task_that_ignores_pin_must_not_recreate_missing_volume():
    swarm, node = a_database()
    swarm.scale("db", 0)
    swarm.advance_time(60)
    delete_outside_cluster(swarm, node)
    swarm.create_service(with_volume("logs", mode=Global()))
    swarm.advance_time(5)
    required = {task.node_id: assignment(swarm, task).required_volumes for task in swarm.tasks("logs")}
    assert required == {node: ("data",)} | dict.fromkeys(other_nodes(node), ())


def test_volume_stays_guarded_against_other_writers_after_change_to_start_first():
    swarm, _ = a_database()
    swarm.update_service("db", replace(swarm.service("db").spec, update=UpdateConfig(order=UpdateOrder.START_FIRST)))
    swarm.advance_time(60)
    assert assignment(swarm, swarm.running("db")[0]).pinned_volumes == ("data",)


def test_remedy_prefers_returned_node_when_only_one_of_two_volumes_was_restored():
    swarm = MemorySwarm(3)
    swarm.create_service(mounting("db", "data", "wal"))
    swarm.advance_time(5)
    [node] = serving_nodes(swarm)
    swarm.lose_node(node)
    swarm.advance_time(30)
    assert "also needs wal" in only_finding(swarm, "db").remedy
    complete(swarm, start_restore(swarm, node, other_nodes(node)[0]))
    reconnect(swarm, node)
    assert f"run `swarmctl volume pin data {node}` to use it" in only_finding(swarm, "db").remedy


def test_remedy_names_all_old_copies_with_newest_first():
    swarm, node, older = lost_database()
    newer = other_nodes(node)[1]
    for each, written_at in ((older, 5.0), (newer, 9.0)):
        swarm.held[each] = {DATA: HeldVolume(name="data", made_at=1.0, written_at=written_at)}
        swarm.report_volumes(each)
    swarm.settle()
    request = RemoveLocalVolumeRequest(name="data", node=node, force=True)
    swarm.write(*abandon_volume(swarm.state, request, swarm.now).ops)
    swarm.advance_time(30)
    remedy = only_finding(swarm, "db").remedy
    assert older in remedy
    assert f"volume pin data {newer}" in remedy


def test_task_that_uses_unpinned_copy_is_reported():
    swarm, node = a_database()
    other = other_nodes(node)[0]
    add_copies(swarm, other)
    pin(swarm, other)
    swarm.advance_time(5)
    [problem] = find_volume_problems(swarm.state)
    assert only_finding(swarm, "db").remedy == problem.remedy
    assert f"swarmctl volume pin data {node}" in problem.remedy
    pin(swarm, node)
    assert find_volume_problems(swarm.state) == ()


def test_new_service_waits_when_several_nodes_have_its_volume():
    swarm = MemorySwarm(3)
    add_copies(swarm, "n1", "n2")
    swarm.create_service(with_volume())
    swarm.advance_time(30)
    assert "several nodes have a copy" in only_finding(swarm, "db").waits_for
    pin(swarm, "n2")
    swarm.advance_time(5)
    assert serving_nodes(swarm) == ["n2"]


def test_service_stays_on_its_copy_when_several_nodes_have_its_volume():
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume(replicas=2))
    swarm.advance_time(5)
    swarm.scale("db", 1)
    swarm.advance_time(30)
    [node] = serving_nodes(swarm)
    drain(swarm, node)
    assert serving_nodes(swarm) == []
    drain(swarm, node, activate=True)
    assert serving_nodes(swarm) == [node]


def test_task_with_pinned_volume_does_not_use_old_copy_of_its_other_volume():
    swarm, node = a_database()
    wal, other = VolumeKey(engine="", name="wal"), other_nodes(node)[0]
    add_copies(swarm, node, other, key=wal)
    pin(swarm, other, "wal")
    swarm.lose_node(other)
    request = RemoveLocalVolumeRequest(name="wal", node=other, force=True)
    swarm.write(*abandon_volume(swarm.state, request, swarm.now).ops)
    spec = with_volume()
    mounts = (*spec.task.container.mounts, Mount(type=MountType.VOLUME, source="wal", target="/wal"))
    swarm.update_service(
        "db", replace(spec, task=replace(spec.task, container=replace(spec.task.container, mounts=mounts)))
    )
    swarm.advance_time(60)
    assert any("has an old copy" in task.status.message for task in active_tasks(swarm))


def test_removal_of_copy_is_rejected_when_it_was_pinned_after_confirmation():
    swarm, node = a_database()
    swarm.remove_service("db")
    swarm.advance_time(60)
    with pytest.raises(FailedPrecondition, match="now pinned"):
        volume_to_remove(swarm.state, RemoveLocalVolumeRequest(name="data", node=node, unless_pinned=True))


def test_leaving_node_abandons_volume_only_with_force():
    swarm, node = a_database()
    with pytest.raises(FailedPrecondition, match="last copy of data"):
        remove_stopped_node(swarm.state, node, DepartRequest(is_stopped=True, keeps_volumes=True), None, swarm.now)
    assert remove_stopped_node(swarm.state, node, DepartRequest(is_stopped=True), None, swarm.now)[1] == "data (db.1)"


@pytest.mark.parametrize("cause", ["restarting", "missing"])
def test_restore_is_canceled_while_task_still_writes_to_unavailable_volume(cause):
    swarm, node = a_database()
    if cause == "restarting":
        announce_restart(swarm, node)
    else:
        swarm.held[node] = {}
        swarm.report_volumes(node)
    swarm.advance_time(1)
    create_restore_job(swarm, node, other_nodes(node)[0])
    assert swarm.state.find_service_by_name("restore") is None
    assert [task.node_id for task in active_tasks(swarm)] == [pinned_volume(swarm).node_id] == [node]


@pytest.mark.parametrize(("name", "fields"), [("db", {"replicas": 3}), ("logs", {"mode": Global()})])
def test_tasks_that_ignore_pin_are_guarded_on_pinned_copy_and_reported_on_others(name, fields):
    swarm, node = a_database()
    spread_before_upgrade(swarm, **fields) if name == "db" else swarm.create_service(with_volume(name, **fields))
    swarm.advance_time(60)
    guards = {(task.node_id == node, assignment(swarm, task).pinned_volumes) for task in swarm.running(name)}
    assert guards == {(True, ("data",)), (False, ())}
    assert "writes to a separate copy of data" in only_finding(swarm, name).waits_for
    swarm.update_service(name, with_volume(name, keep="no", **fields))
    swarm.advance_time(60)
    assert find_volume_problems(swarm.state) == ()


def test_restore_continues_when_drained_node_restarts():
    swarm, node = a_database()
    drain(swarm, node)
    task = start_restore(swarm, node, other_nodes(node)[0])
    announce_restart(swarm, node)
    complete(swarm, task)
    assert serving_nodes(swarm) == [task.node_id]


@pytest.mark.parametrize("exits_first", [False, True])
def test_new_service_waits_for_deleted_volume_that_it_has_used(exits_first):
    swarm, node = a_database()
    swarm.remove_service("db")
    swarm.advance_time(60)
    swarm.create_service(with_volume())
    swarm.advance_time(5)
    [task] = swarm.running("db")
    if exits_first:
        swarm.end_task(task, TaskState.FAILED)
    delete_outside_cluster(swarm, node)
    assert [(each.kept, each.missing) for each in swarm.state.local_volumes.values()] == [(True, True)]


def test_other_nodes_are_notified_when_missing_pinned_volume_returns():
    swarm, node = a_database()
    other, pinned = other_nodes(node)[0], pinned_volume(swarm)
    swarm.held[other] = {DATA: HeldVolume(name="data", made_at=swarm.now)}
    swarm.report_volumes(other)
    swarm.settle()
    event = Mock(old=replace(pinned, missing=True), new=pinned)
    pins = list_changed_pins(swarm.state, swarm.planning.loop(VolumePinningLoop), event)
    assert (other, VolumePin(volume=DATA, is_elsewhere=True)) in pins
