"""The files by which a restored cluster recognizes a host that rejoins under a new node ID.

They are in the ``worker`` directory of the state directory, and remain there when the node leaves its cluster.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.files import make_directory, read_text_or_empty, write_atomic

VOLUME_RECORDS: Final = "volumes.json"
FORMER_IDS: Final = "former-node-ids"
"""The file with the IDs that nodes in this state directory have had, one on each line, newest first."""
FORMER_IDS_MAX: Final = 16
"""The number of IDs to retain. Older ones are dropped."""


def read_former_node_ids(worker_dir: Path) -> tuple[NodeId, ...]:
    return tuple(map(NodeId, read_text_or_empty(worker_dir / FORMER_IDS).split()[:FORMER_IDS_MAX]))


def record_former_node_id(worker_dir: Path, node_id: NodeId) -> None:
    ids = list(dict.fromkeys((node_id, *read_former_node_ids(worker_dir))))[:FORMER_IDS_MAX]
    if not worker_dir.exists():
        make_directory(worker_dir)
    write_atomic(worker_dir / FORMER_IDS, "".join(f"{each}\n" for each in ids).encode())
