"""Tests the copy of an image from a build task or from this host to a real store, over simulated exec sessions."""

from __future__ import annotations

import asyncio
import io
import os
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from swarmbus.addons.images.archive import load_archive
from swarmbus.addons.images.store import BlobStore
from swarmbus.client.task_exec import Exec
from swarmbus.features.applications.builders.app_image import PackedApplication, pack_files
from swarmbus.features.applications.cluster_builds.image_pipe import pipe_image
from swarmbus.features.applications.cluster_builds.messages import ImageTransfer, StoredImage
from swarmbus.features.applications.stack_builds import _upload_archive
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.exec import ExecInput, ExecOutput, ExecSource, OpenExec, OutputChunk
from swarmbus.kit.messages.images import StackStore, StoreTask
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.images import push
from swarmbus.operations.images.push import UploadRejected, iter_compressed_chunks
from swarmbus.operations.packages.build_cache import get_or_build_directory
from tests.support.running import run_async

SIZE = 200_000


class Tasks:
    """A connection to a build task and a store task."""

    def __init__(self, store: BlobStore, image: PackedApplication) -> None:
        self.store, self.image, self.uploaded_bytes, self.build_error = store, image, 0, ""
        self.sent_bytes = 0
        self._inputs: dict[str, asyncio.Queue[ExecInput]] = {}

    def connect(self) -> Context:
        client = AsyncMock(exec=Exec(self))
        client.images.open_stack_store.return_value = StackStore(tasks=(StoreTask(id="store", node_id="n1"),))
        client.tasks.list.return_value = ()
        return Context(client, CallbackReporter(None))

    def pipe(self, image_id: str = "", node_id: str = "n1") -> StoredImage:
        transfer = ImageTransfer(
            task_id="build", image_id=image_id or self.image.image_id, stack="site", node_id=node_id
        )
        return run_async(pipe_image(self.connect(), transfer))

    async def call(self, _: object, item: ExecInput) -> None:
        self.sent_bytes += len(item.data)
        self._inputs[item.conversation_id].put_nowait(item)

    @asynccontextmanager
    async def stream(self, _: object, request: OpenExec) -> AsyncIterator[Any]:
        async with aclosing(self._run(request.task_id, request.act, request.source)) as outputs:
            yield outputs

    async def _run(self, task: str, act: Any, source: ExecSource | None) -> AsyncIterator[ExecOutput]:
        self._inputs[task], data, code = asyncio.Queue(), b"", 0
        yield ExecOutput(conversation_id=task)
        while act.input and not (item := await self._inputs[task].get()).ended:
            data += item.data
        data = self._export(data) if source else data
        try:
            output = self._export(data) if task == "build" else self._run_store(act.argv, data)
        except InvalidArgument:
            output, code = b"", 1
        pieces, error = (OutputChunk(data=output),), self.build_error if task == "build" else ""
        yield ExecOutput(conversation_id=task, pieces=pieces, done=True, exit_code=code, error=error)

    def _export(self, data: bytes) -> bytes:
        with self.image.open_archive() as archive:
            output = b"".join(iter_compressed_chunks(archive, frozenset(data.decode().split()[1:])))
        return output[: SIZE // 2] if self.build_error else output

    def _run_store(self, argv: tuple[str, ...], data: bytes) -> bytes:
        if "held" in argv:
            return "\n".join(("", *self.store.list_digests())).encode()
        if "manifest" in argv:
            return self.store.find_blob_path(argv[-1]).read_bytes()
        self.uploaded_bytes = len(data)
        return load_archive(self.store, io.BytesIO(data)).encode()


@pytest.fixture
def tasks(tmp_path: Path) -> Iterator[Tasks]:
    (tmp_path / "data").write_bytes(random.Random(1).randbytes(SIZE))
    store = BlobStore(tmp_path / "store")
    store.open()
    with pack_files(tmp_path, ["data"], {}, env=None, path=(), cache=None) as image:
        yield Tasks(store, image)


@pytest.mark.parametrize("node_id", ["n1", "without-store"])
def test_image_pipe_sends_only_missing_layers(tasks: Tasks, node_id: str) -> None:
    digest = tasks.pipe(node_id=node_id).digest
    assert tasks.uploaded_bytes > SIZE
    assert (tasks.sent_bytes < 100) == (node_id == "n1"), "the runner relays an image only to another node"
    assert tasks.pipe(node_id=node_id).digest == digest
    assert tasks.uploaded_bytes < SIZE / 50


def test_image_pipe_rejects_other_image_than_planned(tasks: Tasks) -> None:
    with pytest.raises(UploadRejected, match="does not match"):
        tasks.pipe(f"sha256:{'0' * 64}")


def test_image_pipe_reports_lost_build_instead_of_truncated_archive(tasks: Tasks) -> None:
    tasks.build_error = "the node is gone"
    assert tasks.pipe(node_id="without-store") == StoredImage(interruption="the node is gone")


def pack_with_runtime(directory: Path, code: str) -> PackedApplication:
    def cache(key: str, fill: Any) -> Path:
        return get_or_build_directory(directory / "cache", key, SystemClock(), fill)

    (directory / "app").write_text(code)
    return pack_files(directory, ["app"], {"x86_64": [directory / "runtime"]}, cache=cache, env=None, path=())


@pytest.fixture
def library(tmp_path: Path) -> Path:
    """The only file of a runtime that was packed before."""
    (tmp_path / "runtime").mkdir()
    (path := tmp_path / "runtime/library").write_bytes(random.Random(2).randbytes(SIZE))
    with pack_with_runtime(tmp_path, "first") as image:
        assert not image.deferred
    return path


@pytest.mark.usefixtures("library")
def test_deferred_runtime_is_packed_only_for_store_that_lacks_it(tasks: Tasks, tmp_path: Path) -> None:
    for code, is_held in (("second", False), ("third", True)):
        with pack_with_runtime(tmp_path, code) as image:
            run_async(_upload_archive(tasks.connect(), image, "site"))
            with image.open_archive() as archive:
                assert (len(archive.read()) < SIZE, tasks.uploaded_bytes < SIZE) == (is_held, is_held)
            with pack_files(
                tmp_path, ["app"], {"x86_64": [tmp_path / "runtime"]}, env=None, path=(), cache=None
            ) as uncached:
                assert image.image_id == uncached.image_id


@pytest.mark.usefixtures("library")
def test_deferred_runtime_replaces_corrupt_local_layer(
    tasks: Tasks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = StoreTask(id="store", node_id="n1")
    monkeypatch.setattr(push, "_open_cluster_store", AsyncMock(return_value=push._UploadTarget([task], 1)))
    monkeypatch.setattr(push, "_find_local_image_store", lambda *_: (task, tasks.store))
    with pack_with_runtime(tmp_path, "second") as image:
        (layer,) = (tasks.store.directory / each for each in image.deferred)
        layer.write_text("corrupt")
        run_async(_upload_archive(tasks.connect(), image, ""))
    assert layer.stat().st_size > SIZE


def test_deferred_runtime_is_not_reused_when_file_changes_with_same_size_and_time(
    library: Path, tmp_path: Path
) -> None:
    with pack_with_runtime(tmp_path, "same") as old:
        before = library.stat()
        while library.stat().st_ctime_ns == before.st_ctime_ns:
            library.write_bytes(bytes(SIZE))
        os.utime(library, ns=(before.st_atime_ns, before.st_mtime_ns))
        with pack_with_runtime(tmp_path, "same") as new:
            assert new.image_id != old.image_id
        with pytest.raises(FailedPrecondition, match="was changed during the deployment"):
            old.pack_deferred(())
