"""Runs one data plane worker. The gateway starts it as ``python -m swarmbus.gateway.plane FD PATH WORKER ORPHAN_S``.

FD is the file descriptor of a socket that listens on PATH. The gateway sends listeners and routes over that socket.
WORKER is the worker's number. ORPHAN_S is how many seconds the worker keeps running without a connected gateway.
"""

from __future__ import annotations

import gc
import socket
import sys

from swarmbus.gateway.plane.worker import DataPlaneWorker
from swarmbus.kit.runtime.clock import SystemClock


def main(control_fd: str, path: str, worker: str, orphan_s: str) -> None:
    """Proxy connections until a stop request arrives, or until no gateway has been connected for ``orphan_s`` seconds."""
    gc.freeze()  # Exclude imported objects from garbage collection, because they are never freed.
    listening = socket.socket(fileno=int(control_fd))
    # Call listen() again, so that clients that connect later get this process's peer credentials from the kernel.
    listening.listen()
    DataPlaneWorker(listening, path, int(worker), orphan_s=float(orphan_s), clock=SystemClock()).run()


if __name__ == "__main__":
    main(*sys.argv[1:])
