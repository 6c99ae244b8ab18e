"""The Python workflows make the same checks as the volume commands, and handle a failing callback."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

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
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.operations.volume_backups.settings import format_settings, get_job_settings
from tests.shell.test_swarmctl_volumes import add
from tests.support.control_server import ServedSocket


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
        return format_settings(get_job_settings(result.job.spec))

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
