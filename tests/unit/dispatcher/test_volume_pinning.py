"""Tests for volume pinning: tasks run on the node that has their volumes, and wait for that node."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.dispatcher.core.control_loops import apply_volume_report
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.requests import pin_volume
from swarmbus.kit.messages.session import ReportVolumes
from swarmbus.kit.messages.volumes import KeepVolumeRequest
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume, Task
from swarmbus.kit.model.specs import (
    ContainerSpec,
    Mount,
    Placement,
    ReplicatedJob,
    Resources,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import Availability, MountType, NodeState, RestartCondition, TaskState, UpdateOrder
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.storage.local_volumes import DOCKER, PIN_LABEL, HeldVolume, VolumeKey
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import ConflictReason, TxConflict, TxResult, build_remove_op
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
DATA = VolumeKey(engine="", name="data")


def with_volume(name: str = "db", source: str = "data", keep: str = "", **fields: object) -> ServiceSpec:
    labels = {PIN_LABEL: keep} if keep else {}
    mount = Mount(type=MountType.VOLUME, source=source, target="/data", labels=labels)
    container = ContainerSpec(image="v1", mounts=(mount,))
    return a_service_spec(name, task=TaskSpec(driver="fake", container=container), **fields)  # type: ignore[arg-type]


def spread(spec: ServiceSpec, placement: Placement | None = None) -> ServiceSpec:
    return _replace(spec, task=_replace(spec.task, placement=placement or Placement(max_replicas=1)))


def spread_before_upgrade(swarm: MemorySwarm, replicas: int) -> None:
    """Spread the replicas of a service with a pinned volume, as earlier releases allowed."""
    swarm.set_orchestration(keep_volumes=False)
    swarm.update_service("db", spread(with_volume(replicas=replicas)))
    swarm.set_orchestration(keep_volumes=True)
    swarm.advance_time(60)


def drain(swarm: MemorySwarm, node: str, *, activate: bool = False) -> None:
    spec = swarm.state.nodes[NodeId(node)].spec
    availability = Availability.ACTIVE if activate else Availability.DRAIN
    swarm.change_node(node, spec=_replace(spec, availability=availability))
    swarm.advance_time(120)


def reconnect(swarm: MemorySwarm, node: str) -> None:
    swarm.set_node_state(node, NodeState.READY)
    swarm.responsive_nodes.add(NodeId(node))
    swarm.advance_time(120)


def active_tasks(swarm: MemorySwarm, name: str = "db") -> list[Task]:
    return swarm.tasks(name, where=lambda task: task.desired_state <= TaskState.COMPLETE)


def pinned_volume(swarm: MemorySwarm, key: VolumeKey = DATA) -> LocalVolume:
    volume = swarm.state.find_pinned_volume(key)
    assert volume is not None
    return volume


def a_database(**fields: object) -> tuple[MemorySwarm, str]:
    """Return a cluster with a database service, and the node that has its volume."""
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume(**fields))  # type: ignore[arg-type]
    swarm.advance_time(5)
    [task] = swarm.running("db")
    assert pinned_volume(swarm).node_id == task.node_id
    assert pinned_volume(swarm).held.made_at > 0
    return swarm, str(task.node_id)


def test_pinned_task_waits_for_drained_node() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    assert swarm.running("db") == []
    [task] = active_tasks(swarm)
    assert task.status.message == f"waiting for node {node}, which has its volume data and is drained"
    drain(swarm, node, activate=True)
    [task] = swarm.running("db")
    assert task.node_id == node


def test_pinned_task_is_not_replaced_while_node_is_unreachable() -> None:
    swarm, node = a_database()
    [before] = swarm.running("db")
    swarm.lose_node(node)
    swarm.advance_time(600)
    assert [task.id for task in active_tasks(swarm)] == [before.id]
    reconnect(swarm, node)
    assert [task.id for task in swarm.running("db")] == [before.id]


def test_pinned_task_restarts_on_same_node_after_host_failure() -> None:
    swarm, node = a_database()
    [before] = swarm.running("db")
    swarm.lose_node(node)
    swarm.advance_time(600)
    swarm.set_node_state(node, NodeState.READY)
    swarm.end_task(before, TaskState.FAILED)
    swarm.responsive_nodes.add(NodeId(node))
    swarm.advance_time(60)
    [task] = swarm.running("db")
    assert (task.node_id, task.id == before.id) == (node, False)


def test_start_first_update_stays_on_pinned_node_and_stops_first() -> None:
    swarm, node = a_database()
    swarm.set_image("db", "v2", UpdateConfig(order=UpdateOrder.START_FIRST))
    most = 0
    for _ in range(40):
        swarm.settle_for(1)
        most = max(most, len(swarm.running("db")))
    swarm.advance_time(60)
    [task] = swarm.running("db")
    assert (task.node_id, swarm.images([task]), most) == (node, ["v2"], 1)


def test_recreated_service_runs_on_node_with_existing_volume() -> None:
    swarm, node = a_database()
    swarm.remove_service("db")
    swarm.advance_time(60)
    swarm.create_service(a_service_spec("web", replicas=4))
    swarm.advance_time(5)
    swarm.create_service(with_volume("db2"))
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.running("db2")] == [node]


def test_services_sharing_new_volume_run_on_same_node() -> None:
    swarm = MemorySwarm(5)
    for name in ("web", "worker", "mailer"):
        swarm.create_service(with_volume(name))
    swarm.advance_time(30)
    nodes = {task.node_id for name in ("web", "worker", "mailer") for task in swarm.running(name)}
    assert nodes == {pinned_volume(swarm).node_id}


def test_task_status_lists_its_volumes_when_they_are_on_different_nodes() -> None:
    swarm = MemorySwarm(3)
    swarm.held = {NodeId("n1"): {DATA: HeldVolume(name="data", made_at=1.0)}}
    cache = HeldVolume(name="cache", made_at=1.0)
    swarm.held[NodeId("n2")] = {VolumeKey(engine="", name="cache"): cache}
    swarm.become_leader()
    swarm.settle()
    spec = with_volume()
    mounts = (*spec.task.container.mounts, Mount(type=MountType.VOLUME, source="cache", target="/cache"))
    task = _replace(spec.task, container=_replace(spec.task.container, mounts=mounts))
    swarm.create_service(_replace(spec, task=task))
    swarm.advance_time(60)
    [waiting] = active_tasks(swarm)
    assert waiting.status.message == "waiting for its volumes to be on the same node (found data on n1 and cache on n2)"
    [problem] = find_volume_problems(swarm.state)
    assert "`swarmctl volume mv cache n1`" in problem.remedy

    swarm.held[NodeId("n2")].clear()
    swarm.become_leader()
    swarm.advance_time(60)
    [problem] = find_volume_problems(swarm.state)
    assert problem.what == "db.1 waits for its volume cache, which is missing from node n2"
    assert problem.remedy.startswith("restore the disk, or run `swarmctl volume pin --force cache n2`")


@pytest.mark.parametrize(
    "fields",
    [
        {"keep": "no"},
        {"source": "cache-{{.Task.ID}}"},
        {"source": ""},
    ],
)
def test_volume_that_user_made_temporary_is_not_pinned(fields: dict[str, object]) -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume("web", **fields))  # type: ignore[arg-type]
    swarm.advance_time(5)
    node = swarm.running("web")[0].node_id
    drain(swarm, str(node))
    assert swarm.running("web")
    assert all(task.node_id != node for task in swarm.running("web"))


def test_explicit_pin_option_pins_volume_of_spread_replicas() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(spread(with_volume("web", keep="yes", replicas=2)))
    swarm.advance_time(5)
    drain(swarm, str(swarm.running("web")[0].node_id))
    assert swarm.running("web") == []


@pytest.mark.parametrize("is_down", [True, False])
def test_unpinning_volume_lets_pending_task_start_without_restarting_other_tasks(is_down: bool) -> None:
    swarm, node = a_database()
    swarm.create_service(with_volume("beside", source="other"))
    swarm.advance_time(5)
    [other_task] = swarm.running("beside")
    if is_down:
        swarm.lose_node(node)
        swarm.advance_time(60)
    else:
        drain(swarm, node)
    for name, source in (("db", "data"), ("beside", "other")):
        swarm.update_service(name, with_volume(name, source=source, keep="no"))
    swarm.advance_time(60)
    [task] = [task for task in active_tasks(swarm) if task.status.state is TaskState.RUNNING and task.node_id != node]
    assert task in swarm.running("db")
    if other_task.node_id != node:
        assert [task.id for task in swarm.running("beside")] == [other_task.id]


@pytest.mark.parametrize("is_down", [True, False])
def test_disabling_cluster_pinning_releases_waiting_services(is_down: bool) -> None:
    swarm, node = a_database()
    if is_down:
        swarm.lose_node(node)
        swarm.advance_time(60)
    else:
        drain(swarm, node)
    swarm.set_orchestration(keep_volumes=False)
    swarm.advance_time(60)
    assert [task.node_id != node for task in active_tasks(swarm)] == [True]
    assert len(swarm.running("db")) == 1


def leave_pinned_copy(setting: str, *, is_shared: bool = False) -> tuple[MemorySwarm, str, str]:
    """Return a cluster whose database has opted out of its pin, the node that it left, and the node that it runs on."""
    swarm, old = a_database()
    if is_shared:
        swarm.create_service(with_volume("web"))
    swarm.set_orchestration(keep_volumes=setting != "cluster")
    swarm.update_service("db", with_volume(keep="no" if setting == "mount" else ""))
    drain(swarm, old)
    drain(swarm, old, activate=True)
    [task] = swarm.running("db")
    assert task.node_id != old
    return swarm, old, str(task.node_id)


def restart_with_pinning(swarm: MemorySwarm, keep: str = "") -> list[str | None]:
    """Turn pinning on again, restart the database, and return the nodes that it runs on."""
    swarm.set_orchestration(keep_volumes=True)
    swarm.update_service("db", with_volume(keep=keep))
    swarm.advance_time(5)
    swarm.end_task(swarm.running("db")[0], TaskState.FAILED)
    swarm.advance_time(60)
    return [task.node_id for task in swarm.running("db")]


@pytest.mark.parametrize("keep", ["", "yes"])
@pytest.mark.parametrize(("setting", "is_shared"), [("mount", False), ("mount", True), ("cluster", True)])
def test_service_does_not_return_to_earlier_pin_when_pinning_resumes(setting: str, is_shared: bool, keep: str) -> None:
    swarm, old, new = leave_pinned_copy(setting, is_shared=is_shared)
    assert restart_with_pinning(swarm, keep) == [new]
    assert DATA in swarm.held[NodeId(old)]
    assert keep or "swarmctl volume pin data" in find_volume_problems(swarm.state)[0].remedy


def test_pin_stays_while_another_service_follows_it() -> None:
    swarm, old, _ = leave_pinned_copy("mount", is_shared=True)
    assert pinned_volume(swarm).node_id == old


def test_pin_that_user_sets_after_service_has_left_applies_when_pinning_resumes() -> None:
    swarm, old, _ = leave_pinned_copy("mount")
    result, _ = pin_volume(swarm.state, KeepVolumeRequest(name="data", node=old))
    swarm.write(*result.ops)
    swarm.advance_time(60)
    assert restart_with_pinning(swarm) == [old]


def test_enabling_pin_option_pins_volume_to_its_current_node_without_restart() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume("web", keep="no"))
    swarm.advance_time(5)
    [task] = swarm.running("web")
    assert swarm.state.find_pinned_volume(DATA) is None
    swarm.update_service("web", with_volume("web", keep="yes"))
    swarm.advance_time(5)
    assert pinned_volume(swarm).node_id == task.node_id
    assert [each.id for each in swarm.running("web")] == [task.id], (
        "changing only the pin option must not restart the task"
    )


@pytest.mark.parametrize("setting", ["placement", "cluster"])
def test_volume_becomes_pinned_when_settings_that_exempted_it_are_changed(setting: str) -> None:
    swarm = MemorySwarm(1)
    swarm.set_orchestration(keep_volumes=setting != "cluster")
    swarm.create_service(spread(with_volume(replicas=2)) if setting == "placement" else with_volume())
    swarm.advance_time(5)
    assert swarm.state.find_pinned_volume(DATA) is None
    swarm.set_orchestration(keep_volumes=True)
    swarm.update_service("db", with_volume())
    swarm.advance_time(5)
    assert pinned_volume(swarm).node_id == "n1"


def test_per_slot_volumes_stay_pinned_and_scale_down_removes_highest_slots() -> None:
    swarm = MemorySwarm(4)
    swarm.create_service(with_volume(source="pg-{{.Task.Slot}}", replicas=3))
    swarm.advance_time(5)
    nodes = {task.slot: task.node_id for task in swarm.running("db")}
    swarm.scale("db", 1)
    swarm.advance_time(5)
    assert [task.slot for task in swarm.running("db")] == [1]
    swarm.scale("db", 3)
    swarm.advance_time(5)
    assert {task.slot: task.node_id for task in swarm.running("db")} == nodes


def test_service_keeps_original_volume_after_spreading_and_scaling_down() -> None:
    swarm, node = a_database()
    swarm.create_service(a_service_spec("web", replicas=9))
    spread_before_upgrade(swarm, replicas=3)
    assert len({task.node_id for task in swarm.running("db")}) > 1
    swarm.scale("db", 1)
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.running("db")] == [node]


def test_job_runs_on_node_of_shared_volume() -> None:
    swarm, node = a_database()
    swarm.create_service(with_volume("dump", mode=ReplicatedJob()))
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.tasks("dump")] == [node]


def test_task_waits_when_pinned_volume_is_missing() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    swarm.held[NodeId(node)] = {}
    swarm.report_volumes(NodeId(node))
    drain(swarm, node, activate=True)
    [task] = active_tasks(swarm)
    assert task.status.message == f"waiting for its volume data, which is missing from node {node}"
    swarm.held[NodeId(node)] = {DATA: HeldVolume(name="data", made_at=swarm.now)}
    swarm.report_volumes(NodeId(node))
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.running("db")] == [node]


def test_removing_volume_unpins_its_service() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    held = swarm.held.pop(NodeId(node))[DATA]
    swarm.report_volumes(NodeId(node), held)
    swarm.advance_time(60)
    assert [task.node_id != node for task in swarm.running("db")] == [True]


def test_removing_node_unpins_its_volumes() -> None:
    swarm, node = a_database()
    swarm.lose_node(node)
    swarm.advance_time(30)
    swarm.write(build_remove_op(swarm.state.nodes[NodeId(node)]))
    swarm.advance_time(60)
    assert [task.node_id != node for task in swarm.running("db")] == [True]
    assert [volume.node_id for volume in swarm.state.local_volumes.values()] == [swarm.running("db")[0].node_id]


def test_volume_of_rejected_task_is_not_pinned() -> None:
    swarm = MemorySwarm(3)
    swarm.behavior = lambda task: TaskState.REJECTED if task.node_id == "n1" else None
    for node in ("n2", "n3"):
        drain(swarm, node)
    swarm.create_service(with_volume())
    swarm.advance_time(1)
    for node in ("n2", "n3"):
        drain(swarm, node, activate=True)
    drain(swarm, "n1")
    assert len(swarm.running("db")) == 1


def test_volume_with_data_stays_pinned_when_its_only_task_is_rejected() -> None:
    swarm, node = a_database()
    swarm.remove_service("db")
    swarm.advance_time(60)
    swarm.behavior = lambda task: TaskState.REJECTED
    swarm.create_service(with_volume(restart=RestartPolicy(condition=RestartCondition.NONE)))
    swarm.advance_time(5)
    assert pinned_volume(swarm).node_id == node


@pytest.mark.parametrize("delay", ["report", "engine"])
def test_new_task_starts_on_existing_copy_although_its_node_is_late(delay: str) -> None:
    swarm, node = MemorySwarm(2), NodeId("n2")
    swarm.settle()
    swarm.held[node] = {DATA: HeldVolume(name="data", made_at=1.0)}
    if delay == "report":
        swarm.lose_node(node)
        swarm.set_node_state(node, NodeState.READY)
    else:
        for engines, held in ((("",), tuple(swarm.held[node].values())), ((DOCKER,), ())):
            apply_volume_report(swarm.planning, node, ReportVolumes(session_id="", engines=engines, volumes=held))
            swarm.settle()
    swarm.create_service(with_volume())
    swarm.advance_time(5)
    swarm.responsive_nodes.add(node)
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.tasks("db")] == [node]


def test_no_volume_is_pinned_until_every_node_has_reported_its_volumes() -> None:
    """Nodes of an older release don't report volumes, and pinning must not rely on partial information."""
    swarm = MemorySwarm(3)
    unreported = NodeId("n3")
    swarm.responsive_nodes.discard(unreported)
    swarm.create_service(with_volume())
    swarm.advance_time(5)
    assert swarm.state.find_pinned_volume(DATA) is None
    first = str(swarm.running("db")[0].node_id)
    drain(swarm, first)
    assert swarm.running("db") == [], "the task must wait for the only copy, although it has no pin"
    swarm.responsive_nodes.add(unreported)
    swarm.advance_time(5)
    assert pinned_volume(swarm).node_id == first


def test_pinned_task_waits_for_capacity_on_its_node() -> None:
    swarm, node = a_database()
    oversized = Resources(memory_bytes=17 << 30)
    spec = swarm.service("db").spec
    resources = _replace(spec.task.resources, reservations=oversized)
    drain(swarm, node)
    swarm.update_service("db", _replace(spec, task=_replace(spec.task, resources=resources)))
    drain(swarm, node, activate=True)
    old, task = sorted(active_tasks(swarm), key=lambda task: task.spec_version)
    assert (task.status.state, task.node_id) == (TaskState.PENDING, node)
    assert swarm.running("db") == [old]
    reason = get_update_reason(swarm.service("db").update_status).waiting_for_node
    assert "memory" in reason or "resources" in reason


def test_rejected_volume_report_is_stored_once_older_managers_are_upgraded() -> None:
    """While any manager runs an older release, the store rejects objects that the manager doesn't support."""
    swarm = MemorySwarm(2)
    swarm.settle()
    reports = {
        VolumeKey(engine="", name=f"v{number}"): HeldVolume(name=f"v{number}", made_at=1.0) for number in range(600)
    }
    swarm.held[NodeId("n1")] = reports
    swarm.report_volumes(NodeId("n1"))
    [proposal, *_] = swarm.plan()
    ops = proposal.ops
    assert {op.table for op in ops} == {Table.LOCAL_VOLUME}
    conflict = TxConflict(reason=ConflictReason.TOO_NEW, table=ops[0].table, id=ops[0].id, message="upgrade it first")
    swarm.planning.handle_proposal_result(
        proposal.number, TxResult(version=swarm.state.version, conflict=conflict), swarm.now
    )
    swarm.advance_time(10)
    assert len(swarm.state.local_volumes) == 600


def test_force_removing_volume_on_lost_node_reschedules_its_task() -> None:
    swarm, node = a_database()
    swarm.lose_node(node)
    swarm.advance_time(60)
    volume = pinned_volume(swarm)
    swarm.write(build_remove_op(volume))
    swarm.advance_time(60)
    assert [task.node_id != node for task in swarm.running("db")] == [True]
