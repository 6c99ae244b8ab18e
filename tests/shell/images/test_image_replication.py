"""Tests how often an uploaded image is sent from the first node, and what happens when that node fails."""

from __future__ import annotations

import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor
from http.client import IncompleteRead
from io import BytesIO
from pathlib import Path
from random import Random

import pytest

from swarmbus.addons.images.archive import find_image, load_archive, stream_archive_without_blobs
from swarmbus.addons.images.store import BlobStore
from swarmbus.features.applications.builders.app_image import CHUNK_BYTES_MIN
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.components.image_nodes import ImageNode, ImageNodes, chunk_boundary_names
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.inputs.source_apps import pack_application

PARALLELISM = 4


@pytest.mark.parametrize("size", [200_000, 3_000_000], ids=["small", "large"])
@pytest.mark.parametrize("is_replicated", [False, True], ids=["one has it", "two have it"])
def test_source_node_uploads_image_roughly_once_however_many_nodes_download_it(
    tmp_path: Path, size: int, *, is_replicated: bool
) -> None:
    rng = Random(1)
    with ImageNodes(tmp_path, 6, ManualClock(0.0)) as swarm:
        first, *others = swarm.nodes
        digests = [first.store.put([rng.randbytes(size)]) for _ in range(12)]
        if is_replicated:
            get_all(others[0], digests)
        getting = [threading.Thread(target=get_all, args=(node, digests)) for node in others]
        for each in getting:
            each.start()
        for each in getting:
            each.join()
        assert all(node.store.find_blob_path(digest) for node in others for digest in digests)
        assert swarm.sent(0) / (size * len(digests)) < 1.2


def get_all(node: ImageNode, digests: list[str]) -> None:
    """Fetch these digests on a node concurrently, as a node does when it starts an application."""
    with ThreadPoolExecutor(PARALLELISM) as pool:
        list(
            pool.map(
                lambda each: node.store.find_blob_path(each) or node.downloads.get_or_start(each).wait(whole=True),
                digests,
            )
        )


def test_replicated_image_survives_loss_of_first_node(tmp_path: Path) -> None:
    directory = tmp_path / "app"
    directory.mkdir()
    (directory / "data").write_bytes(bytes(300_000))
    with ImageNodes(tmp_path / "nodes", 3, SystemClock()) as swarm:
        first, second, last = swarm.nodes
        with pack_application(directory) as program, program.open_archive() as archive:
            digest = load_archive(first.store, archive)
        second.downloads.download_image(digest)
        swarm.stop(0)
        last.downloads.download_image(digest)
        assert set(last.store.list_digests()) == set(first.store.list_digests())
        forged = last.store.put([b'{"config": {"digest": "../secret"}, "layers": []}'])
        for wrong in (forged, "latest"):
            with pytest.raises(InvalidArgument):
                last.downloads.download_image(wrong)


@pytest.mark.parametrize("size", [2_000, 3_000_000], ids=["small", "large"])
def test_corrupt_blob_is_repaired_from_another_node(tmp_path: Path, size: int) -> None:
    content = Random(1).randbytes(size)
    with ImageNodes(tmp_path, 3, SystemClock()) as swarm:
        first, second, last = swarm.nodes
        digest = first.store.put([content])
        second.downloads.get_or_start(digest).wait(whole=True)
        damaged = first.store.find_blob_path(digest)
        assert damaged is not None
        with damaged.open("r+b") as file:
            file.write(bytes([content[0] ^ 1]))
        with pytest.raises((IncompleteRead, ConnectionError)):
            first.get(f"/v2/shop/blobs/{digest}")
        for node in (first, last):
            assert node.get(f"/v2/shop/blobs/{digest}")[1] == content


def test_interrupted_upload_resumes_without_resending(tmp_path: Path) -> None:
    directory, store = tmp_path / "app", BlobStore(tmp_path / "store")
    directory.mkdir()
    for name in chunk_boundary_names(8):
        (directory / name).write_bytes(Random(name).randbytes(CHUNK_BYTES_MIN))
    with pack_application(directory) as program:
        with program.open_archive() as archive:
            sent = b"".join(stream_archive_without_blobs(archive, ()))
        with pytest.raises(InvalidArgument):
            load_archive(store, BytesIO(sent[: len(sent) // 2]))
        assert not find_image(store, program.image_id), "an incomplete image must not be found"
        with program.open_archive() as archive:
            rest = b"".join(stream_archive_without_blobs(archive, set(store.list_digests())))
        assert len(rest) < 0.7 * len(sent)
        assert load_archive(store, BytesIO(rest)) == find_image(store, program.image_id)


def test_concurrent_deployments_keep_both_applications_intact(tmp_path: Path) -> None:
    store, directories = BlobStore(tmp_path / "store"), [tmp_path / name for name in ("one", "two")]
    for directory in directories:
        directory.mkdir()
        (directory / "shared").write_bytes(bytes(3_000_000))
        (directory / "zzz").write_text(directory.name)

    def deploy(directory: Path) -> str:
        with pack_application(directory) as program, program.open_archive() as archive:
            digest = load_archive(store, archive)
            assert find_image(store, program.image_id) == digest
            return digest

    with ThreadPoolExecutor(4) as pool:
        one, two, *again = pool.map(deploy, directories * 2)
    assert [one, two] == again
    assert one != two
    for digest in store.list_digests():
        path = store.find_blob_path(digest)
        assert path is not None
        assert f"sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}" == digest
