"""Frees the images and unpacked files that the node doesn't need, in the drivers' caches and the image stores.

A cleanup runs when the needed images change, when a task finishes or is removed, when a disk is low, and on request.
An idle node runs none.

Invariant: a finished task's image is freed only according to a list that is newer than the task. The list arrives only
with heartbeats, so it may lack a version that the node has already run, and that a rollback needs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final

from swarmbus.agent.core.cleanup import Retention, StorageUsage
from swarmbus.agent.drivers.api import SupportsCleanup
from swarmbus.agent.shell.needed_images import NeededImages
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.runtime.log import Log

PAUSE_S: Final = 2.0
"""The minimum time between background cleanups, so that a rolling update causes few of them."""
STORE_TIMEOUT_S: Final = 60.0
UNKNOWN_LIST: Final = (
    "images can't be freed until the leader reports which ones the cluster needs, which takes 6 hours after a cluster "
    "restore or --force-new-cluster"
)


class DiskCollector:
    def __init__(
        self,
        *,
        needed: NeededImages,
        stores: Callable[[], Mapping[str, SupportsCleanup]],
        task_images: Callable[[], Iterable[str]],
        stored_images: Callable[[], Iterable[str]],
        is_low: Callable[[], Awaitable[bool]],
    ) -> None:
        """``stores`` returns the stores by name, in the order in which they are freed."""
        self._needed = needed
        self._stores = stores
        self._task_images = task_images
        self._stored_images = stored_images
        self._is_low = is_low
        self._unconfirmed: set[str] = set()
        """The images of finished tasks that may be newer than the list."""
        self._due = asyncio.Event()
        self._lock = asyncio.Lock()
        self._log = Log("collector")
        needed.subscribe(self.request)

    def request(self) -> None:
        """Schedule a cleanup."""
        self._due.set()

    def on_task_end(self, image: str) -> None:
        self._unconfirmed.add(image)
        self.request()

    async def run(self) -> None:
        while True:
            self._due.clear()
            await self.collect(is_urgent=False)
            if await self._is_low():
                await self.free_space()
                await self._is_low()  # This updates the figures that the leader gets.
            await asyncio.sleep(PAUSE_S)
            await self._due.wait()

    async def refresh_list(self) -> None:
        covered = frozenset(self._unconfirmed)
        if await self._needed.refresh():
            self._unconfirmed -= covered

    async def free_space(self) -> None:
        """Free everything that can be freed."""
        await self.collect(is_urgent=True)

    async def collect(self, *, is_urgent: bool) -> list[str]:
        """Run a cleanup, and return the reasons why it was incomplete."""
        async with self._lock:
            if (listed := self._needed.get()) is not None:
                self._unconfirmed.difference_update(listed.current, listed.rollback)
                if self._unconfirmed:
                    await self.refresh_list()
            return await self._visit(
                "free", lambda store: store.free_storage(self._build_retention(is_urgent=is_urgent))
            )

    async def measure(self) -> tuple[list[StorageUsage], list[str]]:
        """Return the usage of the stores, and the reasons why it is incomplete."""
        found: list[StorageUsage] = []

        async def measure_store(store: SupportsCleanup) -> None:
            found.extend(await store.measure_storage(self._build_retention(is_urgent=True)))

        return found, await self._visit("measure", measure_store)

    async def _visit(self, action: str, visit: Callable[[SupportsCleanup], Awaitable[None]]) -> list[str]:
        problems = [UNKNOWN_LIST] if self._needed.get() is None else []
        for name, store in self._stores().items():
            try:
                async with asyncio.timeout(STORE_TIMEOUT_S):
                    await visit(store)
            except (OSError, SwarmError) as error:
                problems.append(f"cannot {action} the files of {name}: {str(error) or 'timed out'}")
                self._log.warning("failed to process cached files", reason=problems[-1])
            except Exception as error:  # noqa: BLE001 - a bug in one driver must not stop the agent
                problems.append(f"cannot {action} the files of {name}: {type(error).__name__}: {error}")
                self._log.crash("cleanup crashed", error, store=name)
        return problems

    def _build_retention(self, *, is_urgent: bool) -> Retention:
        listed, current = self._needed.get(), frozenset(self._task_images())
        if listed is None:
            return Retention(current=current, is_urgent=is_urgent)
        current = current.union(listed.current, self._unconfirmed.difference(listed.rollback))
        rollback = frozenset(listed.rollback) - current
        stored = frozenset(self._stored_images())
        stacks = None if listed.stacks is None else frozenset(listed.stacks)
        return Retention(
            is_known=True, current=current, rollback=rollback, stored=stored, stacks=stacks, is_urgent=is_urgent
        )
