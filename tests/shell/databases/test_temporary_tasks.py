"""Tests which services a temporary task creates and removes, against an in-memory cluster."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.features.databases.core.specs import build_inspection_spec
from swarmbus.features.databases.workflows import removal
from swarmbus.kit.model.states import TaskState
from swarmbus.operations import temporary_tasks
from swarmbus.operations.context import Context
from swarmbus.operations.system_services import ONCE
from tests.unit.databases.test_database_safeguards import DATABASE, Cluster


def test_temporary_tasks_remove_only_own_and_expired_services(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    for name in ("list-backups-blog", "sleeper"):
        spec = service_spec(name, command=("sleep", "900"))
        cluster.create_service(replace(spec, task=replace(spec.task, restart=ONCE)))
    exited, running = set(cluster.state.services), [Mock(status=Mock(state=TaskState.RUNNING))]

    async def list_names(context: Context) -> set[str]:
        async with temporary_tasks.open_temporary_task(context, service_spec("shop-inspection", command=("true",)), ""):
            await barrier.wait()
            names = {each.name for each in cluster.state.services.values()}
            await barrier.wait()
            return names

    async def run_both(context: Context) -> set[str]:
        services = type(context.client.services)
        monkeypatch.setattr(services, "wait", AsyncMock())
        monkeypatch.setattr(services, "tasks", AsyncMock(side_effect=lambda x: [] if x in exited else running))
        return (await asyncio.gather(list_names(context), list_names(context)))[0]

    for age_s, other_names in ((0, {"list-backups-blog", "sleeper"}), (1000, {"sleeper"})):
        barrier = asyncio.Barrier(2)
        monkeypatch.setattr(temporary_tasks, "fetch_cluster_time", AsyncMock(return_value=cluster.now + age_s))
        assert cluster.run(run_both) == {"shop-inspection", "shop-inspection-2", *other_names}
        assert {each.name for each in cluster.state.services.values()} == other_names


def test_volume_removal_removes_leftover_inspection() -> None:
    cluster = Cluster()
    spec = build_inspection_spec(DATABASE, service_spec("server", command=("sleep", "900")))
    cluster.create_service(replace(spec, task=replace(spec.task, restart=ONCE)))
    cluster.run(lambda context: removal.remove_volume(context, "other"))
    assert cluster.state.services
    cluster.run(lambda context: removal.remove_volume(context, DATABASE.instance.data_volume))
    assert not cluster.state.services
