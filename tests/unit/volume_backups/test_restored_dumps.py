"""Tests what a restore and a restore test tell the user about the backup of a running database."""

from __future__ import annotations

import asyncio
import re
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.cli.swarmctl import main
from swarmbus.client.build import service_spec
from swarmbus.features.volume_backups.programs import restic, restoring
from swarmbus.features.volume_backups.task_messages import format_inconsistency
from swarmbus.features.volume_backups.workflows import jobs, restore, restore_tests
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Task, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.context import Context
from tests.unit.cli.test_internal_names import DATA, REQUEST, context_with, service

NODE = NodeId("n1")


def build_failing_context(monkeypatch: pytest.MonkeyPatch, error: str, exit_code: int) -> Context:
    context = context_with()
    status = TaskStatus(state=TaskState.FAILED, error=error, exit_code=exit_code)
    task = Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1, node_id=NODE, status=status)
    context.client.tasks.list.return_value = (task,)
    monkeypatch.setattr(restore, "wait_for_run", AsyncMock(side_effect=FailedPrecondition("the job failed")))
    return context


def test_rejected_restore_names_command_that_gets_dump(monkeypatch: pytest.MonkeyPatch) -> None:
    context = build_failing_context(monkeypatch, format_inconsistency("it has live files"), 1)
    monkeypatch.setattr(jobs, "find_volume_consumers", lambda *_: [service(service_spec("db", command=("postgres",)))])
    monkeypatch.setattr(
        restore, "_find_backup", AsyncMock(return_value=(DATA, REQUEST._replace(before="pg_dump | age")))
    )
    context.client.volumes.list_local.return_value = context.client.nodes.list.return_value = ()
    context.client.services.list.side_effect = lambda: [
        service(each.args[0]) for each in context.client.services.create.call_args_list
    ]
    with pytest.raises(FailedPrecondition, match="not consistent") as raised:
        asyncio.run(
            restore.run_restore(context, "data", restore.RestoreOptions(None, None, None, False, None, (), True))
        )
    assert re.search("`swarmctl volume restore data .*--as data-dump`", raised.value.__notes__[0])
    assert "--check-databases=dump" in repr(context.client.services.create.call_args)


@pytest.mark.parametrize("contents", ["files", "dump"])
def test_restore_job_learns_of_dump_from_flag(monkeypatch: pytest.MonkeyPatch, contents: str) -> None:
    monkeypatch.setattr(restic, "ResticRepository", Mock())
    monkeypatch.setattr(restoring, "run_restore_task", run := Mock())
    assert main(["volume", "fill", "--at", "0123abcd", f"--check-databases={contents}", "data", "/backups"]) == 0
    assert run.call_args.kwargs["has_dump"] == (contents == "dump")


def test_restore_test_blames_backup_for_failed_job(monkeypatch: pytest.MonkeyPatch) -> None:
    context = build_failing_context(monkeypatch, "", 1)
    test = restore_tests._RestoreTest(context, DATA, service(service_spec("job", command=("true",))))
    with pytest.raises(FailedPrecondition, match="the job failed"):
        asyncio.run(test.restore_backup(REQUEST))
    assert test.has_backup_failed
