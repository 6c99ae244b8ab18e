"""Tests which services can supply the data that is copied to a new volume."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import Client
from swarmbus.features.applications.workflows.data import carried_data
from swarmbus.features.applications.workflows.data.unsaved_databases import UnsavedDatabase
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.operations.context import Context
from tests.shell.applications.test_app_variables import server, with_client  # noqa: F401
from tests.shell.applications.test_manifest_deployments import Output, load

pytestmark = pytest.mark.usefixtures("server")


@pytest.mark.parametrize(
    ("name", "isolation", "reason"),
    [
        ("shop_web", "", ""),
        ("shop_web", CONFINED, "an operator may have written it"),
        ("shop_extra", CONFINED, "doesn't define that service"),
    ],
)
def test_admin_only_application_gets_data_only_from_its_admin_only_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, isolation: str, reason: str
) -> None:
    file, _ = load(tmp_path, {"Procfile": "web: serve"})
    file = replace(file, persistent_paths=("uploads",), retired=frozenset({name}))
    (web,), output, copied = file.services, Output(), list[str]()
    task = replace(web.task, container=replace(web.task.container, isolation=isolation or web.task.container.isolation))
    spec = replace(web, annotations=replace(web.annotations, name=name), task=task)

    async def list_services(*_: object) -> list[Service]:
        return [Service(id=ServiceId("a"), spec=spec)]

    async def list_tasks(_: Context, service: Service) -> list[Task]:
        return [Task(id=TaskId("a"), service_id=service.id, spec_version=service.spec_version)]

    async def search(*_: object) -> list[UnsavedDatabase]:
        return []

    async def run_script(*_: object) -> bytes:
        return b"uploads\n"

    async def copy(_: Context, __: str, service: Service, *___: object, **_options: bool) -> None:
        copied.append(service.name)

    monkeypatch.setattr(carried_data, "list_stack_services", list_services)
    monkeypatch.setattr(carried_data, "list_running_tasks", list_tasks)
    monkeypatch.setattr(carried_data, "search_services", search)
    monkeypatch.setattr(carried_data, "_run_script", run_script)
    monkeypatch.setattr(carried_data, "_copy_path", copy)

    async def run(client: Client) -> None:
        context = Context(client, output)
        if reason:
            with pytest.raises(FailedPrecondition, match=reason):
                await carried_data.check_excluded_data(context, file, may_drop=False)
        await carried_data.check_excluded_data(context, file, may_drop=True)
        await carried_data.carry_data_over(context, file, (), may_drop=True)

    with_client(run)
    assert (copied, len(output)) == (([], 1) if reason else ([name], 0))
