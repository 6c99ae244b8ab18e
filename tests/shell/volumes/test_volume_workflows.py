"""The Python workflows make the same checks as the volume commands, and handle a failing callback."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus import (
    BlockingClient,
    InvalidArgument,
    NotFound,
    ProgressEvent,
    back_up_volume,
    move_volume,
    restore_volume,
)
from swarmbus.features.swarm_migration.workflows.clusters import _fetch_volume_placement_state
from swarmbus.features.volume_backups.core.policy_changes import format_settings
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.transaction import OPS_MAX, build_update_op
from swarmbus.operations.task_replacements import wait_until_replaced
from tests.shell.volumes.test_swarmctl_volumes import add
from tests.support.fakes.control_server import ServedSocket
from tests.support.simulated.canary_releases import CanarySwarm
from tests.support.simulated.convergence import a_node
from tests.unit.dispatcher.test_volume_pinning import a_database, drain


@pytest.fixture
def served(tmp_path: Path) -> Iterator[ServedSocket]:
    socket = ServedSocket(tmp_path / "control.sock")
    add(socket, "alpha", "data", pinned=True)
    yield socket
    socket.close()


@pytest.fixture
def client(served: ServedSocket) -> Iterator[BlockingClient]:
    with BlockingClient(served.path) as connected:
        yield connected


def test_updating_volume_backup_changes_only_specified_settings(client: BlockingClient) -> None:
    def settings(**options: object) -> dict[str, str]:
        result = back_up_volume(client, "data", detach=True, **options)
        assert result.snapshot is None
        return format_settings(import_policy(result.job.spec))

    client.secrets.create(SecretSpec(annotations=Annotations(name="nas"), data=b"value"))
    created = settings(
        to="s3://host/bucket", schedule="@daily", time_zone="Asia/Tokyo", keep="9d", before="dump", secrets={"A": "nas"}
    )
    expected = {"schedule": "@daily (Asia/Tokyo)", "keep": "9d", "before": "'dump'", "secrets": "A=nas"}
    assert created == expected | {"to": "s3://host/bucket", "stop": "false", "after": "none"}
    assert settings() == created
    changed = settings(schedule="", before="", stop=True, remove_secrets=["A"])
    assert changed == created | {"schedule": "none", "before": "none", "stop": "true", "secrets": "none"}


def test_back_up_volume_reports_all_invalid_options(client: BlockingClient) -> None:
    with pytest.raises(InvalidArgument) as raised:
        back_up_volume(client, "data", to="x", keep="", schedule="often", stop=True, after="x", secrets={"a": "b"})
    assert [each.path for each in raised.value.problems] == ["--secret", "--to", "--keep", "--schedule", "--stop"]
    with pytest.raises(NotFound):
        back_up_volume(client, "other", to="s3://host/bucket")
    assert not client.services.list()


def test_restore_volume_requires_force_to_replace_lost_volume(served: ServedSocket, client: BlockingClient) -> None:
    def stop(event: ProgressEvent) -> None:
        raise SystemExit(event.message)

    job = back_up_volume(client, "data", to="s3://host/bucket", detach=True).job
    [volume] = served.server.state.local_volumes.values()
    served.call(lambda server: server.commit(build_update_op(replace(volume, missing=True))))
    with pytest.raises(InvalidArgument, match="force=True"):
        restore_volume(client, "data")
    with pytest.raises(SystemExit, match="restoring the newest backup as data"):
        restore_volume(client, "data", force=True, progress=stop)
    assert [each.id for each in client.services.list()] == [job.id]


def test_calling_blocking_client_from_its_own_callback_raises_instead_of_deadlocking(client: BlockingClient) -> None:
    with pytest.raises(RuntimeError, match="create another client"):
        move_volume(client, "data", "beta", progress=lambda _: client.nodes.list())
    assert not client.services.list()


def test_wait_for_replacements_has_its_own_timeout() -> None:
    swarm, node = a_database()
    stopped = swarm.running("db")
    drain(swarm, node)
    services = Mock(get=AsyncMock(return_value=swarm.service("db")), tasks=AsyncMock(return_value=swarm.tasks("db")))
    context = Mock(client=Mock(services=services), clock=Mock(monotonic=count(100).__next__))
    with pytest.raises(DeadlineExceeded, match="waiting for db"):
        asyncio.run(wait_until_replaced(context, stopped, timeout_s=2))
    assert services.tasks.await_count == 2


def test_import_reads_more_objects_than_fit_in_one_transaction(served: ServedSocket) -> None:
    client = AsyncMock()
    client.clusters.get.return_value = served.server.state.cluster
    client.nodes.list.return_value = [a_node(f"n{number}") for number in range(OPS_MAX)]
    client.volumes.list_local.return_value = []
    assert len(asyncio.run(_fetch_volume_placement_state(Mock(client=client))).nodes) == OPS_MAX


@pytest.mark.parametrize(("stopped_image", "failed"), [("v1", ["web"]), ("v2", [])])
def test_only_stable_task_counts_as_replacement_during_canary_release(stopped_image: str, failed: list[str]) -> None:
    swarm = CanarySwarm()
    swarm.release()
    slot = swarm.list_running("v2")[0].slot
    (old,) = (task for task in swarm.list_running(stopped_image) if task.slot == slot)
    tasks = [replace(task, desired_state=TaskState.SHUTDOWN) if task.id == old.id else task for task in swarm.tasks()]
    specs = swarm.state.get_spec_versions(old.service_id).values()
    client = Mock(
        services=Mock(get=AsyncMock(return_value=swarm.service()), tasks=AsyncMock(return_value=tasks)),
        tasks=Mock(list_with_specs=AsyncMock(return_value=Mock(tasks=tasks, specs=specs))),
    )
    context = Mock(client=client, clock=Mock(monotonic=count(100, 10).__next__))
    assert asyncio.run(wait_until_replaced(context, [old]))[0] == failed
