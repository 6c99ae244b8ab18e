"""Tests which blobs an agent deletes and copies, with real stores and a scripted leader."""

from __future__ import annotations

import asyncio
import io
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.addons.images.archive import load_archive
from swarmbus.addons.images.space_requests import SOCKET_DIRECTORY, AgentSocket, SpaceLimit, SpaceRequest
from swarmbus.addons.images.stack_store import StackBlobStore
from swarmbus.addons.images.store import STACK_BLOB_BYTES_MIN, BlobStore, StoreFull, lock_directory
from swarmbus.agent.core import blob_cleanup
from swarmbus.agent.core.blob_cleanup import OLD_IMAGES_MAX
from swarmbus.agent.core.cleanup import Retention
from swarmbus.agent.shell import blob_files, image_copies, image_stores
from swarmbus.agent.shell.image_stores import ImageStores
from swarmbus.agent.shell.needed_images import NeededImages
from swarmbus.kit.errors import DeadlineExceeded, InvalidArgument
from swarmbus.kit.messages.needed_images import ImageInstructions, ImageReport, NeededImageList
from swarmbus.kit.messages.session import HeartbeatReply
from swarmbus.kit.model.syntax.image_names import get_store_key
from swarmbus.kit.model.workloads.image_manifests import BlobDescriptor, encode_manifest
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.shell.images.test_stack_images import age, digest_of, pack, upload
from tests.support.components.image_nodes import ImageNode, served
from tests.support.running import run_async
from tests.support.waiting import eventually

YEAR_S = 365 * 86400.0


class Node:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store = BlobStore(directory / "volumes/images")
        self.store.open()
        self.tasks: list[str] = []
        needed = NeededImages(SystemClock())
        self.stores = ImageStores(directory, needed, lambda: self.tasks, AsyncMock())
        self.copier = image_copies.ImageCopier(SystemClock(), needed, self.stores)
        self.listed: NeededImageList | None = NeededImageList()
        self.listed_on_deletion: NeededImageList | None = None
        self.fetch: tuple[str, ...] = ()
        self.is_cut_off = False
        self.report = ImageReport()

    async def send(self, report: ImageReport) -> HeartbeatReply:
        if self.is_cut_off:
            raise DeadlineExceeded("no reply")
        self.report = report
        if report.is_deleting and self.listed_on_deletion:
            self.listed = self.listed_on_deletion
        images = self.listed and ImageInstructions(list_id=repr(self.listed), needed=self.listed, fetch=self.fetch)
        return HeartbeatReply(period_s=60.0, images=images)

    async def receive(self, listed: NeededImageList | None) -> None:
        self.listed = listed
        self.copier.on_heartbeat_reply(await self.send(self.report))

    def add(self, name: str) -> str:
        """Upload an image that shares a layer with every other one."""
        config, *layers = (BlobDescriptor(self.store.put([x]), len(x)) for x in (name.encode(), b"shared"))
        return f"127.0.0.1:4250/{name}:1@{self.store.put([encode_manifest(config, layers)])}"

    async def collect(self, *, is_urgent: bool = True) -> frozenset[str]:
        await self.stores.free_storage(Retention(is_urgent=is_urgent))
        return self.stores.held


def keys(*images: str) -> set[str]:
    return set(map(get_store_key, images))


def run(directory: Path, test: Callable[[Node], Awaitable[None]]) -> None:
    async def scenario() -> None:
        node = Node(directory)
        async with TaskOwner("agent") as owner:
            for work in (node.copier.report(node.send), node.copier.run(), node.stores.serve()):
                owner.spawn("work", work)
            await eventually((directory / SOCKET_DIRECTORY / "agent.sock").exists)
            await node.receive(NeededImageList())
            await test(node)

    run_async(scenario())


def test_urgent_cleanup_retains_needed_and_leased_images(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        current, previous, older, running, _ = map(node.add, "abcde")
        node.store.put([b'{"schemaVersion":2,"config":' + b"[" * 100_000])
        (notes := node.store.directory / "notes").touch()  # A volume of a user can have the same directory.
        age(node.store, YEAR_S)
        node.tasks.append(running)
        await node.receive(NeededImageList(current=(current,), rollback=(previous, older), optional_count=1))
        assert await node.collect() == keys(current, previous, older, running)
        assert (len(node.store.list_digests()), notes.exists()) == (9, True)
        fresh = node.add("fresh")
        assert keys(fresh) < await node.collect()

    run(tmp_path, test)


def test_layer_of_unfinished_upload_outlives_unneeded_image(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        node.add("old")
        age(node.store, YEAR_S)
        node.store.lease_blob(digest_of(b"shared"))
        await node.collect()
        assert node.store.list_digests() == [digest_of(b"shared")]

    run(tmp_path, test)


@pytest.mark.parametrize("doubt", ["earlier leader", "truncated", "not restored", "listed since", "cut off"])
def test_nothing_is_deleted_unless_leader_confirms_list(tmp_path: Path, doubt: str) -> None:
    async def test(node: Node) -> None:
        image = node.add("shop")
        age(node.store, YEAR_S)
        node.is_cut_off = doubt == "cut off"
        node.listed = {
            "truncated": NeededImageList(is_complete=False),
            "not restored": NeededImageList(has_cluster_store=False),
            "listed since": node.listed,
        }.get(doubt)
        if doubt == "listed since":
            node.listed_on_deletion = NeededImageList(current=(image,))
        assert await node.collect() == keys(image)

    run(tmp_path, test)


def test_cleanup_of_stack_images_awaits_their_store_and_follows_no_link(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        stores = [StackBlobStore(tmp_path / root, "shop") for root in ("stack-images", "outside")]
        for store in stores:
            upload(store, b"layer")
            age(store, YEAR_S)
        (tmp_path / "stack-images/link").symlink_to(stores[1].directory)
        for has_store, remaining in ((False, [3, 3]), (True, [0, 3])):
            await node.receive(NeededImageList(has_stack_store=has_store))
            await node.collect()
            assert [len(each.list_digests()) for each in stores] == remaining

    run(tmp_path, test)


def test_deployments_leave_bounded_cache_that_retains_unused_upload(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        pushed, listed = node.add("pushed"), NeededImageList()
        age(node.store, 7 * 86400)
        for number in range(OLD_IMAGES_MAX + 6):
            listed = NeededImageList(current=(node.add(f"v{number}"),), rollback=listed.current)
            await node.receive(listed)
            assert keys(pushed, *listed.current, *listed.rollback) <= await node.collect(is_urgent=False)
        assert len(node.stores.held) == OLD_IMAGES_MAX + 3
        assert await node.collect() == keys(*listed.current, *listed.rollback)

    run(tmp_path, test)


def test_older_releases_make_way_only_for_whole_image_that_then_fits(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        images = tuple(map(node.add, "abcd"))
        age(node.store, YEAR_S)
        await node.receive(NeededImageList(current=images[:1], rollback=images[1:], optional_count=2))
        request = SpaceRequest(missing_bytes=1, is_whole_image=True)
        for other in (
            SpaceRequest(missing_bytes=1),
            replace(request, missing_bytes=1 << 40),
            replace(request, own_stacks=("*",)),
        ):
            assert not await node.stores.free_space_for(other)
        assert await node.stores.free_space_for(request) == ["d:1"]
        assert [await node.stores.free_space_for_task(images[0], 1) for _ in range(2)] == [True, False]
        assert not await node.stores.free_space_for(request)
        assert node.stores.held == keys(*images[:2])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shutil.disk_usage", Mock(return_value=Mock(free=0)))
        run(tmp_path, test)


def test_stack_at_image_quota_displaces_images_only_of_stacks_that_share_it(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        limit, request = 4 * STACK_BLOB_BYTES_MIN, AgentSocket(tmp_path).request_space
        shop, first, second = (
            StackBlobStore(
                tmp_path / "stack-images", stack, shared_with=pattern, limit_bytes=limit, request_space=request
            )
            for stack, pattern in (("shop", ""), ("pr-1", "pr-*"), ("pr-2", "pr-*"))
        )
        for store in (shop, first):
            image = f"127.0.0.1:4252/pr-1/web@{await asyncio.to_thread(upload, store, b'old')}"
            age(store, YEAR_S)
        older = NeededImageList(rollback=(image,), optional_count=1)
        for listed, layer, remaining in (
            (NeededImageList(), bytes(limit + 1), 3),
            (NeededImageList(rollback=(image,)), b"new", 3),
            (older, b"new", 0),
        ):
            await node.receive(listed)
            with pytest.raises(StoreFull, match=r"the images of pr-\* are limited"):
                await asyncio.to_thread(upload, second, layer)
            assert len(first.list_digests()) == remaining
        await asyncio.to_thread(upload, second, b"new")
        assert [len(each.list_digests()) for each in (shop, first, second)] == [3, 0, 3]

    run(tmp_path, test)


def test_agent_copies_image_and_replaces_corrupt_blob(tmp_path: Path) -> None:
    source = ImageNode(tmp_path / "source", 0, SystemClock())
    local = ImageNode(tmp_path / "volumes/images", source.for_nodes.server_port, SystemClock())

    async def test(node: Node) -> None:
        node.store = source.store
        image = node.add("shop").replace("4250", str(local.for_engine.server_port), 1)
        invalid, layer = f"127.0.0.1:http/app@{digest_of(b'')}", local.store.directory / digest_of(b"shared")
        node.fetch = (invalid, image)
        await node.receive(NeededImageList(current=node.fetch))
        await eventually(lambda: set(node.report.held) == keys(image))
        layer.write_bytes(b"rotten")
        await node.stores.remove_corrupt_blobs()
        os.utime(layer.parent, (1, 1))  # File times are coarse.
        await node.receive(node.listed)
        await eventually(lambda: layer.exists() and layer.read_bytes() == b"shared")

    assert source.for_nodes.server_address[0] == "127.0.0.1", "only a gateway may reach the store"
    with served(source.for_nodes, source.for_engine, local.for_nodes, local.for_engine):
        run(tmp_path, test)


def test_recent_uploads_may_exceed_cache_share() -> None:
    blobs = {f"/{number}": blob_cleanup.Blob(30, number) for number in range(blob_cleanup.RECENT_IMAGES_MIN + 1)}
    planned = list(blob_cleanup.plan_deletions(blobs, blobs, ()))
    assert blob_cleanup.trim_cache(blobs, planned, 100, 10.0) == planned[:1]
    assert blob_cleanup.trim_cache(blobs, planned, 100, YEAR_S) == planned


@pytest.mark.parametrize("was_read", [False, True])
def test_layers_outlive_corrupt_manifest_of_needed_image(tmp_path: Path, *, was_read: bool) -> None:
    async def test(node: Node) -> None:
        image, _ = map(node.add, "ab")
        await node.receive(NeededImageList(current=(image,)))
        if was_read:
            await node.collect()
        (node.store.directory / image.partition("@")[2]).write_bytes(b"rotten")
        age(node.store, YEAR_S)
        await node.collect()
        await node.stores.remove_corrupt_blobs()
        await node.collect()
        assert {digest_of(b"a"), digest_of(b"shared")} <= set(node.store.list_digests())
        await node.receive(NeededImageList())
        await node.collect()
        assert not node.store.list_digests()

    run(tmp_path, test)


def test_second_push_of_current_image_outlives_its_service(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        await node.receive(NeededImageList(current=tuple(map(node.add, "ab"))))
        await node.collect()
        image = node.add("a")
        await node.collect()
        await node.receive(NeededImageList())
        assert await node.collect() == keys(image)

    run(tmp_path, test)


def test_failed_upload_releases_only_its_own_leases(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        earlier, failing = node.store.put([b"earlier"]), node.store.start_upload()
        with pytest.raises(InvalidArgument):
            load_archive(node.store, io.BytesIO(pack({"a": b"earlier", "b": b"own", "c": b"own"})))
        node.store.lease_blob(later := failing.put([b"later"]))
        failing.release_leases()
        await node.collect()
        assert set(node.store.list_digests()) == {earlier, later}

    run(tmp_path, test)


def test_upload_discards_files_that_its_image_does_not_use(tmp_path: Path) -> None:
    store, contents = BlobStore(tmp_path), b'[{"Config": "config", "Layers": []}]'
    other = store.put([b"other"])
    archive = pack({"config": b"{}", "index.json": b"index", "other": b"other", "manifest.json": contents})
    assert {load_archive(store, io.BytesIO(archive)), digest_of(b"{}"), other} == set(store.list_digests())


def test_cleanup_fails_when_store_is_locked_or_list_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(node: Node) -> None:
        node.add("a")
        age(node.store, YEAR_S)
        with lock_directory(node.store.directory), pytest.raises(TimeoutError, match="locked"):
            await node.collect()
        with pytest.raises(TimeoutError, match="expired"):
            await node.collect()
        assert len(node.store.list_digests()) == 3

    monkeypatch.setattr(blob_files, "LOCK_TIMEOUT_S", 0.0)
    monkeypatch.setattr(image_stores, "CONFIRMATION_VALID_S", 0.0)
    run(tmp_path, test)


def test_upload_frees_cache_of_other_stack_last_and_only_if_it_then_fits(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        stores = [StackBlobStore(tmp_path / "stack-images", each) for each in ("own", "other")]
        for years, store in enumerate(stores, 1):
            upload(store, b"layer")
            age(store, years * YEAR_S)
        for missing, remaining in ((1, [0, 3]), (1 << 30, [0, 3]), (1, [0, 0])):
            request = SpaceRequest(missing_bytes=missing, limit=SpaceLimit.ALL_STACKS, own_stacks=("own",))
            await node.stores.free_space_for(request)
            assert [len(each.list_digests()) for each in stores] == remaining

    run(tmp_path, test)


def test_agent_limits_memory_for_manifests_of_each_stack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blob_files, "STACK_PARTS_MAX", 2)
    for stack, layer in (("a", b"1"), ("a", b"2"), ("b", b"1")):
        upload(StackBlobStore(tmp_path / "stack-images", stack), layer)
    assert sorted(key[0] for key, blob in blob_files.BlobFiles(tmp_path).scan().items() if blob.parts) == ["a", "b"]
