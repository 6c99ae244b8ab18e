"""Tests for volume backup jobs, which run on the volume's node.

Writers are stopped if requested and always restarted.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.status_reports import StatusReportQueue
from swarmbus.dispatcher.core.local_volumes.requests import list_with_backups
from swarmbus.features.volume_backups.core.status import find_backup_problems
from swarmbus.features.volume_backups.records import REPORTED_BACKUPS_MAX, RESTORE_TEST_LABEL
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.input_limits import TEXT_MAX
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import SavedVolume, Task
from swarmbus.kit.model.specs import (
    ContainerSpec,
    CronSchedule,
    NodeSpec,
    ReplicatedJob,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import Availability, RestartCondition, TaskState
from swarmbus.operations.scaling import with_forced_update
from tests.support.simulated.backup_policies import change_policy, reopen_migration
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_volume_pinning import a_database, active_tasks, with_volume
from tests.unit.volume_moves.test_volume_move_groups import cluster_with, mounting

LATER = CronSchedule(cron="0 3 * * *")


def backup(*, stop: bool = False, schedule: CronSchedule | None = None, is_new: bool = False) -> ServiceSpec:
    copied = VolumeCopy(name="data", stop=stop, is_new=is_new)
    task = TaskSpec(driver="process", container=ContainerSpec(command=("save",)), copies=copied)
    return a_service_spec("backup", task=task, mode=ReplicatedJob(schedule=schedule))


def report(swarm: MemorySwarm, task: Task, state: TaskState, *saved: SavedVolume) -> None:
    assert task.node_id is not None
    status = replace(task.status, state=state, saved=saved)
    swarm.report_task_statuses(task.node_id, [StatusUpdate(task_id=task.id, status=status)])


def test_backup_runs_on_node_of_volume() -> None:
    swarm, node = a_database()
    swarm.create_service(backup())
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.tasks("backup")] == [node]


def test_backup_waits_when_no_node_has_volume() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(backup())
    swarm.advance_time(5)
    [task] = swarm.tasks("backup")
    assert task.node_id is None
    assert "volume data, which is not pinned to any node" in task.status.message


def test_restore_to_new_volume_is_scheduled_on_any_node() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(backup(is_new=True))
    swarm.advance_time(5)
    assert swarm.tasks("backup")[0].node_id is not None


def test_task_stopped_for_backup_is_replaced_on_same_node_afterward() -> None:
    for condition in (RestartCondition.ANY, RestartCondition.NONE):
        spec = with_volume()
        swarm = MemorySwarm(3)
        swarm.create_service(replace(spec, task=replace(spec.task, restart=RestartPolicy(condition=condition))))
        swarm.advance_time(5)
        [before] = swarm.running("db")
        assert before.node_id is not None
        swarm.responsive_nodes.discard(before.node_id)
        swarm.create_service(backup(stop=True))
        swarm.settle()
        [copier] = swarm.tasks("backup")
        report(swarm, copier, TaskState.STARTING)
        swarm.settle()
        assert "is being backed up" in swarm.state.tasks[before.id].reason
        [after] = active_tasks(swarm)
        assert after.id != before.id
        assert after.node_id == before.node_id
        swarm.become_leader()
        swarm.settle()
        assert active_tasks(swarm) == [after], "a new leader must not stop the task again"
        swarm.responsive_nodes.add(NodeId(before.node_id))
        swarm.advance_time(90)
        assert [task.id for task in swarm.running("db")] == [after.id]


def test_task_stopped_for_backup_restarts_with_old_spec_while_update_is_paused() -> None:
    swarm, node = a_database()
    swarm.set_image("db", "v2")
    swarm.update_service("db", pause=True)
    swarm.responsive_nodes.discard(NodeId(node))
    swarm.create_service(backup(stop=True))
    swarm.settle()
    report(swarm, swarm.tasks("backup")[0], TaskState.STARTING)
    swarm.settle()
    swarm.responsive_nodes.add(NodeId(node))
    swarm.advance_time(90)
    assert swarm.images(swarm.running("db")) == ["v1"]


def test_backup_stops_every_writer_of_its_volume_and_no_other_task() -> None:
    swarm = cluster_with(mounting("db", "data"), mounting("ship", "wal", "data"), mounting("other", "wal"))
    swarm.responsive_nodes.clear()
    swarm.create_service(backup(stop=True))
    swarm.settle()
    report(swarm, swarm.tasks("backup")[0], TaskState.STARTING)
    swarm.settle()
    assert [name for name in ("db", "ship", "other") if swarm.running(name)] == ["other"]


def test_backup_without_stop_leaves_writers_running() -> None:
    swarm, _ = a_database()
    before = swarm.running("db")
    swarm.create_service(backup())
    swarm.advance_time(60)
    assert swarm.running("db") == before


def test_job_status_records_snapshots_and_sizes() -> None:
    swarm, node = a_database()
    swarm.create_service(backup())
    swarm.responsive_nodes.discard(NodeId(node))
    swarm.settle()
    first = SavedVolume(id="a", at=1.0, size_bytes=10, stored_bytes=5)
    report(swarm, swarm.tasks("backup")[0], TaskState.COMPLETE, first)
    swarm.settle()
    status = swarm.service("backup").job_status
    assert status is not None
    assert status.saved == (first,)
    change_policy(swarm, "backup", lambda policy: replace(policy, tags=("note",)))
    assert len(swarm.tasks("backup")) == 1, "updating the job's status must not start a run"
    swarm.update_service("backup", with_forced_update(swarm.service("backup").spec))
    swarm.settle()
    second = SavedVolume(id="b", at=2.0, size_bytes=11, stored_bytes=1)
    newest = max(swarm.tasks("backup"), key=lambda task: task.job_iteration)
    report(swarm, newest, TaskState.COMPLETE, replace(first, size_bytes=0, stored_bytes=0), second)
    swarm.settle()
    swarm.become_leader()
    swarm.settle()
    status = swarm.service("backup").job_status
    assert status is not None
    assert status.saved == (first, second), "an older report changes nothing"


def test_long_snapshot_list_is_truncated_to_newest() -> None:
    """A list up to the limit arrives in full, even with the longest error. A longer list loses its oldest entries."""
    for count, least in ((REPORTED_BACKUPS_MAX, REPORTED_BACKUPS_MAX), (1000, 1)):
        swarm, node = a_database()
        swarm.create_service(backup())
        swarm.responsive_nodes.discard(NodeId(node))
        swarm.settle()
        snapshots = tuple(
            SavedVolume(id=f"{number:08x}", at=1e9 + number + 0.1, size_bytes=1 << 50, stored_bytes=1 << 50)
            for number in range(count)
        )
        [task] = swarm.tasks("backup")
        reports = StatusReportQueue()
        reports.put(task.id, replace(task.status, state=TaskState.FAILED, error="é" * TEXT_MAX, saved=snapshots))
        swarm.report_task_statuses(NodeId(node), reports.next_batch(0.0))
        swarm.settle()
        status = swarm.service("backup").job_status
        assert status is not None
        assert len(status.saved) >= least
        assert status.saved == snapshots[-len(status.saved) :]


def test_force_update_runs_scheduled_job_immediately() -> None:
    swarm, _ = a_database()
    swarm.create_service(backup(schedule=LATER))
    swarm.advance_time(5)
    assert not swarm.tasks("backup")
    change_policy(swarm, "backup", lambda policy: replace(policy, tags=("note",)))
    swarm.advance_time(5)
    assert not swarm.tasks("backup"), "other changes must not start a run"
    swarm.update_service("backup", with_forced_update(swarm.service("backup").spec))
    swarm.advance_time(5)
    assert len(swarm.tasks("backup")) == 1


def test_missing_and_failed_backups_are_reported() -> None:
    swarm, node = a_database()
    swarm.write(reopen_migration(swarm.state))  # The test edits the job itself.
    [problem] = find_backup_problems(swarm.state)
    assert problem.what == "never backed up: data (db.1)"
    assert "swarmctl volume backup data" in problem.remedy
    swarm.create_service(backup())
    swarm.responsive_nodes.discard(NodeId(node))
    swarm.settle()
    assert not list(find_backup_problems(swarm.state)), "a backup in progress is not a problem"
    report(swarm, swarm.tasks("backup")[0], TaskState.COMPLETE, SavedVolume(id="a", at=7.0))
    swarm.settle()
    assert not list(find_backup_problems(swarm.state))
    assert [entry.saved_at for entry in list_with_backups(swarm.state, Filters())] == [7.0]
    spec = swarm.service("backup").spec
    never = RestartPolicy(condition=RestartCondition.NONE)
    swarm.update_service("backup", replace(spec, task=replace(spec.task, force_update=1, restart=never)))
    swarm.settle()
    newest = max(swarm.tasks("backup"), key=lambda task: task.job_iteration)
    failed = replace(newest, status=replace(newest.status, error="the disk is full"))
    report(swarm, failed, TaskState.FAILED)
    swarm.settle()
    [problem] = find_backup_problems(swarm.state)
    assert (problem.what, problem.since) == ("the last backup of data failed: the disk is full", swarm.now)
    labels = {RESTORE_TEST_LABEL: "2026-12-21 03:00:00 UTC: bad: no such table"}
    swarm.update_service("backup", replace(spec, annotations=replace(spec.annotations, labels=labels)))
    swarm.settle()
    assert list_with_backups(swarm.state, Filters())[0].restore_test == labels[RESTORE_TEST_LABEL]


def test_volume_keeps_its_backups_during_move() -> None:
    swarm, node = a_database()
    swarm.responsive_nodes.discard(NodeId(node))
    swarm.create_service(backup())
    swarm.settle()
    report(swarm, swarm.tasks("backup")[0], TaskState.COMPLETE, SavedVolume(id="a", at=7.0))
    swarm.settle()
    target = next(each for each in swarm.state.nodes if each != node)
    mover = a_service_spec("mover", task=replace(backup().task, copies=VolumeCopy(name="data", moves_to=target)))
    swarm.create_service(replace(mover, mode=ReplicatedJob()))
    swarm.settle()
    assert [entry.saved_at for entry in list_with_backups(swarm.state, Filters())] == [7.0]


@pytest.mark.parametrize("stop", [False, True])
def test_backup_runs_on_paused_node_and_its_writer_returns(stop: bool) -> None:
    swarm, node = a_database()
    swarm.change_node(node, spec=NodeSpec(availability=Availability.PAUSE))
    swarm.responsive_nodes.discard(NodeId(node))
    swarm.create_service(backup(stop=stop))
    swarm.settle()
    [copier] = swarm.tasks("backup")
    assert (copier.node_id, copier.status.state) == (node, TaskState.ASSIGNED)
    report(swarm, copier, TaskState.STARTING)
    swarm.settle()
    assert bool(swarm.running("db")) is not stop
    swarm.responsive_nodes.add(NodeId(node))
    swarm.advance_time(5)
    assert [task.node_id for task in swarm.running("db")] == [node]
