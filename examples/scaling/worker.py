"""Takes jobs from a Redis list, and works on each for a second. After SIGTERM, it finishes its current job."""

import os
import signal
import socket
import threading
import time

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
redis = socket.create_connection(("127.0.0.1", int(os.environ["REDIS_PORT"]))).makefile("rw")


def call(command: str) -> str | None:
    """Send a command to Redis, and return the reply if it is a string. Real applications use a client library."""
    print(command, file=redis, flush=True)
    header = redis.readline()
    if not header or header.startswith("-"):
        raise SystemExit(f"Redis failed: {header or 'connection closed'}")
    return redis.readline().strip() if header[0] == "$" and header[1] != "-" else None


while not stopping.is_set():
    # The job stays in the list `active` until it is finished, so that the metric still counts it.
    if job := call("BLMOVE waiting active LEFT RIGHT 1"):
        time.sleep(1)
        print(f"finished job {job}", flush=True)
        call(f"LREM active 1 {job}")
