"""Tests that free heap memory between live allocations is returned to the operating system."""

from __future__ import annotations

import subprocess
import sys

CHUNKS, CHUNK_BYTES = 2000, 100_000
SCRIPT = f"""
from swarmbus.kit.runtime.heap import trim_memory
def held():
    return next(int(line.split()[1]) << 10 for line in open("/proc/self/status") if line.startswith("RssAnon"))
pieces = [bytearray({CHUNK_BYTES}) for _ in range({CHUNKS})]
kept = pieces[::20]
del pieces
before = held()
trim_memory()
print(before, held())
"""


def test_memory_trim_releases_fragmented_free_memory() -> None:
    output = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=True).stdout
    before, after = map(int, output.split())
    assert before > CHUNKS * CHUNK_BYTES / 2, "the C library must retain the fragmented memory before the trim"
    assert after < CHUNKS * CHUNK_BYTES / 4


def test_memory_trim_releases_buffers_of_threads_when_heap_is_shared() -> None:
    script = """
from threading import Thread
from swarmbus.kit.runtime.heap import share_heap_between_threads, trim_memory
def held():
    return next(int(line.split()[1]) << 10 for line in open("/proc/self/status") if line.startswith("RssAnon"))
share_heap_between_threads()
before = held()
thread = Thread(target=lambda: [len(bytearray(8 << 20)) for _ in range(3)])
thread.start()
thread.join()
trim_memory()
print(held() - before)
"""
    assert int(subprocess.check_output([sys.executable, "-c", script])) < 4 << 20
