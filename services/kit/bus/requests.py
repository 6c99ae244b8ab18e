"""Helpers for all message bus clients that build a request frame and deliver the result to the caller."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from swarmbus.kit.bus.call_types import Limits, Meta
from swarmbus.kit.errors import Details, ResourceExhausted, SwarmError
from swarmbus.kit.runtime.telemetry import tracing
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import encode

TIMEOUT_MS_MAX = (1 << 31) - 1
MAYBE_EXECUTED = Details(maybe_executed=True)
RETRY_MS = 200
"""The delay before retrying a request that a peer rejected because too many requests are in progress."""
MULTIPART_TIMEOUT_FACTOR = 12
"""A multipart reply may take this multiple of its call's timeout, as long as parts keep arriving."""


def request(
    call: int, name: str, body: bytes, meta: Meta | None, *, timeout_s: float | None, window: int, limits: Limits
) -> frames.Request:
    """Build the frame that starts a call or stream, with the current trace context.

    Raises ResourceExhausted if the frame is too large.
    """
    tracer = tracing.get_process_tracer()
    if tracer is not None and (cause := tracer.current_traceparent()):
        meta = replace(meta or Meta(), cause=cause)
    packed_meta = encode(meta) if meta is not None else b""
    check_message_size(name, len(body) + len(packed_meta) + frames.HEADER_BYTES_MAX, limits)
    timeout_ms = 0 if timeout_s is None else max(1, min(int(timeout_s * 1000), TIMEOUT_MS_MAX))
    return frames.Request(call, name, timeout_ms, window, packed_meta, body)


def check_message_size(name: str, size: int, limits: Limits) -> None:
    """Raise ResourceExhausted if a message exceeds the frame size limit."""
    if size > limits.frame_bytes_max:
        raise ResourceExhausted(
            f"{name}: a message of {size} bytes is larger than the {limits.frame_bytes_max} allowed"
        )


def resolve_future[ResultT](future: asyncio.Future[ResultT], result: ResultT | SwarmError) -> None:
    """Set a future's result or exception, unless the caller has stopped waiting."""
    if future.done():
        return
    if isinstance(result, SwarmError):
        future.set_exception(result)
    else:
        future.set_result(result)
