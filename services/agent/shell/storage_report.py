"""Measures what uses the node's disks, for ``swarmctl node df`` and for the issue about a low disk.

A measurement visits every file. It therefore runs only on request, or after the usage of a low disk has changed.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmbus.agent.core.cleanup import StorageUsage, has_usage_changed, sum_categories
from swarmbus.agent.drivers.api import SupportsVolumes
from swarmbus.agent.drivers.space_meter import SpaceMeter
from swarmbus.agent.shell.collector import DiskCollector
from swarmbus.agent.shell.disk_usage import DiskUsageMonitor
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.host_usage import DiskUsage
from swarmbus.kit.messages.node_storage import REPORT_STORAGE, NodeStorage, StorageQuestion, StorageResult
from swarmbus.kit.runtime.clock import Clock

SCAN_TIMEOUT_S: Final = 60.0
PAUSE_FACTOR: Final = 30
"""After a background measurement, the next one waits for this multiple of its duration."""
_STATE_PATTERNS: Final = (
    ("logs", ("worker/logs", "worker/tasks", "worker/*.log*", "logs", "*.log*")),
    ("cluster_state", ("raft", "certificates", "metrics", "worker/*.db*")),
    ("task_files", ("worker/process", "worker/oci", "worker/files")),
    ("volumes", ("worker/volumes",)),
)


class StorageReporter:
    def __init__(
        self,
        state_dir: Path,
        clock: Clock,
        disks: DiskUsageMonitor,
        collector: DiskCollector,
        engines: Callable[[], Mapping[str, SupportsVolumes]],
    ) -> None:
        self._state_dir = state_dir
        self._clock = clock
        self._disks = disks
        self._collector = collector
        self._engines = engines
        self._lock = asyncio.Lock()
        self._latest = NodeStorage()
        self._started_at = float("-inf")
        """When the measurement in ``_latest`` started."""
        self._cleaned: tuple[DiskUsage, ...] = ()
        """The disks when a cleanup was last requested."""
        self._due = asyncio.Event()

    def list_disks(self) -> tuple[DiskUsage, ...]:
        """Return the disks for a heartbeat. A low disk has its categories, unless they are outdated."""
        known = {each.path: each.categories for each in self._latest.disks}
        return tuple(
            replace(each, categories=known[each.path])
            if each.is_low and not has_usage_changed(each, self._latest.disks)
            else each
            for each in self._disks.latest
        )

    def on_disks_checked(self) -> None:
        if self._has_low_disk_changed(self._cleaned):
            self._cleaned = self._disks.latest
            self._collector.request()
        elif not any(each.is_low for each in self._disks.latest):
            self._cleaned = ()
        self._due.set()

    async def run(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            if self._has_low_disk_changed(self._latest.disks):
                await self.measure()
                await asyncio.sleep(PAUSE_FACTOR * (self._clock.monotonic() - self._started_at))

    async def respond(self, connection: Connection, question: StorageQuestion) -> None:
        await self._collector.refresh_list()  # The user may have removed a service a moment ago.
        storage = await (self.prune() if question.prunes else self.measure())
        with suppress(SwarmError):  # The user may have stopped waiting.
            await connection.call(REPORT_STORAGE, StorageResult(question_id=question.question_id, storage=storage))

    async def prune(self) -> NodeStorage:
        before, _ = await self._collector.measure()
        failures = await self._collector.collect(is_urgent=True)
        after, _ = await self._collector.measure()
        # A store that can't be measured anymore must not count as freed.
        kinds = {each.kind for each in before} & {each.kind for each in after}
        used = [sum(each.used_bytes for each in usages if each.kind in kinds) for usages in (before, after)]
        return replace(await self.measure(), freed_bytes=max(0, used[0] - used[1]), failures=tuple(failures))

    async def measure(self) -> NodeStorage:
        """Measure the disks. Callers that wait at the same time share one measurement."""
        requested_at = self._clock.monotonic()
        async with self._lock:
            if self._started_at <= requested_at:
                self._started_at, self._latest = self._clock.monotonic(), await self._measure()
            return self._latest

    def _has_low_disk_changed(self, before: Sequence[DiskUsage]) -> bool:
        return any(each.is_low and has_usage_changed(each, before) for each in self._disks.latest)

    async def _measure(self) -> NodeStorage:
        await self._disks.check_low()
        disks = self._disks.latest
        usages, warnings = await self._collector.measure()
        volumes: list[Path] = []
        for engine in self._engines().values():
            with suppress(SwarmError):  # The collector has a warning if an engine has stopped responding.
                volumes += (Path(each.path) for each in (await engine.volumes()).volumes if each.path)
        stop = threading.Event()
        timer = asyncio.get_running_loop().call_later(SCAN_TIMEOUT_S, stop.set)
        try:
            disks = await asyncio.to_thread(self._scan, disks, usages, volumes, SpaceMeter(stop.is_set))
            if stop.is_set():
                warnings.append(f"the files that weren't measured within {SCAN_TIMEOUT_S:.0f} seconds count as other")
        finally:
            timer.cancel()
            stop.set()
        return NodeStorage(disks=disks, warnings=tuple(warnings))

    def _scan(
        self, disks: Sequence[DiskUsage], stores: Sequence[StorageUsage], volumes: Sequence[Path], meter: SpaceMeter
    ) -> tuple[DiskUsage, ...]:
        """Measure the directories that no store has measured, and assign all usage to the disks."""
        by_device: dict[int | None, list[StorageUsage]] = {_find_device(each.path): [] for each in disks}
        for usage in stores:
            meter.exclude(usage.path)
            by_device.get(_find_device(usage.path), []).append(usage)
        paths = [
            (kind, path) for kind, globs in _STATE_PATTERNS for each in globs for path in self._state_dir.glob(each)
        ]
        for kind, path in (*paths, *(("volumes", each) for each in volumes)):
            if (found := by_device.get(_find_device(str(path)))) is not None:
                found.append(StorageUsage(kind=kind, path=str(path), used_bytes=meter.measure([path.resolve()])))
        return tuple(sum_categories(each, by_device.get(_find_device(each.path), ())) for each in disks)


def _find_device(path: str) -> int | None:
    try:
        return os.stat(path).st_dev
    except OSError:
        return None
