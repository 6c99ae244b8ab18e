"""Commands neither trust nor remove a user's objects because of their names, and don't trust a node's report blindly."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.addons.images.store import BlobStore
from swarmbus.agent.core.blob_cleanup import Deletion
from swarmbus.agent.shell.blob_files import BlobFiles
from swarmbus.client.build import service_spec
from swarmbus.features.volume_backups.core.snapshot_selection import SnapshotSelector
from swarmbus.features.volume_backups.workflows.jobs import build_restore_job_spec
from swarmbus.features.volume_backups.workflows.repositories import BackupRepository
from swarmbus.features.volume_backups.workflows.restore import BackupSelection, finish_restore, start_restore
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import CallerInfo, Filters
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import SavedVolume, Service, Task, TaskStatus
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.operations.context import Context
from swarmbus.operations.images import push

DATA = VolumeKey(engine="", name="data")
REQUEST = BackupSelection(
    BackupRepository("data", ("s3://host/bucket",), ()), SnapshotSelector(id="deadbeef", until=0.0)
)


def service(spec: ServiceSpec) -> Service:
    return Service(id=ServiceId(f"id-{spec.annotations.name}"), spec=spec)


def context_with(*specs: ServiceSpec) -> Context:
    """Return a context whose client lists these services and records all calls."""
    client = AsyncMock()
    client.services.list.return_value = tuple(map(service, specs))
    client.services.create.side_effect = service
    client.whoami.return_value = CallerInfo()
    return Context(client, Mock())


def test_volume_restore_removes_earlier_restore_job_of_same_volume_and_no_other_service() -> None:
    earlier = build_restore_job_spec("renamed", DATA, REQUEST.source, (), (), {})
    other_engine = build_restore_job_spec(
        "restore-data-2", VolumeKey(engine="docker", name="data"), REQUEST.source, (), (), {}
    )
    context = context_with(service_spec("restore-data", command=("true",)), earlier, other_engine)
    job = asyncio.run(start_restore(context, DATA, REQUEST, (), (), {}))
    context.client.services.remove.assert_awaited_once_with("id-renamed")
    assert job.name == "restore-data-3"


def test_restore_fails_when_job_reports_other_snapshot() -> None:
    context, node = context_with(), NodeId("n1")
    job = service(build_restore_job_spec("restore-data", DATA, REQUEST.source, (), (), {}))
    status = TaskStatus(state=TaskState.COMPLETE, saved=(SavedVolume(id="0123abcd", at=5.0),))
    task = Task(id=TaskId("t"), service_id=job.id, spec_version=1, node_id=node, status=status, job_iteration=0)
    context.client.services.tasks.return_value = (task,)
    with pytest.raises(FailedPrecondition, match="did not restore snapshot deadbeef"):
        asyncio.run(finish_restore(context, REQUEST, job))
    context.client.volumes.remove_local.assert_not_awaited()


@pytest.mark.parametrize("has_store", [False, True])
def test_image_push_does_not_mistake_user_service_for_image_store(has_store: bool) -> None:
    stores = [push.build_image_store_spec("images-2")] if has_store else []
    context = context_with(service_spec("images", command=("true",)), *stores)
    running = TaskStatus(state=TaskState.RUNNING)
    task = Task(id=TaskId("t"), service_id=ServiceId("id-images-2"), spec_version=1, status=running)
    context.client.tasks.list.return_value = (task,)
    asyncio.run(push._open_cluster_store(context))
    context.client.tasks.list.assert_awaited_once_with(Filters(service_ids=("id-images-2",)))
    assert context.client.services.create.await_count == (not has_store)


def test_image_store_never_deletes_files_that_are_not_its_own_blobs(tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "volumes/images")
    store.open()
    layer, photo = store.put([b"layer"]), store.directory / "photo.jpg"
    photo.write_text("photo")
    os.utime(photo, (1, 1))
    BlobFiles(tmp_path).delete(lambda blobs: [Deletion("", tuple(blobs))])
    assert store.find_blob_path(layer) is None
    assert photo.exists()
