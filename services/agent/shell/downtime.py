"""Measures how long this node was off. The node does so itself, because a single server has no observer."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.agent.shell.host_records import HostRecords
from swarmbus.kit.model.status.downtime import format_downtime
from swarmbus.kit.model.typed_data.report_types import Downtime
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.kit.runtime.log import Log

DOWNTIME_MIN_S: Final = 60
"""A shorter gap is an ordinary restart or upgrade."""
RECORD_INTERVAL_S: Final = 30.0
_RECORD_BYTES: Final = 256


class _Record(msgspec.Struct):
    seen_at: int
    downtime: Downtime
    has_stopped: bool = False
    """Whether the agent stopped at ``seen_at``. Otherwise, it may have run for another interval."""


class DowntimeRecorder:
    def __init__(self, directory: Path, clock: Clock, host: HostRecords) -> None:
        self._file, self._clock = directory / "last-seen.json", clock
        self.last = Downtime()
        if (record := read_json_or_none(self._file, _Record)) is not None:
            now = int(clock.wall())
            self.last = record.downtime
            gap_min_s = DOWNTIME_MIN_S + (0 if record.has_stopped else RECORD_INTERVAL_S)
            if 0 < record.seen_at <= now - gap_min_s:
                self.last = Downtime(since=record.seen_at, until=now, has_rebooted=host.has_rebooted)
                Log("agent").info("node was off", downtime=format_downtime(self.last))

    async def run(self) -> None:
        try:
            while True:
                await asyncio.to_thread(self.record_time)
                await asyncio.sleep(RECORD_INTERVAL_S)
        finally:
            self.record_time(has_stopped=True)

    def record_time(self, *, has_stopped: bool = False) -> None:
        """Overwrite the record in place, which works on a full disk and leaves no empty file after a power cut."""
        data = msgspec.json.encode(_Record(int(self._clock.wall()), self.last, has_stopped)).ljust(_RECORD_BYTES)
        with suppress(OSError), os.fdopen(os.open(self._file, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(data)
            file.truncate()
