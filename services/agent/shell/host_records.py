"""Records facts about the host that the next agent process can't observe: the last boot, and the last Docker engine.

A file that is missing, damaged, or can't be written counts as no record, so that the agent starts on a full disk.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from swarmbus.agent.taskd.processes import boot_id
from swarmbus.kit.model.objects import EngineDescription


class HostRecords:
    def __init__(self, directory: Path) -> None:
        self._boot_file, self._engine_file = directory / "boot-id", directory / "engine.json"
        self.engine: EngineDescription | None = None
        """The Docker engine that last responded on this node."""
        self.has_rebooted = False
        """Whether the host has restarted since the previous agent process started."""
        with suppress(OSError, ValueError, msgspec.DecodeError):
            self.engine = msgspec.json.decode(self._engine_file.read_bytes(), type=EngineDescription)
        with suppress(OSError, ValueError, msgspec.DecodeError):
            self.has_rebooted = msgspec.json.decode(self._boot_file.read_bytes(), type=str) != boot_id()

    def record_boot(self) -> None:
        with suppress(OSError):
            self._boot_file.write_bytes(msgspec.json.encode(boot_id()))

    def record_engine(self, engine: EngineDescription | None) -> None:
        if engine != self.engine:
            self.engine = engine
            with suppress(OSError):
                self._engine_file.write_bytes(msgspec.json.encode(engine))
