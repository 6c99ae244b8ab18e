"""Stores the last known mesh addresses of other nodes for this node's next gateway.

If the only manager restarts, its route table lacks each node's address until that node's gateway has reconnected.
The file is only a cache, so it isn't synced, and a damaged one is ignored. An outdated address is harmless, because a
gateway authenticates the node that it reaches.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.json_files import read_json_or_none


class MeshAddressFile:
    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / "mesh-addresses.json"
        self._saved: dict[NodeId, str] = {}

    def load(self) -> dict[NodeId, str]:
        self._saved = read_json_or_none(self._path, dict[NodeId, str]) or {}
        return dict(self._saved)

    def save_if_changed(self, addresses: dict[NodeId, str]) -> None:
        if addresses != self._saved:
            with suppress(OSError):  # The disk may be full. The next route table update tries again.
                self._path.write_bytes(msgspec.json.encode(addresses))
                self._saved = dict(addresses)
