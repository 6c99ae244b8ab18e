"""Provides the gzip and zstd encoders, and shares the event loop between compression and all other work.

Invariant: after compression has used ``TURN_S`` in one event loop iteration, responses that are in progress wait for
later iterations, in the order in which they arrived.
"""

from __future__ import annotations

import sys
import time
import zlib
from collections.abc import Callable
from functools import partial
from types import ModuleType

from swarmbus.gateway.core.http.compression import CompressionBudget, Encoder
from swarmbus.gateway.plane.transport.loop import EpollEventLoop

TURN_S = 0.002
LEVEL = 1
_GZIP_WINDOW_BITS = 31
_ZSTD_WINDOW_LOG = 17


class CompressionScheduler:
    def __init__(self, loop: EpollEventLoop) -> None:
        self._loop = loop
        self.budget = CompressionBudget(load_codings(), lambda: loop.now, time.thread_time)
        self._turn = -1.0
        self._is_scheduled = False
        self._spent_before_turn_s = 0.0
        self._waiting: dict[Callable[[], None], None] = {}
        self._resumed: Callable[[], None] | None = None

    def may_run(self, resume: Callable[[], None]) -> bool:
        """Return whether a response may compress a chunk now. If it may not, ``resume`` is called when it may."""
        is_next = not self._waiting or resume == self._resumed
        self._resumed = None
        if is_next and self._has_time_left():
            return True
        self._waiting[resume] = None
        self._schedule()
        return False

    def _schedule(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._resume_waiting)

    def _has_time_left(self) -> bool:
        if self._turn != self._loop.now:
            self._turn, self._spent_before_turn_s = self._loop.now, self.budget.spent_s
        return self.budget.spent_s - self._spent_before_turn_s < TURN_S

    def _resume_waiting(self) -> None:
        for resume in list(self._waiting):
            if not self._has_time_left():
                break
            del self._waiting[resume]
            self._resumed = resume
            self._loop.run_catching_errors(resume)
        self._resumed = None
        self._is_scheduled = False
        self._schedule()


def load_codings() -> dict[bytes, Callable[[], Encoder]]:
    """Return the available content codings, in order of preference."""
    try:
        from compression import zstd  # noqa: PLC0415 - only ports with compression need it
    except ImportError as error:  # Python can be built without it.
        sys.stderr.write(f"zstd is unavailable, so responses are compressed with gzip only: {error}\n")
        return {b"gzip": _create_gzip_encoder}
    return {b"zstd": partial(_create_zstd_encoder, zstd), b"gzip": _create_gzip_encoder}


def _create_gzip_encoder() -> Encoder:
    stream = zlib.compressobj(LEVEL, zlib.DEFLATED, _GZIP_WINDOW_BITS)

    def encode(content: bytes, *, is_end: bool) -> bytes:
        return stream.compress(content) + stream.flush(zlib.Z_FINISH if is_end else zlib.Z_SYNC_FLUSH)

    return encode


def _create_zstd_encoder(zstd: ModuleType) -> Encoder:
    parameter = zstd.CompressionParameter
    stream = zstd.ZstdCompressor(options={parameter.compression_level: LEVEL, parameter.window_log: _ZSTD_WINDOW_LOG})

    def encode(content: bytes, *, is_end: bool) -> bytes:
        return bytes(stream.compress(content, stream.FLUSH_FRAME if is_end else stream.FLUSH_BLOCK))

    return encode
