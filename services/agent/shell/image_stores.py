"""Deletes the blobs that the cluster doesn't need from the node's image stores, and frees space for their writers.

Invariant: blobs are deleted only directly after the leader has confirmed a complete list of the needed images.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from swarmbus.addons.images.space_requests import SOCKET_DIRECTORY, AgentSocket, SpaceLimit, SpaceRequest
from swarmbus.addons.images.store import STACK_BLOB_BYTES_MIN
from swarmbus.agent.core import blob_cleanup
from swarmbus.agent.core.blob_cleanup import Blobs, Deletion, get_key_stack
from swarmbus.agent.core.cleanup import Retention, StorageUsage
from swarmbus.agent.shell.blob_files import BlobFiles
from swarmbus.agent.shell.needed_images import NeededImages
from swarmbus.kit.messages.needed_images import NeededImageList
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.syntax.image_names import find_image_stack, format_image, get_store_key
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_until_readable

UNPACK_FACTOR: Final = 3
"""An engine needs about this many times the size of an image's blobs to pull it."""
FIRST_VERIFICATION_S: Final = 6 * 3600.0
VERIFICATION_INTERVAL_S: Final = 7 * 86400.0
REQUEST_TIMEOUT_S: Final = 5.0
REQUEST_BYTES_MAX: Final = 4096
CONFIRMATION_VALID_S: Final = 30.0
LISTEN_RETRY_S: Final = 10.0


class _Needs(NamedTuple):
    """The needed images, by their keys."""

    listed: NeededImageList
    current: set[str]
    retained: set[str]
    optional: dict[str, str]
    """The names of the older releases' images, in the order in which they make way."""

    def list_unneeded(self, blobs: Blobs) -> list[str]:
        found = blob_cleanup.list_unneeded(blobs, self.retained | self.optional.keys())
        listed = self.listed
        return [key for key in found if (listed.has_stack_store if get_key_stack(key) else listed.has_cluster_store)]


class ImageStores:
    def __init__(
        self,
        worker_dir: Path,
        needed: NeededImages,
        task_images: Callable[[], Iterable[str]],
        free_space: Callable[[], Awaitable[None]],
    ) -> None:
        self._worker_dir = worker_dir
        self._files = BlobFiles(worker_dir)
        self._needed = needed
        self._task_images = task_images
        self._free_space = free_space
        self._change_times: list[int] = []
        self._settled: _Needs | None = None
        self._settled_held: frozenset[str] = frozenset()
        self._known_parts: dict[str, Collection[str]] = {}
        self._lock = asyncio.Lock()
        self._log = Log("images")
        self.blobs: Blobs = {}
        self.held: frozenset[str] = frozenset()
        """The keys of the complete images, as of the last scan."""
        self.displaced: set[str] = set()
        """The older releases that were deleted for lack of space, and so must not be copied again."""

    def list_stored_images(self) -> list[str]:
        listed = self._needed.get()
        return [
            image for image in (listed.current + listed.rollback if listed else ()) if get_store_key(image) in self.held
        ]

    async def scan(self, *, if_changed: bool = False) -> None:
        """Update ``blobs`` and ``held``. A store that can't be read has no copies."""
        try:
            times = await asyncio.to_thread(self._files.read_change_times) if self._files.list_roots() else []
            if if_changed and times == self._change_times:
                return
            self.blobs, self._change_times = await asyncio.to_thread(self._files.scan) if times else {}, times
        except OSError as error:
            self._log.warning("failed to read the image stores", reason=str(error))
            self.blobs, self._change_times = {}, []
        self.held = frozenset(key for key in self.blobs if not blob_cleanup.list_missing_parts(self.blobs, key))

    async def measure_storage(self, retention: Retention) -> tuple[StorageUsage, ...]:
        await self.scan()
        blobs, needs, usages = self.blobs, self._get_needs(), []
        unneeded = self._choose_unneeded(needs, blobs, is_urgent=retention.is_urgent) if needs else []
        freeable = {*each.blobs for each in unneeded}
        for root in self._files.list_roots():
            keys = {key for key in blobs if bool(get_key_stack(key)) == (root == self._files.stacks_root)}
            used, unused = (sum(blobs[key].size_bytes for key in each) for each in (keys, keys & freeable))
            usages.append(
                StorageUsage(kind="images", path=str(root.absolute()), used_bytes=used, freeable_bytes=unused)
            )
        return tuple(usages)

    async def free_storage(self, retention: Retention) -> None:
        if self._files.list_roots():
            await asyncio.to_thread(self._files.remove_leftovers)
            await self._delete(partial(self._choose_unneeded, is_urgent=retention.is_urgent))

    async def free_space_for(self, request: SpaceRequest) -> list[str]:
        """Free space for a writer, and return the images of older releases that were deleted for it."""
        if not await self._needed.refresh() or request.missing_bytes <= 0:
            return []
        missing = request.missing_bytes - (await self._delete_for(request, request.missing_bytes, with_older=False))[0]
        if missing > 0 and request.limit is SpaceLimit.DISK:
            before = shutil.disk_usage(self._worker_dir).free
            await self._free_space()
            missing -= shutil.disk_usage(self._worker_dir).free - before
        needs = self._get_needs()
        if missing <= 0 or needs is None:
            return []
        wanted = (*blob_cleanup.list_missing_parts(self.blobs, image) for image in needs.current)
        if not request.is_whole_image and not any(key.endswith(f"/{request.blob}") for key in wanted):
            return []
        deleted = [
            key for key in (await self._delete_for(request, missing, with_older=True))[1] if key in needs.optional
        ]
        self.displaced.update(deleted)
        names = [format_image(needs.optional[key]) for key in deleted]
        if names:
            self._log.warning("deleted the images of older releases to free disk space", images=" ".join(names))
        return names

    async def free_space_for_task(self, image: str, missing_bytes: int) -> bool:
        """Delete older releases if that makes a task's files fit. Return whether any were deleted."""
        if not missing_bytes and (key := get_store_key(image)) in self.held:
            size = sum(self.blobs[each].size_bytes for each in blob_cleanup.list_image_blobs(self.blobs, {key}))
            missing_bytes = UNPACK_FACTOR * size - shutil.disk_usage(self._worker_dir).free
        stacks = tuple(filter(None, [find_image_stack(image)]))
        request = SpaceRequest(missing_bytes=missing_bytes, own_stacks=stacks, is_whole_image=True)
        try:
            return missing_bytes > 0 and bool(await self.free_space_for(request))
        except OSError as error:
            self._log.warning("failed to free disk space for a task", reason=str(error))
            return False

    async def serve(self) -> None:
        """Handle the requests of the stores' writers, one at a time."""
        while True:
            try:
                with socket.socket(socket.AF_UNIX) as listener:
                    self._listen(listener)
                    while True:
                        await wait_until_readable(listener)
                        with suppress(BlockingIOError), listener.accept()[0] as connection:
                            await self._handle_request(connection)
            except OSError as error:
                self._log.warning("failed to listen for the image stores' requests", reason=str(error))
                await asyncio.sleep(LISTEN_RETRY_S)

    async def verify_periodically(self) -> None:
        await asyncio.sleep(FIRST_VERIFICATION_S)
        while True:
            await self.remove_corrupt_blobs()
            await asyncio.sleep(VERIFICATION_INTERVAL_S)

    async def remove_corrupt_blobs(self) -> None:
        """Find the damage in copies that nothing reads, so that they are replaced while another copy exists."""
        for key in self.blobs:
            try:
                if await asyncio.to_thread(self._files.remove_if_corrupt, key):
                    self._log.warning("removed a corrupt image blob", blob=key)
            except OSError as error:
                self._log.warning("failed to verify an image blob", blob=key, reason=str(error))

    def _listen(self, listener: socket.socket) -> None:
        directory = self._worker_dir / SOCKET_DIRECTORY
        make_directory(directory.parent)
        make_directory(directory)
        directory.chmod(0o711)
        address = AgentSocket(self._worker_dir)
        Path(address.path).unlink(missing_ok=True)
        listener.bind(address.path)
        os.chmod(address.path, 0o666)  # noqa: S103 - the private parent directory limits access
        listener.settimeout(0)
        listener.listen()

    async def _handle_request(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        connection.settimeout(0)
        # After a failure, the writer finds too little space and reports that.
        with suppress(OSError, ValueError, msgspec.DecodeError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                request = msgspec.json.decode(await loop.sock_recv(connection, REQUEST_BYTES_MAX), type=SpaceRequest)
            connection.sendall(msgspec.json.encode(await self.free_space_for(request)) + b"\n")

    async def _delete_for(self, request: SpaceRequest, wanted: int, *, with_older: bool) -> tuple[int, list[str]]:
        """Delete unneeded images, or else older releases if that frees enough. Return the bytes and the keys."""
        missing, minimum = wanted, 0 if request.limit is SpaceLimit.DISK else STACK_BLOB_BYTES_MIN

        def is_own(key: str) -> bool:
            stack = get_key_stack(key)
            return not request.own_stacks or (bool(stack) and matches_any_stack(stack, request.own_stacks))

        def take(needs: _Needs, blobs: Blobs, keys: Iterable[str]) -> tuple[list[Deletion], int]:
            planned = self._plan(
                needs, blobs, (x for x in keys if get_key_stack(x) or request.limit is SpaceLimit.DISK)
            )
            return blob_cleanup.take_until_freed(planned, wanted, lambda x: max(blobs[x].size_bytes, minimum))

        def choose(needs: _Needs, blobs: Blobs) -> list[Deletion]:
            nonlocal missing
            older = list(filter(is_own, needs.optional))
            unneeded = sorted(needs.list_unneeded(blobs), key=lambda key: not is_own(key))
            if request.limit is SpaceLimit.OWN_STACKS or take(needs, blobs, unneeded + older)[1]:
                unneeded = list(filter(is_own, unneeded))  # The images of other users wouldn't make the upload fit.
            taken, missing = take(needs, blobs, older if with_older else unneeded)
            return [] if with_older and missing else taken

        deleted = await self._delete(choose)
        return (wanted - missing if deleted else 0), [each.key for each in deleted]

    def _plan(self, needs: _Needs, blobs: Blobs, candidates: Iterable[str]) -> list[Deletion]:
        """Plan deletions that spare the layers of needed images whose manifests await a repair."""
        damaged = (parts for key, parts in self._known_parts.items() if key not in blobs or not blobs[key].parts)
        return list(blob_cleanup.plan_deletions(blobs, candidates, needs.retained.union(*damaged)))

    def _choose_unneeded(self, needs: _Needs, blobs: Blobs, *, is_urgent: bool) -> list[Deletion]:
        planned = self._plan(needs, blobs, needs.list_unneeded(blobs))
        disk_bytes = min((shutil.disk_usage(root).total for root in self._files.list_roots()), default=0)
        return planned if is_urgent else blob_cleanup.trim_cache(blobs, planned, disk_bytes, SystemClock().wall())

    async def _delete(self, choose: Callable[[_Needs, Blobs], list[Deletion]]) -> list[Deletion]:
        async with self._lock:
            if (needs := await self._settle()) is None or not choose(needs, self.blobs):
                return []
            deadline = SystemClock().monotonic() + CONFIRMATION_VALID_S
            if not await self._needed.refresh() or (needs := await self._settle()) is None:
                return []

            def choose_in_time(blobs: Blobs) -> list[Deletion]:
                if SystemClock().monotonic() >= deadline:
                    raise TimeoutError("the list of needed images expired during the cleanup")
                return choose(needs, blobs)

            deleted = await asyncio.to_thread(self._files.delete, choose_in_time)
            await self.scan()
            return deleted

    async def _settle(self) -> _Needs | None:
        """End the leases of the uploads that the leader now lists, and date the images that it no longer lists."""
        await self.scan()
        if (needs := self._get_needs()) is None:
            return None
        before, self._settled, blobs, now = self._settled or needs, needs, self.blobs, SystemClock().wall()
        old, new = (each.retained | each.optional.keys() for each in (before, needs))
        self.displaced &= needs.optional.keys()
        self._known_parts = blob_cleanup.track_parts(blobs, needs.retained | (new & blobs.keys()), self._known_parts)
        # If an image was already current and complete, its lease is from another upload, which may await a new service.
        renewed, self._settled_held = before.current & needs.current & self._settled_held, self.held
        arrived = blob_cleanup.list_image_blobs(blobs, needs.current | (new - old) | (new & before.current))
        listed = {key for key in arrived - renewed if blobs[key].is_leased}
        dropped = {key for key in old - new if key in blobs and not blobs[key].is_leased}
        if listed or dropped:
            await asyncio.to_thread(self._files.set_times, listed | (dropped & before.current), blobs, now)
            # A superseded version is less likely to return than an unused upload, or the image of a removed service.
            await asyncio.to_thread(
                self._files.set_times, dropped - before.current, blobs, now - blob_cleanup.OLD_AFTER_S
            )
            await self.scan()
        return needs

    def _get_needs(self) -> _Needs | None:
        if (listed := self._needed.get()) is None:
            return None
        previous_count = len(listed.rollback) - listed.optional_count
        current = set(map(get_store_key, (*listed.current, *self._task_images()))) - {""}
        retained = current.union(map(get_store_key, listed.rollback[:previous_count]))
        older = ((get_store_key(image), image) for image in reversed(listed.rollback[previous_count:]))
        return _Needs(listed, current, retained, {key: image for key, image in older if key not in retained})
