"""Measures the disks that hold the files of this node and its drivers. Heartbeats report the results to the leader."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable

from swarmbus.kit.messages.session import DiskUsage

INTERVAL_S = 30.0


class DiskUsageMonitor:
    def __init__(
        self, directories: Callable[[], Iterable[str]], on_measured: Callable[[], None] = lambda: None
    ) -> None:
        """``directories`` returns the directories to monitor. Each disk is reported under the first of its directories."""
        self._directories = directories
        self._on_measured = on_measured
        self.latest: tuple[DiskUsage, ...] = ()
        self.full_paths: set[str] = set()

    def record(self, disks: tuple[DiskUsage, ...]) -> None:
        self.latest, before = disks, self.full_paths
        self.full_paths = {each.path for each in disks if each.is_full(was_full=each.path in before)}

    async def check_low(self) -> bool:
        """Measure the disks now, and return whether one is low on space or inodes."""
        # Measure in a thread, because a call to a network file system can block for minutes.
        self.record(await asyncio.to_thread(measure_disk_usage, tuple(self._directories())))
        self._on_measured()
        return any(each.is_low for each in self.latest)

    async def run(self) -> None:
        while True:
            await self.check_low()
            await asyncio.sleep(INTERVAL_S)


def measure_disk_usage(directories: Iterable[str]) -> tuple[DiskUsage, ...]:
    found: dict[int, DiskUsage] = {}
    for directory in directories:
        try:
            device, usage = os.stat(directory).st_dev, os.statvfs(directory)
        # Skip directories that can't be found, such as those of a container engine that runs on another host.
        except OSError:
            continue
        size, free = usage.f_blocks * usage.f_frsize, usage.f_bavail * usage.f_frsize
        if size:
            # File systems without a limit report 0 or -1 for one of the counts.
            has_limit = 0 <= usage.f_favail <= usage.f_files < 1 << 63
            inodes, free_inodes = (usage.f_files, usage.f_favail) if has_limit else (0, 0)
            reserved = max(0, usage.f_bfree * usage.f_frsize - free)
            disk = DiskUsage(
                path=directory,
                size_bytes=size,
                free_bytes=free,
                inodes=inodes,
                free_inodes=free_inodes,
                reserved_bytes=reserved,
            )
            found.setdefault(device, disk)
    return tuple(found.values())
