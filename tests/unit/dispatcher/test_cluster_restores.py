"""Tests that a restored cluster runs what was serving, and starts a service only on its current data."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.ca.core.rotation import find_nodes_pending_rotation
from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore, split_into_batches
from swarmbus.dispatcher.core.control.nodes import update_node
from swarmbus.dispatcher.core.control_loops import apply_volume_report
from swarmbus.dispatcher.core.local_volumes.pin_reports import list_pins_for_node
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.requests import abandon_volume
from swarmbus.features.volume_backups.core.status import find_backup_problems, latest_backup_time
from swarmbus.features.volume_backups.records import SAVE, STORE
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.backup import BackupItem
from swarmbus.kit.messages.control import UpdateNodeRequest
from swarmbus.kit.messages.session import ReportVolumes
from swarmbus.kit.messages.volumes import BACKUP_LOST, BACKUP_UNREACHABLE, RemoveLocalVolumeRequest
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import ClusterId, NodeId, SessionId
from swarmbus.kit.model.objects import JobStatus, SavedVolume
from swarmbus.kit.model.restored_services import restores_previous_spec
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    NodeSpec,
    Placement,
    PortConfig,
    ReplicatedJob,
    RestartPolicy,
    TaskSpec,
    UpdateConfig,
    VolumeCopy,
)
from swarmbus.kit.model.states import Availability, RestartCondition, Role, TaskState, UpdateOrder, UpdateState
from swarmbus.kit.model.storage.local_volumes import DOCKER, UNKNOWN_NODE
from swarmbus.kit.state.transaction import build_remove_op, build_update_op
from swarmbus.migrations.backup_parts import upgrade_backup
from swarmbus.operations.cluster_backup.file import decrypt_backup
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec
from tests.unit.dispatcher.test_local_volumes import add_copies, pin
from tests.unit.dispatcher.test_volume_pinning import DATA, a_database, drain, pinned_volume, with_volume
from tests.unit.dispatcher.test_why_findings import only_finding
from tests.unit.volume_backups.test_volume_restores import complete, other_nodes, start_restore
from tests.unit.volume_moves.test_volume_moves import start_migration

SAMPLES = sorted((Path(__file__).parents[2] / "samples").iterdir())


class NewCluster(MemorySwarm):
    """A cluster with one node, which hosts of an earlier cluster can join."""

    def __init__(self):
        self.memory = {}
        super().__init__(0, seed=2)
        self.now += 86400
        self.add_node("manager")
        self.settle()

    def restore(self, parts):
        for part in parts:
            result, _ = plan_backup_restore(
                self.state, part.objects, at=part.at, has_local_volumes=part.has_local_volumes
            )
            assert not result.ops or self.write(*result.ops).conflict is None
            self.advance_time(1)
        self.advance_time(30)

    def join(self, old, name, *, hostname="", has_id=True, superseded=(), **held):
        """Join a host with its volumes under a new ID, and return that ID."""
        node_id = NodeId(f"new-{name}")
        self.held[node_id] = {key: replace(each, **held) for key, each in old.held.get(name, {}).items()}
        self.memory[node_id] = {"former_ids": (NodeId(name),) if has_id else (), "superseded": superseded}
        self.add_node(node_id, description=a_node(hostname or name).description)
        self.advance_time(30)
        return node_id

    def join_last(self, old, name, **options):
        """Join the other hosts that haven't joined, and then this one."""
        for other in sorted(set(old.state.nodes) - {name}):
            if f"new-{other}" not in self.state.nodes:
                self.join(old, other)
        return self.join(old, name, **options)

    def report_volumes(self, node, *removed):
        volumes = tuple(self.held.get(node, {}).values())
        report = ReportVolumes(session_id=SessionId(""), engines=("", DOCKER), volumes=volumes, removed=removed)
        apply_volume_report(self.planning, node, replace(report, **self.memory.get(node, {})))

    def nodes_of(self, name="db"):
        """Return every node to which a task of a service was ever assigned."""
        return {task.node_id for task in self.tasks(name) if task.status.state >= TaskState.ASSIGNED}


def back_up(swarm, *, is_old=False):
    """Return a backup with one part for each group, optionally as an earlier release wrote it."""
    groups = objects_to_back_up(swarm.state, swarm.state.take_snapshot())
    parts = (part for group in groups for part in split_into_batches([group]))
    item = BackupItem(version=1, cluster_id=ClusterId("c"), at=swarm.now, total=0, has_local_volumes=not is_old)
    return [replace(item, objects=part) for part in parts if not is_old or part[0].table != "local_volume"]


def restored(swarm, **options):
    fresh = NewCluster()
    fresh.restore(back_up(swarm, **options))
    return fresh


def moved_database():
    """Return a cluster whose database has moved, the node with the old copy, and the node with the data."""
    swarm, source, target = start_migration()
    swarm.behavior = lambda task: TaskState.COMPLETE if task.service_id == "id-move" else None
    swarm.responsive_nodes |= set(swarm.state.nodes)
    swarm.advance_time(60)
    assert pinned_volume(swarm).node_id == target
    return swarm, source, target


@pytest.mark.parametrize("options", [{}, {"hostname": "renamed"}])
def test_restored_service_waits_until_its_host_rejoins(options):
    old, node = a_database()
    fresh = restored(old)
    assert fresh.nodes_of() == set()
    finding = only_finding(fresh, "db")
    assert f"was on node {node}" in finding.waits_for
    assert f"swarmctl volume rm --force --node {node} data" in finding.remedy
    joined = fresh.join_last(old, node, **options)
    assert fresh.nodes_of() == {joined}
    assert fresh.running("db")
    assert node not in fresh.state.nodes


def test_restored_service_finds_host_that_joined_before_restore():
    old, node = a_database()
    fresh = NewCluster()
    joined = fresh.join_last(old, node)
    fresh.restore(back_up(old))
    assert fresh.nodes_of() == {joined}


def test_restored_service_waits_across_leader_change_and_repeated_restore():
    old, node = a_database()
    fresh = restored(old)
    fresh.become_leader()
    fresh.restore(back_up(old))
    assert fresh.nodes_of() == set()
    joined = fresh.join_last(old, node)
    fresh.restore(back_up(old))
    assert (fresh.nodes_of(), pinned_volume(fresh).node_id) == ({joined}, joined)


def test_backup_of_restored_cluster_keeps_pins_that_are_still_awaited():
    old, node = a_database()
    first = restored(old)
    fresh = restored(first)
    fresh.join(first, "manager")
    assert fresh.nodes_of() == set()
    assert {fresh.join_last(old, node)} == fresh.nodes_of()


@pytest.mark.parametrize("has_volume", [False, True])
def test_new_host_with_former_hostname_does_not_get_pin(has_volume):
    old, node = a_database()
    fresh = restored(old)
    joined = fresh.join(old if has_volume else MemorySwarm(0), node, has_id=False, made_at=fresh.now)
    assert fresh.nodes_of() == set()
    request = RemoveLocalVolumeRequest(name="data", node=node, force=True)
    if has_volume:
        assert f"swarmctl volume pin data {joined}" in only_finding(fresh, "db").remedy
        pin(fresh, joined)
    else:
        fresh.write(*abandon_volume(fresh.state, request, fresh.now).ops)
    fresh.advance_time(30)
    assert fresh.running("db")


@pytest.mark.parametrize("others", ["join", "join without IDs", "are removed", "stay lost"])
def test_host_without_its_records_gets_pin_only_when_no_other_host_can_have_volume(others):
    old, node = a_database()
    fresh = restored(old)
    joined = fresh.join(old, node, has_id=False)
    for other in sorted(set(old.state.nodes) - {node}):
        assert fresh.nodes_of() == set(), "the volume may have moved to a host that hasn't joined"
        assert f"swarmctl volume pin data {joined}" in only_finding(fresh, "db").remedy
        if others == "are removed":
            fresh.write(build_remove_op(fresh.state.nodes[other]))
        elif others != "stay lost":
            fresh.join(old, other, has_id=others == "join")
    if others != "join":
        assert fresh.nodes_of() == set()
        pin(fresh, joined)
    fresh.advance_time(30)
    assert [task.node_id for task in fresh.running("db")] == [joined]
    assert node not in fresh.state.nodes


def test_only_host_of_backup_gets_pin_without_its_records():
    old = MemorySwarm(1)
    old.create_service(with_volume())
    old.advance_time(30)
    fresh = restored(old)
    assert {fresh.join(old, "n1", has_id=False)} == fresh.nodes_of()


def test_host_without_its_records_does_not_start_on_moved_copy():
    old, source, target = moved_database()
    fresh = restored(start_migration()[0])
    fresh.join(old, source, has_id=False)
    assert fresh.nodes_of() == set()
    for other in sorted(set(old.state.nodes) - {source}):
        fresh.join(old, other)
    assert fresh.nodes_of() == set()
    pin(fresh, f"new-{target}")
    fresh.advance_time(30)
    assert fresh.nodes_of() == {f"new-{target}"}


def test_rejoined_host_without_its_volume_reports_it_as_missing():
    old, node = a_database()
    fresh = restored(old)
    old.held.clear()
    fresh.join_last(old, node)
    assert fresh.nodes_of() == set()
    assert "missing" in only_finding(fresh, "db").waits_for


def test_old_copy_stays_old_when_its_host_rejoins_first_under_pinned_hostname():
    old, source, target = moved_database()
    fresh = restored(old)
    stale = fresh.join(old, source, hostname=target)
    assert fresh.nodes_of() == set()
    assert {fresh.join_last(old, target, hostname="other")} == fresh.nodes_of()
    assert fresh.state.local_volumes[f"{stale}//data"].moved_to is not None


def test_copy_that_was_superseded_after_backup_does_not_get_pin():
    old, node = a_database()
    fresh = restored(old)
    stale = fresh.join(old, node, superseded=(DATA,))
    assert fresh.nodes_of() == set()
    assert pinned_volume(fresh).node_id == UNKNOWN_NODE
    assert fresh.state.local_volumes[f"{stale}//data"].moved_to is not None
    assert "volume pin" not in only_finding(fresh, "db").remedy


def test_pin_is_not_handed_over_while_another_copy_may_be_newer():
    old, node = a_database()
    fresh = restored(old)
    add_copies(fresh, "manager")
    fresh.join(old, node)
    assert fresh.nodes_of() == set()


@pytest.mark.parametrize(("written_s", "runs"), [(-10, False), (10, True)])
def test_backup_without_pins_accepts_only_copy_that_was_written_after_it(written_s, runs):
    old, node = a_database()
    fresh = restored(old, is_old=True)
    assert "not known" in only_finding(fresh, "db").waits_for
    joined = fresh.join(old, node, written_at=old.now + written_s)
    assert fresh.nodes_of() == set(), "the volume may have moved to a host that hasn't joined"
    for other in set(old.state.nodes) - {node}:
        fresh.join(old, other)
    assert fresh.nodes_of() == ({joined} if runs else set())
    pin(fresh, joined)
    fresh.advance_time(30)
    assert fresh.nodes_of() == {joined}
    assert UNKNOWN_NODE not in fresh.state.nodes


def test_backup_without_pins_makes_every_slot_wait_but_not_caches():
    old = MemorySwarm(3)
    old.create_service(with_volume(source="pg-{{.Task.Slot}}", replicas=3))
    old.create_service(with_volume("web", source="cache", keep="no"))
    old.advance_time(5)
    fresh = restored(old, is_old=True)
    assert (fresh.nodes_of(), fresh.nodes_of("web")) == (set(), {"manager"})


@pytest.mark.parametrize("fields", [{"replicas": 2}, {"update": UpdateConfig(order=UpdateOrder.START_FIRST)}])
def test_backup_without_pins_makes_service_wait_that_was_changed_after_it_was_pinned(fields):
    old, _ = a_database()
    old.update_service("db", with_volume(**fields))
    assert 1 not in {task.slot for task in restored(old, is_old=True).running("db")}


@pytest.mark.parametrize("is_old", [False, True])
def test_volume_restore_is_canceled_when_host_rejoins_restored_cluster(is_old):
    old, node = a_database()
    fresh = restored(old, is_old=is_old)
    task = start_restore(fresh, pinned_volume(fresh).node_id, "manager")
    add_copies(fresh, "manager")
    joined = fresh.join(old, node)
    complete(fresh, task)
    assert fresh.nodes_of() == set()
    pin(fresh, joined)
    fresh.advance_time(30)
    assert fresh.nodes_of() == {joined}


def test_remedy_names_other_copy_when_volume_was_moved_and_removed_after_backup():
    old, node = a_database()
    fresh = restored(old)
    fresh.join(MemorySwarm(0), node)
    add_copies(fresh, "manager")
    assert "swarmctl volume pin data manager" in only_finding(fresh, "db").remedy


@pytest.mark.parametrize("is_old", [False, True])
def test_restore_does_not_downgrade_database_whose_update_stayed_paused(is_old):
    old, node = a_database()
    old.set_image("db", "v2")
    old.advance_time(1)
    old.end_task(old.running("db")[0], TaskState.FAILED)
    old.advance_time(60)
    drain(old, node)
    assert old.service("db").update_status.state is UpdateState.PAUSED
    assert restored(old, is_old=is_old).service("db").spec.task.container.image == "v2"
    [converted] = upgrade_backup([old.service("db")], has_local_volumes=False)
    assert (restores_previous_spec(old.service("db")), restores_previous_spec(converted)) == (True, False)


def test_service_waits_for_volume_that_may_have_been_created_after_backup():
    old = MemorySwarm(1)
    old.create_service(with_volume(replicas=0))
    fresh = restored(old)
    fresh.scale("db", 1)
    fresh.advance_time(30)
    assert fresh.nodes_of() == set()


def test_old_copy_stays_old_after_new_host_joins_with_its_hostname():
    old, source, _ = moved_database()
    fresh = restored(old)
    fresh.join(MemorySwarm(0), "other", hostname=source)
    stale = fresh.join(old, source, hostname="renamed")
    assert fresh.state.local_volumes[f"{stale}//data"].moved_to is not None


@pytest.mark.parametrize("replicas", [1, 2])
def test_restored_service_keeps_slot_that_owns_data(replicas):
    old, node = a_database()
    old.write(build_update_op(replace(pinned_volume(old), slot=5)))
    old.scale("db", replicas)
    fresh = restored(old)
    joined = fresh.join_last(old, node)
    assert (5, joined) in {(task.slot, task.node_id) for task in fresh.running("db")}


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample.name)
def test_released_backup_is_restored_without_creating_empty_volume(sample):
    fresh = NewCluster()
    fresh.change_node("manager", description=replace(a_node("manager").description, drivers=("process", DOCKER)))
    fresh.restore(decrypt_backup((sample / "swarm.backup").read_bytes(), "correct horse"))
    services = fresh.state.services.values()
    keys = {each.key for service in services for each in list_slot_volume_mounts(service.spec, service.id, 1)}
    pins = [pinned for key in keys if (pinned := fresh.state.find_pinned_volume(key))]
    assert services
    assert bool(pins) == bool(keys)
    assert all(fresh.state.nodes[each.node_id].backed_up_at is not None for each in pins)


def test_rejoined_host_gets_its_labels_availability_and_constraints():
    old = MemorySwarm(2)
    old.change_node("n1", spec=NodeSpec(annotations=Annotations(labels={"disk": "ssd"})))
    old.change_node("n2", spec=NodeSpec(availability=Availability.DRAIN))
    for name, constraint in (("by-id", "node.id == n1"), ("by-label", "node.labels.disk==ssd")):
        task = TaskSpec(
            driver="fake", container=ContainerSpec(image="v1"), placement=Placement(constraints=(constraint,))
        )
        old.create_service(a_service_spec(name, task=task))
    fresh = restored(old)
    assert find_nodes_pending_rotation(fresh.state, b"") == [], "a former node must not block a CA rotation"
    first, second = fresh.join(old, "n1", hostname="other"), fresh.join(old, "n2")
    assert [task.node_id for name in ("by-id", "by-label") for task in fresh.running(name)] == [first, first]
    assert fresh.state.nodes[second].spec.availability is Availability.DRAIN
    assert set(fresh.state.nodes) == {"manager", first, second}


@pytest.mark.parametrize("has_id", [True, False])
def test_backup_store_follows_its_host(has_id):
    old, _ = a_database()
    process = TaskSpec(driver="process", restart=RestartPolicy(condition=RestartCondition.NONE))
    store = replace(
        process,
        container=ContainerSpec(command=(*STORE, "1", "/srv"), isolation="none"),
        placement=Placement(constraints=("node.id==n3",)),
    )
    endpoint = EndpointSpec(ports=(PortConfig(target_port=1, published_port=4260),))
    old.create_service(a_service_spec("store", task=store, endpoint=endpoint))
    container = ContainerSpec(command=(*SAVE, "data", "n3:/srv", "4260"), isolation="none")
    task = replace(process, container=container, copies=VolumeCopy(name="data"))
    job = old.create_service(a_service_spec("job", task=task, mode=ReplicatedJob()))
    old.write(build_update_op(replace(job, job_status=JobStatus(saved=(SavedVolume(id="a", at=5.0),)))))
    old.advance_time(5)
    fresh = restored(old)
    assert [each.backup_state for each in find_backup_problems(fresh.state)] == [BACKUP_UNREACHABLE]
    joined = fresh.join(old, "n3", has_id=has_id)
    assert [each.node_id for each in fresh.running("store")] == [joined]
    assert not {BACKUP_LOST, BACKUP_UNREACHABLE} & {each.backup_state for each in find_backup_problems(fresh.state)}
    assert latest_backup_time(fresh.service("job")) == (5.0 if has_id else 0.0), "a new host may lack the repository"


@pytest.mark.parametrize("bad_images", [["v2"], ["v2", "v3"]])
def test_restore_runs_version_that_was_serving_during_paused_update(bad_images):
    old = MemorySwarm(3)
    old.create_service(replicas=3)
    old.advance_time(5)
    old.behavior = lambda task: None if old.images([task]) == ["v1"] else TaskState.FAILED
    for image in bad_images:
        old.set_image("web", image)
        old.advance_time(20)
    assert old.service().update_status.state is UpdateState.PAUSED
    fresh = restored(old)
    assert fresh.images(fresh.running()) == ["v1"] * 3


def test_restore_does_not_roll_back_retained_service():
    old = MemorySwarm(3)
    spec = old.create_service(replicas=3).spec
    old.update_service("web", replace(spec, annotations=replace(spec.annotations, labels={RETAINED_LABEL: ""})))
    old.advance_time(5)
    old.behavior = lambda task: None if old.images([task]) == ["v1"] else TaskState.FAILED
    old.set_image("web", "v2")
    old.advance_time(20)
    assert old.service().update_status.state is UpdateState.PAUSED
    assert restored(old).service().spec == old.service().spec


def test_restore_keeps_new_version_that_already_runs_everywhere():
    old, node = a_database()
    old.set_image("db", "v2")
    old.advance_time(1)
    assert (old.images(old.running("db")), old.service("db").update_status.state) == (["v2"], UpdateState.UPDATING)
    fresh = restored(old)
    fresh.join_last(old, node)
    assert fresh.images(fresh.running("db")) == ["v2"]


def test_restore_does_not_run_failed_job_again():
    old = MemorySwarm(1)
    old.behavior = lambda task: TaskState.FAILED
    old.create_service(mode=ReplicatedJob(), restart=RestartPolicy(condition=RestartCondition.NONE))
    old.advance_time(5)
    assert [task.status.state for task in restored(old).tasks()] == [TaskState.FAILED]


def test_restore_does_not_resume_volume_move():
    old, source, _ = start_migration()
    fresh = restored(old)
    assert {service.name for service in fresh.state.services.values()} == {"db"}
    assert {fresh.join_last(old, source)} == fresh.nodes_of()


def test_service_that_started_empty_before_its_host_joined_is_reported():
    old = MemorySwarm(1)
    old.create_service(with_volume())
    old.advance_time(30)
    fresh = NewCluster()
    fresh.create_service(with_volume())
    fresh.advance_time(60)
    host = fresh.join(old, "n1")
    assert "`swarmctl volume pin data n1` and `swarmctl service update --force db`" in only_finding(fresh, "db").remedy
    pin(fresh, host)
    fresh.end_task(fresh.running("db")[0], TaskState.FAILED)
    fresh.advance_time(60)
    assert ([task.node_id for task in fresh.running("db")], find_volume_problems(fresh.state)) == ([host], ())


def test_service_does_not_wait_for_unknown_volume_if_pinning_is_disabled():
    old, _ = a_database()
    fresh = restored(old, is_old=True)
    fresh.set_orchestration(keep_volumes=False)
    fresh.advance_time(30)
    assert UNKNOWN_NODE not in fresh.state.nodes
    assert fresh.running("db")


@pytest.mark.parametrize(("keep", "image"), [("yes", "v2"), ("no", "v1")])
def test_restore_does_not_downgrade_replica_that_was_updated_on_pinned_volume(keep, image):
    old = MemorySwarm(3)
    old.create_service(with_volume(source="pg-{{.Task.Slot}}", keep=keep, replicas=3, update=UpdateConfig(delay_s=100)))
    old.advance_time(10)
    old.set_image("db", "v2")
    old.advance_time(50)
    assert set(old.images(old.running("db"))) == {"v1", "v2"}
    assert restored(old).service("db").spec.task.container.image == image


def test_former_node_cannot_be_promoted():
    fresh = restored(MemorySwarm(1))
    node = fresh.state.nodes["n1"]
    request = UpdateNodeRequest(node_id=node.id, version=node.meta.version, spec=NodeSpec(desired_role=Role.MANAGER))
    with pytest.raises(FailedPrecondition, match="first join its host"):
        update_node(fresh.state, request, None)


def test_remedy_names_old_copy_when_data_moved_back_after_backup():
    old, source, target = moved_database()
    fresh = restored(old)
    fresh.join(MemorySwarm(0), target)
    current = fresh.join(old, source, written_at=old.now + 60)
    assert f"swarmctl volume pin --force data {source}" in only_finding(fresh, "db").remedy
    assert list_pins_for_node(fresh.state, fresh.planning.loop(VolumePinningLoop), current) == []


def test_copy_that_is_known_to_be_outdated_is_no_issue_when_its_host_rejoins_last():
    old, lost = a_database()
    target = other_nodes(lost)[0]
    old.lose_node(lost)
    old.advance_time(300)
    complete(old, start_restore(old, lost, target))
    fresh = restored(old)
    current = fresh.join(old, target)
    fresh.join_last(old, lost, superseded=(DATA,))
    assert (fresh.nodes_of(), find_volume_problems(fresh.state)) == ({current}, ())


def test_waiting_service_is_not_reported_as_using_volume_on_former_node():
    old, node = a_database()
    fresh = restored(old, is_old=True)
    fresh.join(old, node)
    assert "not known" in only_finding(fresh, "db").waits_for


@pytest.mark.parametrize(
    ("state", "read_only", "image"),
    [(TaskState.STARTING, False, "v1"), (TaskState.STARTING, True, "v2"), (TaskState.PREPARING, False, "v2")],
)
def test_restore_finishes_update_only_if_its_task_could_write_to_pinned_volume(state, read_only, image):
    old, spec = MemorySwarm(3), with_volume(source="pg-{{.Task.Slot}}", replicas=3)
    container = replace(spec.task.container, mounts=(replace(spec.task.container.mounts[0], read_only=read_only),))
    old.create_service(replace(spec, task=replace(spec.task, container=container)))
    old.advance_time(10)
    old.set_image("db", "v2")
    old.advance_time(120)
    old.behavior = lambda task: state if old.images([task]) == ["v1"] else None
    old.set_image("db", "v1")
    old.advance_time(10)
    assert set(old.images(old.running("db"))) == {"v2"}
    assert restored(old).service("db").spec.task.container.image == image


def test_remedy_for_volume_on_former_node_mentions_recovery_on_same_host():
    old, _ = a_database()
    assert '"lost its Raft store" in docs/troubleshooting/' in only_finding(restored(old), "db").remedy


@pytest.mark.parametrize("source_is_first", [False, True])
def test_volume_that_moved_after_backup_is_pinned_once_all_hosts_rejoin(source_is_first):
    old, source, target = moved_database()
    before = start_migration()[0]
    fresh = restored(before)
    options = {source: {"superseded": (DATA,)}, target: {"made_at": before.now + 10, "written_at": before.now + 20}}
    for name in (source, target) if source_is_first else (target, source):
        fresh.join(old, name, **options[name])
    assert fresh.nodes_of() == set(), "the volume may have moved on to the remaining host"
    for name in set(old.state.nodes) - {source, target}:
        fresh.join(old, name)
    assert fresh.nodes_of() == {f"new-{target}"}
    assert UNKNOWN_NODE not in fresh.state.nodes


def test_moved_volume_is_not_pinned_to_copy_on_new_host():
    old, source, target = moved_database()
    before = start_migration()[0]
    fresh = restored(before)
    fresh.join(old, target, hostname="other", has_id=False, made_at=before.now + 10)
    for name in set(old.state.nodes) - {source, target}:
        fresh.join(old, name)
    fresh.memory["again"] = {"former_ids": (target,)}
    fresh.add_node("again")
    fresh.join(old, source, superseded=(DATA,))
    assert fresh.nodes_of() == set()
    remedy = only_finding(fresh, "db").remedy
    assert "swarmctl volume pin data other" in remedy
    assert "join its host" not in remedy
