"""Finds this node's host volumes (``kit/model/security/host_volumes.py``), for its description and for task starts.

Invariant: the last known list applies while an engine doesn't respond, even after a restart. Otherwise, operators could
change the services that use those volumes in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

import msgspec

from swarmbus.agent.drivers.api import SupportsHostVolumes
from swarmbus.agent.drivers.host_volumes import select_redirected
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.kit.runtime.log import Log


class HostVolumeTracker:
    def __init__(self, worker_dir: Path) -> None:
        self._directory = worker_dir / "volumes"
        self._file = worker_dir / "host-volumes.json"
        self._log = Log("volumes")
        self._scanning: set[str] = set()
        self.volumes: frozenset[VolumeKey] = frozenset()
        self.changed = asyncio.Event()

    def load(self) -> None:
        self.volumes = read_json_or_none(self._file, frozenset[VolumeKey]) or frozenset()

    def scan_directories(self, names: Iterable[str]) -> None:
        """Check the volumes that the node manages itself."""
        self._replace("", (each.name for each in select_redirected(self._directory / name for name in names)))

    async def scan_engine(self, name: str, engine: SupportsHostVolumes) -> None:
        """Check an engine's volumes, unless an earlier check still waits, as it can for a volume plugin."""
        if name in self._scanning:
            return
        self._scanning.add(name)
        try:
            self._replace(name, await engine.list_host_volumes())
        except SwarmError as error:
            self._log.debug("failed to list host volumes", driver=name, reason=str(error))
        finally:
            self._scanning.discard(name)

    async def is_host_volume(self, key: VolumeKey, driver: object) -> bool:
        """Check a volume now. Raises SwarmError if its engine doesn't respond."""
        if isinstance(driver, SupportsHostVolumes):
            return await driver.is_host_volume(key.name)
        return bool(select_redirected([self._directory / key.name]))

    def _replace(self, engine: str, names: Iterable[str]) -> None:
        others = (key for key in self.volumes if key.engine != engine)
        volumes = frozenset((*others, *(VolumeKey(engine=engine, name=name) for name in names)))
        if volumes == self.volumes:
            return
        self.volumes = volumes
        self.changed.set()
        try:
            write_atomic(self._file, msgspec.json.encode(sorted(volumes)))
        except OSError as error:
            self._log.warning("failed to store the list of host volumes", reason=str(error))
