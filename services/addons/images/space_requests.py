"""Requests disk space from the node's agent, which is the only process that deletes intact blobs.

A request and its reply are each one line of JSON. The reply names the older releases' images that were deleted.
"""

from __future__ import annotations

import os
import socket
import weakref
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.kit.model.value import Value

SOCKET_DIRECTORY: Final = "image-space/open"
"""Relative to ``worker``. Its parent is private, so a server opens it before it drops its privileges."""
TIMEOUT_S: Final = 120.0


class SpaceLimit(StrEnum):
    DISK = "disk"
    ALL_STACKS = "all-stacks"
    OWN_STACKS = "own-stacks"


class SpaceRequest(Value):
    missing_bytes: int = 0
    """0 only notifies the agent of an upload."""
    limit: SpaceLimit = SpaceLimit.DISK
    own_stacks: tuple[str, ...] = ()
    """Patterns for the stacks that share the writer's limit. Empty for the cluster's own store."""
    is_whole_image: bool = False
    """Whether the space completes an upload, so that deleting older releases isn't in vain."""
    blob: str = ""
    """The digest of the blob, for a download."""


class AgentSocket:
    def __init__(self, worker_dir: Path) -> None:
        self.path = ""
        """A path that is short enough for a socket address. Empty if the agent has no such socket."""
        with suppress(OSError):
            descriptor = os.open(worker_dir / SOCKET_DIRECTORY, os.O_RDONLY | os.O_DIRECTORY)
            weakref.finalize(self, os.close, descriptor)
            self.path = f"/proc/self/fd/{descriptor}/agent.sock"

    def request_space(self, request: SpaceRequest) -> list[str]:
        """Wait until the agent has freed what it can. If it doesn't respond, nothing is freed."""
        with suppress(OSError, msgspec.DecodeError), socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(self.path)
            connection.sendall(msgspec.json.encode(request) + b"\n")
            if request.missing_bytes:
                with connection.makefile("rb") as reply:
                    return msgspec.json.decode(reply.readline(), type=list[str])
        return []
