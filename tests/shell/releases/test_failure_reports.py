"""Tests which task the report of a failed release shows."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.local_volumes import build_missing_directory_error
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.messages.control import TaskList, TaskReply
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Service, Task, TaskStatus, UpdateStatus
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status.progress import Stage
from swarmbus.releases.core.rollout.failures import TaskFailure
from swarmbus.releases.workflows.rollout.failure_reports import describe_exit, describe_failure
from tests.unit.applications.test_log_hints import ATTACHED, BARE


@pytest.mark.parametrize(("state", "shown"), [(TaskState.FAILED, "new"), (TaskState.SHUTDOWN, "old")])
def test_report_shows_released_task_after_rollback_to_broken_version(state: TaskState, shown: str) -> None:
    service = Service(id=ServiceId("s"), spec=BARE, update_status=UpdateStatus(state=UpdateState.ROLLBACK_PAUSED))
    released = replace(service, spec=ATTACHED, spec_version=2)
    tasks = {
        name: Task(id=TaskId(name), service_id=service.id, spec_version=version, status=TaskStatus(state=ended))
        for name, version, ended in (("old", 1, TaskState.FAILED), ("new", 2, state))
    }
    listed = TaskList(tasks=tuple(tasks.values()), specs=(build_spec_version(service), build_spec_version(released)))
    context = Mock(fetch_node_names=AsyncMock(return_value={}))
    context.client.tasks.list_with_specs = AsyncMock(return_value=listed)
    context.client.tasks.get = AsyncMock(side_effect=lambda name: TaskReply(task=tasks[name]))
    context.client.last_log_lines = AsyncMock(side_effect=lambda name, _: [f"output of {name}"])
    step = ReleaseStep(verb=PlanAction.UPDATE, name=service.name, spec=ATTACHED, old=BARE)
    failure = TaskFailure(TaskId("old"), Mock(job=False, stage=Stage.FAILED))
    error = asyncio.run(describe_failure(context, service, failure, ReleasePlan(stack="shop", steps=(step,))))
    assert error.__notes__[0] == f"    output of {shown}"
    assert f"swarmctl logs {shown}" in error.__notes__[-1]


def test_report_of_rejected_task_has_remedy_instead_of_logs() -> None:
    service = Service(id=ServiceId("s"), spec=BARE)
    status = TaskStatus(state=TaskState.REJECTED, error=str(build_missing_directory_error("/mnt/data", "")))
    context = Mock(fetch_node_names=AsyncMock(return_value={}))
    task = Task(id=TaskId("t"), service_id=service.id, spec_version=1, status=status)
    context.client.tasks.get = AsyncMock(return_value=TaskReply(task=task))
    context.client.last_log_lines = AsyncMock(return_value=[])
    failure = TaskFailure(task.id, Mock(job=False, stage=Stage.FAILED))
    for report in (
        describe_failure(context, service, failure, ReleasePlan(stack="shop")),
        describe_exit(context, service, task),
    ):
        (hint,) = asyncio.run(report).__notes__
        assert "mount the disk that has /mnt/data" in hint
