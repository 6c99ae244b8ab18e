"""A member of a service with a lease: ``python holder_task.py DIRECTORY``.

It holds the lease while ``DIRECTORY/turn`` has its slot. It greets each client with its slot, and then reads a host
name. It connects to that host, relays the greeting, and reports how that connection ends. After SIGTERM, it creates
``DIRECTORY/stopping-SLOT``, and keeps serving until ``DIRECTORY/exit`` exists.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path

PORT = 8000
RENEWAL_INTERVAL_S = 0.2


def serve_client(client: socket.socket, slot: str) -> None:
    with client, client.makefile("rb") as reader, contextlib.suppress(OSError):
        client.sendall(f"{slot}\n".encode())
        while host := reader.readline().decode().strip():
            try:
                with socket.create_connection((host, PORT)) as peer:
                    while data := peer.recv(99):
                        client.sendall(data)
            except OSError as error:
                client.sendall(f"{type(error).__name__}\n".encode())


def serve(slot: str) -> None:
    with socket.create_server(("0.0.0.0", PORT)) as server:
        while True:
            threading.Thread(target=serve_client, args=(server.accept()[0], slot), daemon=True).start()


def main(directory: Path, slot: str) -> None:
    stopping = directory / f"stopping-{slot}"
    stopping.unlink(missing_ok=True)
    signal.signal(signal.SIGTERM, lambda *_: stopping.touch())
    threading.Thread(target=serve, args=(slot,), daemon=True).start()
    while not (stopping.exists() and (directory / "exit").exists()):
        action = "acquire" if (directory / "turn").read_text() == slot else "release"
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as sock:
            sock.connect(os.environ["SWARMBUS_TASK_SOCKET"])
            sock.sendall(json.dumps({"action": action}).encode() + b"\n")
            sock.recv(1 << 16)
        time.sleep(RENEWAL_INTERVAL_S)  # sleep: renewal interval


if __name__ == "__main__":
    main(Path(sys.argv[1]), os.environ["SLOT"])
