"""The simulator's image stores and disks.

Uploads, the stored blobs, the leader's plan for copies, and the agents' cleanup are the product's. The store's HTTP
server is simulated, and so is a disk's free space. A writer can't request space, because that call blocks.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from swarmbus.addons.images.store import BlobStore
from swarmbus.agent.drivers.api import TaskBundle
from tests.reference.cluster import DISK_BYTES, IMAGE_STORE, LOW_DISK_FREE_BYTES
from tests.sim.native_tasks import NativeTasks
from tests.sim.node import SimNode


class SimulatedStores:
    def __init__(self) -> None:
        self._serving: dict[str, Path] = {}

    async def serve(self, host: NativeTasks, bundle: TaskBundle) -> int:
        """Run a task of the image store."""
        (host.node.directory / "worker/process" / bundle.id / "work").mkdir(parents=True, exist_ok=True)
        self._serving[bundle.id] = directory = host.node.directory / IMAGE_STORE
        BlobStore(directory).open()
        try:
            return await asyncio.Future()
        finally:
            del self._serving[bundle.id]

    def fetch_blob(self, node: SimNode, digest: str) -> bytes | None:
        """Return a blob from any running store, and add it to the node's own."""
        own, directories = node.directory / IMAGE_STORE, self._serving.values()
        content = next(((each / digest).read_bytes() for each in directories if (each / digest).exists()), None)
        if content is not None and own in directories and not (own / digest).exists():
            (own / digest).write_bytes(content)
        return content

    def fetch_image(self, node: SimNode, digest: str) -> bool:
        if (content := self.fetch_blob(node, digest)) is None:
            return False
        manifest = json.loads(content)
        return all(self.fetch_blob(node, each["digest"]) for each in (manifest["config"], *manifest["layers"]))


@contextmanager
def report_low_disks() -> Iterator[None]:
    free = LOW_DISK_FREE_BYTES
    with patch("os.statvfs", return_value=os.statvfs_result((1, 1, DISK_BYTES, free, free, 0, 0, 0, 0, 255))):
        yield
