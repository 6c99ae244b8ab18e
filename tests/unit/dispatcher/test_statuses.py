"""Tests for task status reports: agents report only their own tasks, and states never regress."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Task, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_reasons import lacked_disk_space
from swarmbus.kit.model.status.status_text import NO_DISK_SPACE_MESSAGE
from swarmbus.kit.state.transaction import build_update_op
from tests.support.simulated.convergence import MemorySwarm


def make_assigned_task() -> tuple[MemorySwarm, Task, NodeId]:
    """Return a cluster with one task assigned to a node."""
    swarm = MemorySwarm(2)
    swarm.settle()
    swarm.create_service(replicas=1)
    swarm.commit(swarm.plan()[0])
    (task,) = swarm.tasks()
    assert task.node_id is not None
    return swarm, task, task.node_id


def report(task: Task, state: TaskState) -> StatusUpdate:
    return StatusUpdate(task_id=task.id, status=TaskStatus(state=state, timestamp=1.0))


def test_node_can_report_only_its_own_tasks() -> None:
    swarm, task, node = make_assigned_task()
    other = next(each for each in swarm.state.nodes if each != node)
    with pytest.raises(PermissionDenied, match="not assigned to node"):
        swarm.report_task_statuses(other, [report(task, TaskState.FAILED)])
    assert swarm.report_task_statuses(node, [report(task, TaskState.RUNNING)]) == [task.id]


def test_older_report_does_not_replace_newer_pending_report() -> None:
    swarm, task, node = make_assigned_task()
    swarm.report_task_statuses(node, [report(task, TaskState.RUNNING)])
    swarm.report_task_statuses(node, [report(task, TaskState.PREPARING)])
    swarm.settle(agents=False)
    assert swarm.tasks()[0].status.state is TaskState.RUNNING


def test_completed_task_stays_complete_when_restored_node_reports_failure() -> None:
    swarm, task, node = make_assigned_task()
    for state in (TaskState.COMPLETE, TaskState.FAILED):
        swarm.report_task_statuses(node, [report(task, state)])
    swarm.settle(agents=False)
    assert swarm.tasks()[0].status.state is TaskState.COMPLETE
    assert swarm.report_task_statuses(node, [report(task, TaskState.FAILED)]) == []


@pytest.mark.parametrize("end", [TaskState.COMPLETE, TaskState.SHUTDOWN, TaskState.FAILED, TaskState.REJECTED])
def test_repeated_terminal_status_with_different_message_is_ignored(end: TaskState) -> None:
    """A node restored to an earlier state detects the task's exit again, long after the task was retired."""
    swarm, task, node = make_assigned_task()
    swarm.report_task_statuses(node, [report(task, end)])
    swarm.settle(agents=False)
    stored = swarm.state.tasks[task.id]
    assert stored.desired_state is TaskState.SHUTDOWN
    again = TaskStatus(state=end, timestamp=2.0, error="how it ended is not known")
    assert swarm.report_task_statuses(node, [StatusUpdate(task_id=task.id, status=again)]) == []
    swarm.settle(agents=False)
    assert swarm.state.tasks[task.id] == stored


def test_only_newest_of_several_queued_task_statuses_is_stored() -> None:
    swarm, task, node = make_assigned_task()
    before = swarm.state.version
    for state in (TaskState.ACCEPTED, TaskState.PREPARING, TaskState.STARTING, TaskState.RUNNING):
        swarm.report_task_statuses(node, [report(task, state)])
    swarm.settle(agents=False)
    assert swarm.tasks()[0].status.state is TaskState.RUNNING
    assert swarm.state.version == before + 1


def test_task_status_lost_in_leader_change_is_reported_again_to_new_leader() -> None:
    swarm, task, node = make_assigned_task()
    running = report(task, TaskState.RUNNING)
    swarm.report_task_statuses(node, [running])
    swarm.become_leader()
    swarm.settle(agents=False)
    assert swarm.tasks()[0].status.state is TaskState.ASSIGNED, "the status must not have been stored"
    assert swarm.report_task_statuses(node, [running]) == [task.id], (
        "an agent must report all statuses again when it registers"
    )
    swarm.settle(agents=False)
    assert swarm.tasks()[0].status.state is TaskState.RUNNING


@pytest.mark.parametrize(
    ("error", "reason", "is_stored"),
    [
        ("failed", Reason(code=ReasonCode.EXITED, exit_code=3), True),
        ("failed", Reason(code=ReasonCode.NEVER_HEALTHY, detail="exit code 1: no"), True),
        ("failed", Reason(code=ReasonCode.NEVER_HEALTHY, detail="HTTP 500 hunter2"), False),
        ("failed", Reason(code=ReasonCode.ADDRESS_CHANGED), False),
        ("failed", Reason(code=ReasonCode.PREEMPTED, subject="db"), False),
        ("failed", Reason(code=ReasonCode.IMAGE_UNAVAILABLE, subject="two words"), False),
        ("", Reason(code=ReasonCode.OUT_OF_MEMORY), False),
    ],
)
def test_reported_reason_is_stored_only_if_valid_and_supported(error: str, reason: Reason, *, is_stored: bool) -> None:
    swarm, task, node = make_assigned_task()
    updates = [StatusUpdate(task_id=task.id, status=TaskStatus(state=TaskState.PREPARING, error=error, reason=reason))]
    swarm.report_task_statuses(node, updates)
    swarm.settle(agents=False)
    stored = swarm.state.tasks[task.id].status
    assert (stored.error, stored.reason) == (error, reason if is_stored else None)
    assert swarm.report_task_statuses(node, updates) == []


def test_task_that_is_rejected_after_its_shutdown_request_did_not_lack_room() -> None:
    swarm, task, node = make_assigned_task()
    swarm.write(build_update_op(replace(task, desired_state=TaskState.SHUTDOWN)))
    reason = Reason(code=ReasonCode.NO_DISK_SPACE, detail="full")
    status = TaskStatus(state=TaskState.REJECTED, message=NO_DISK_SPACE_MESSAGE, error="full", reason=reason)
    swarm.report_task_statuses(node, [StatusUpdate(task_id=task.id, status=status)])
    swarm.settle(agents=False)
    stored = swarm.state.tasks[task.id].status
    assert (stored.state, lacked_disk_space(stored)) == (TaskState.SHUTDOWN, False)
