"""Dumps this process's state for debugging: the stacks of its tasks and threads, its heap, and its counters.

A dedicated thread serves the dumps on a socket, so they are available even if the event loop hangs. Enabled by
``--listen-debug``.

Invariant: a dump changes nothing, and never shows the value of a variable.
"""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from swarmbus.kit.runtime.telemetry.metrics import collect_metric_families

TYPES_LISTED_MAX = 30
FRAMES_MAX = 60
REQUEST_BYTES_MAX = 32
REQUEST_TIMEOUT_S = 5.0
_CODE_ROOT = str(Path(__file__).parents[4]) + os.sep


def get_debug_socket_path(run_dir: Path, process: str) -> Path:
    return run_dir / f"{process}.dbg"


def serve_debug_dumps(path: Path, loop: asyncio.AbstractEventLoop) -> None:
    """Serve debug dumps on a socket until this process exits."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    path.chmod(0o600)
    listener.listen(4)
    threading.Thread(target=_serve_dump_requests, args=(listener, loop), name="diagnosis", daemon=True).start()


def render_debug_dump(dump_name: str, loop: asyncio.AbstractEventLoop) -> str:
    """Return one of the dumps in ``DUMPS`` as human-readable text."""
    return "\n".join(DUMPS[dump_name](loop)) + "\n"


def _serve_dump_requests(listener: socket.socket, loop: asyncio.AbstractEventLoop) -> None:
    while True:
        connection, _ = listener.accept()
        with connection, suppress(OSError):
            connection.settimeout(REQUEST_TIMEOUT_S)
            dump_name = connection.recv(REQUEST_BYTES_MAX).decode(errors="replace").strip()
            if dump_name in DUMPS:
                connection.sendall(render_debug_dump(dump_name, loop).encode())


def _dump_stacks(loop: asyncio.AbstractEventLoop) -> Iterator[str]:
    current = asyncio.current_task(loop)
    tasks = sorted(asyncio.all_tasks(loop), key=lambda task: task.get_name())
    yield f"{len(tasks)} tasks"
    for task in tasks:
        yield f"task {task.get_name()}{' (running)' if task is current else ''}"
        yield from _format_frames(_walk_await_chain(task.get_coro()))
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    threads = sorted(sys._current_frames().items())
    yield f"{len(threads)} threads"
    for number, top in threads:
        yield f"thread {names.get(number, number)}"
        yield from _format_frames(reversed(list(traceback.walk_stack(top))))


def _walk_await_chain(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    """Yield the frames of a coroutine and of the coroutines that it awaits, outermost first."""
    while coroutine is not None:
        frame = next(
            (found for kind in ("cr", "gi", "ag") if (found := getattr(coroutine, f"{kind}_frame", None))), None
        )
        if frame is None:
            return
        yield frame, frame.f_lineno
        coroutine = next(
            (found for name in ("cr_await", "gi_yieldfrom", "ag_await") if (found := getattr(coroutine, name, None))),
            None,
        )


def _format_frames(frames: Iterator[tuple[FrameType, int]]) -> Iterator[str]:
    for number, (frame, line) in enumerate(frames):
        if number == FRAMES_MAX:
            yield "    …"
            return
        yield f"    {frame.f_code.co_filename.removeprefix(_CODE_ROOT)}:{line} {frame.f_code.co_qualname}"


def _dump_heap(loop: asyncio.AbstractEventLoop) -> Iterator[str]:
    del loop
    with open("/proc/self/status", encoding="ascii") as status:
        yield from (
            " ".join(line.split()) for line in status if line.startswith(("VmRSS", "VmHWM", "VmSize", "VmSwap"))
        )
    yield f"blocks allocated: {sys.getallocatedblocks()}"
    for generation, figures in enumerate(gc.get_stats()):
        yield f"generation {generation}: {figures['collections']} collections, {figures['collected']} objects collected"
    objects = gc.get_objects()
    kinds = Counter(f"{type(each).__module__}.{type(each).__qualname__}" for each in objects)
    yield f"objects tracked by the collector: {len(objects)}"
    yield from (f"{number:>10} {kind}" for kind, number in kinds.most_common(TYPES_LISTED_MAX))


def _dump_counters(loop: asyncio.AbstractEventLoop) -> Iterator[str]:
    del loop
    for family in collect_metric_families():
        for sample in family.samples:
            labels = " ".join(f"{name}={value}" for name, value in zip(family.labels, sample.labels, strict=True))
            bound = f"le={sample.bound}" if sample.bound else ""
            yield " ".join(filter(None, (f"{family.name}{sample.suffix}", labels, bound, f"{sample.value:g}")))


DUMPS: dict[str, Callable[[asyncio.AbstractEventLoop], Iterator[str]]] = {
    "stacks": _dump_stacks,
    "heap": _dump_heap,
    "counters": _dump_counters,
}
