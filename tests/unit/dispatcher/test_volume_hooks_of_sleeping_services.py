"""Tests that a backup starts a slot that autoscaling stopped only for its hooks, and keeps it running meanwhile."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.autoscaled_hooks import WAKE_WAIT_S
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.states import TaskState
from tests.support.simulated.autoscaled_swarm import AutoscaledSwarm, an_autoscaled_spec
from tests.unit.dispatcher.test_sleeping_services import set_replicas
from tests.unit.dispatcher.test_volume_pinning import with_volume
from tests.unit.volume_backups.test_backups import backup, report


def run_without_traffic(swarm: AutoscaledSwarm, seconds: int) -> None:
    for _ in range(seconds):
        swarm.report_traffic("n1", ())
        swarm.advance_time(1)


def start_backup_of_sleeping_service(before: str) -> AutoscaledSwarm:
    swarm = AutoscaledSwarm(1)
    swarm.create_service(an_autoscaled_spec(0, 1, delay_s=5, task=with_volume().task))
    run_without_traffic(swarm, 20)
    assert swarm.get_replicas() == 0
    spec = backup()
    swarm.create_service(replace(spec, task=replace(spec.task, copies=VolumeCopy(name="data", before=before))))
    swarm.settle(agents=False)
    return swarm


def test_backup_without_hooks_leaves_service_asleep() -> None:
    swarm = start_backup_of_sleeping_service("")
    run_without_traffic(swarm, 2)
    assert [task.status.state for task in swarm.tasks("backup")] == [TaskState.RUNNING]
    assert swarm.get_replicas() == 0


def test_backup_with_hook_wakes_service_and_keeps_it_awake() -> None:
    swarm = start_backup_of_sleeping_service("dump")
    assert [task.status.message for task in swarm.tasks("backup")] == ["waiting for service web to wake"]
    run_without_traffic(swarm, 30)
    [task] = swarm.tasks("backup")
    assert (task.status.state, len(swarm.running())) == (TaskState.RUNNING, 1)
    report(swarm, task, TaskState.COMPLETE)
    run_without_traffic(swarm, 20)
    assert swarm.get_replicas() == 0


def test_backup_stops_waiting_when_service_does_not_start() -> None:
    swarm = start_backup_of_sleeping_service("dump")
    swarm.responsive_nodes.clear()
    swarm.advance_time(WAKE_WAIT_S + 1)
    assert [task.status.state for task in swarm.tasks("backup")] == [TaskState.ASSIGNED]


@pytest.mark.parametrize("minimum", [0, 1])
@pytest.mark.parametrize("is_scaled_in", [True, False])
def test_backup_with_hook_runs_in_slot_that_autoscaling_does_not_need(minimum: int, is_scaled_in: bool) -> None:
    swarm = AutoscaledSwarm(1)
    task = with_volume(source="data-{{.Task.Slot}}").task
    swarm.create_service(an_autoscaled_spec(minimum, 4, "requests=10", delay_s=5, task=task))
    set_replicas(swarm, 3)
    run_without_traffic(swarm, 60 * is_scaled_in)
    assert swarm.get_replicas() == (minimum if is_scaled_in else 3)
    spec = backup()
    swarm.create_service(replace(spec, task=replace(spec.task, copies=VolumeCopy(name="data-2", after="unlock"))))
    swarm.settle(agents=False)
    assert (swarm.tasks("backup")[0].status.state is TaskState.NEW) == is_scaled_in
    run_without_traffic(swarm, 90)
    [copier] = swarm.tasks("backup")
    assert (copier.status.state, sorted(each.slot for each in swarm.running())) == (TaskState.RUNNING, [1, 2])
    report(swarm, copier, TaskState.COMPLETE)
    run_without_traffic(swarm, 60)
    assert swarm.get_replicas() == minimum
