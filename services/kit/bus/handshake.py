"""Encodes and parses the HELLO and WELCOME frames that open a connection."""

from __future__ import annotations

import math
import sys

from msgspec.structs import replace

from swarmbus.kit.bus.call_types import Limits
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, from_wire
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import decode_frame, encode_frame


def read_hello(data: bytes) -> frames.Hello:
    """Parse the HELLO frame that a client must send first. Raises SwarmError if it is invalid or incompatible."""
    hello = decode_frame(data)
    if not isinstance(hello, frames.Hello):
        raise InvalidArgument("invalid RPC handshake: the first frame must be a HELLO")
    if not hello.version_low <= frames.VERSION <= hello.version_high:
        raise FailedPrecondition(
            f"the peers have no RPC protocol version in common: this process supports version {frames.VERSION}"
        )
    return hello


def encode_welcome(certificate: bytes, limits: Limits) -> bytes:
    heartbeat_ms = int(limits.heartbeat_interval_s * 1000)
    return encode_frame(frames.Welcome(frames.VERSION, certificate, heartbeat_ms, limits.frame_bytes_max))


def encode_goaway(error: SwarmError) -> bytes:
    return encode_frame(frames.Goaway(error.code, error.message[: frames.TEXT_CHARS_MAX]))


def read_welcome(data: bytes, display_address: str) -> frames.Welcome:
    """Parse a listener's response to HELLO. Raises SwarmError if the listener rejected the connection.

    ``display_address`` is the listener's address as shown in error messages.
    """
    frame = decode_frame(data)
    if isinstance(frame, frames.Goaway):
        raise from_wire(frame.code, frame.reason)
    if not isinstance(frame, frames.Welcome) or frame.version != frames.VERSION:
        raise InvalidArgument(f"{display_address} failed the RPC handshake: it did not respond to HELLO with WELCOME")
    return frame


def negotiate_limits(frame: frames.Welcome, limits: Limits) -> tuple[Limits, float]:
    """Return the negotiated limits and the dialer's ping interval."""
    heartbeat_s = min(limits.heartbeat_interval_s, frame.heartbeat_ms / 1000 or math.inf)
    frame_bytes_max = min(limits.frame_bytes_max, frame.frame_bytes_max or sys.maxsize)
    return replace(limits, frame_bytes_max=frame_bytes_max), heartbeat_s
