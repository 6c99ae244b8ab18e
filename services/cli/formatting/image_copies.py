"""The messages about the uploaded images of a node that is drained or removed."""

from __future__ import annotations

from typing import Final

COPYING: Final = "other nodes are still copying this node's images"
UNVERIFIED: Final = "cannot verify that other nodes have this node's images, because a node hasn't reported yet"
DRAIN_WARNINGS: Final = {
    "unknown": UNVERIFIED,
    "copying": f"{COPYING}, so new tasks can fail while it is drained",
    "failed": "no other node could copy this node's images, so new tasks can fail while it is drained",
}
