"""Replaces the nodes' reports about the files of an application's tasks."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from swarmbus.features.applications import task_data
from swarmbus.features.applications.workflows.data import carried_data, written_files
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.written_files import WrittenFiles, WrittenPath

DATABASE_NEXT_TO_CODE = WrittenPath(path="/app/a.db", has_database=True, content_bytes=1)
DATABASE_DIRECTORY = WrittenPath(path="/app/data", is_file=False, has_database=True, content_bytes=1)
UPLOADS = WrittenPath(path="/app/uploads", is_file=False, content_bytes=1)


def report_written(
    monkeypatch: pytest.MonkeyPatch, *paths: WrittenPath, is_movable: bool = True, node: str = "n1"
) -> None:
    """Give each service a running task, ``t1``, that has written these paths."""

    async def fetch(_: object, services: Sequence[Service]) -> list[written_files.TaskFiles]:
        task = Mock(desired_state=TaskState.RUNNING, status=Mock(state=TaskState.RUNNING))
        files = (WrittenFiles(id="t1", stack="shop", service_name=each.name, paths=paths) for each in services)
        return [
            written_files.TaskFiles(x, NodeId(node), y, task, is_movable) for x, y in zip(files, services, strict=True)
        ]

    for module in (carried_data, task_data, written_files):
        monkeypatch.setattr(module, "fetch_files", fetch)
