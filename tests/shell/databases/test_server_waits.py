"""Tests which exits of a database's tasks end the wait for its server."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.features.databases.task_contract import UNRECOVERABLE_EXIT_CODE
from swarmbus.features.databases.workflows.lifecycle import wait_for_service
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Task, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress, Stage


def wait_while_task_exits(task_spec_version: int, *, is_new: bool = False) -> list[Stage]:
    """Wait for version 2 of a service, and return the stages that were read."""
    status = TaskStatus(state=TaskState.FAILED, exit_code=UNRECOVERABLE_EXIT_CODE)
    stages = []

    async def progress(*_, **__):
        for stage in Stage.WORKING, Stage.CONVERGED:
            stages.append(stage)
            yield Progress(service_id="s", name="main", stage=stage, done=0, desired=1)

    client = AsyncMock()
    client.services.get.return_value = Mock(spec_version=2)
    client.services.tasks.return_value = (
        [] if is_new else [Task(id="t", service_id="s", spec_version=task_spec_version)]
    )
    client.services.progress = progress
    client.tasks.list.return_value = [Task(id="t", service_id="s", spec_version=task_spec_version, status=status)]
    client.last_log_lines.return_value = ["error: the volume belongs to a member"]
    asyncio.run(wait_for_service(Mock(client=client), "main"))
    return stages


@pytest.mark.parametrize("version", [1, 3], ids=["update", "rollback"])
def test_late_exit_of_replaced_spec_does_not_fail_wait(version: int) -> None:
    assert wait_while_task_exits(version)[-1] is Stage.CONVERGED


@pytest.mark.parametrize(("version", "is_new"), [(2, False), (3, True)], ids=["same", "written during the wait"])
def test_unrecoverable_exit_of_current_spec_fails_wait_with_its_cause(version: int, is_new: bool) -> None:
    with pytest.raises(FailedPrecondition, match="main cannot start: the volume belongs to a member"):
        wait_while_task_exits(version, is_new=is_new)
