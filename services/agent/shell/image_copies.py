"""Reports the node's images to the leader, receives the list of needed images, and makes the requested copies."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Final

from swarmbus.agent.core.blob_cleanup import list_missing_parts
from swarmbus.agent.shell.image_stores import ImageStores
from swarmbus.agent.shell.needed_images import NeededImages
from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.kit.messages.needed_images import ImageReport, NeededImageList
from swarmbus.kit.messages.session import HeartbeatReply
from swarmbus.kit.model.syntax.image_names import encode_stack_name, get_store_key, parse_registry_host
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import READ_BYTES
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.log import Log

HELD_MAX: Final = 25_000
RETRY_FIRST_S: Final = 2.0
RETRY_LONGEST_S: Final = 300.0
READ_TIMEOUT_S: Final = 330.0
"""Exceeds the time for which a store waits for busy peers."""


class ImageCopier:
    def __init__(self, clock: Clock, needed: NeededImages, stores: ImageStores) -> None:
        self._clock = clock
        self._needed = needed
        self._stores = stores
        self._list: NeededImageList | None = None
        self._list_id = ""
        self._leader_list_id = ""
        """Empty unless the current session's leader has a list."""
        self._fetch: tuple[str, ...] = ()
        self._has_fetches = asyncio.Event()
        self._retries: dict[str, tuple[float, float]] = {}
        """The time of the next attempt and the last delay, for each image that couldn't be copied."""
        self._log = Log("images")

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        self._leader_list_id = reply.images.list_id if reply.images else ""
        if reply.images is None:
            self._needed.set(None)
            return
        if reply.images.needed is not None:
            self._list, self._list_id = reply.images.needed, reply.images.list_id
        self._needed.set(self._list if self._list_id == self._leader_list_id else None, reply.period_s)
        self._needed.report_due.set()
        self._fetch = reply.images.fetch
        if self._fetch:
            self._has_fetches.set()

    async def report(self, send: Callable[[ImageReport], Awaitable[HeartbeatReply]]) -> None:
        """Exchange the copies for the list whenever either changes, for the duration of one session."""
        reported = None
        try:
            while True:
                await self._needed.report_due.wait()
                with self._needed.take_refreshes() as waiting, suppress(DeadlineExceeded):
                    await self._stores.scan(if_changed=not waiting)
                    held, declined = copies = self._stores.held, self._list_declined()
                    is_due = waiting or copies != reported or self._list_id != self._leader_list_id
                    if not self._leader_list_id or not is_due:
                        continue
                    keys = tuple(held)[:HELD_MAX]
                    reply = await send(
                        ImageReport(list_id=self._list_id, is_deleting=bool(waiting), held=keys, declined=declined)
                    )
                    reported = copies
                    self.on_heartbeat_reply(reply)
                    for each in waiting:
                        each.set_result(True)
                    await asyncio.sleep(reply.images.pause_s if reply.images else 0.0)
        finally:
            self._leader_list_id, self._fetch = "", ()
            self._needed.set(None)

    async def run(self) -> None:
        """Make the requested copies."""
        while True:
            await self._has_fetches.wait()
            self._has_fetches.clear()
            for image in self._fetch:
                key = get_store_key(image)
                if image in self._fetch and key not in self._stores.held and key not in self._list_declined():
                    await self._copy(image, key)
                    self._needed.report_due.set()

    def _list_declined(self) -> tuple[str, ...]:
        now = self._clock.monotonic()
        self._retries = {key: each for key, each in self._retries.items() if each[0] + RETRY_LONGEST_S > now}
        return tuple(sorted(self._stores.displaced.union(key for key, (at, _) in self._retries.items() if at > now)))

    async def _copy(self, image: str, key: str) -> None:
        try:
            await _request_blob(image, "manifests", key)
            await self._stores.scan()
            for part in list_missing_parts(self._stores.blobs, key):
                await _request_blob(image, "blobs", part)
        except (OSError, ValueError) as error:
            self._log.warning("failed to copy an image", image=image, reason=str(error) or "timed out")
        await self._stores.scan()
        if key not in self._stores.held:
            delay_s = min(RETRY_LONGEST_S, 2 * self._retries[key][1]) if key in self._retries else RETRY_FIRST_S
            self._retries[key] = self._clock.monotonic() + delay_s, delay_s


async def _request_blob(image: str, kind: str, key: str) -> None:
    """Read a blob from the node's store, which downloads and verifies it. Raises OSError or ValueError."""
    registry, (stack, _, digest) = parse_registry_host(image), key.partition("/")
    repository = encode_stack_name(stack) if stack else "images"
    reader, writer = await asyncio.open_connection(LOOPBACK, int(registry.partition(":")[2]))
    with closing(writer):
        path = f"/v2/{repository}/{kind}/{digest}"
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {registry}\r\nConnection: close\r\n\r\n".encode())
        start = b""
        while True:
            async with asyncio.timeout(READ_TIMEOUT_S):
                if not (chunk := await reader.read(READ_BYTES)):
                    break
            start += chunk[: 1000 - len(start)]
    if start.split()[1:2] != [b"200"]:
        raise ValueError(start.rpartition(b"\r\n\r\n")[2].decode(errors="replace") or "the store didn't respond")
