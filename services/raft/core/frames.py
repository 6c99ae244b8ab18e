"""Defines the frame format of log and snapshot files, and distinguishes a torn write from corruption.

Each frame is written and synced completely before the next one starts. If no readable frame follows an unreadable one,
the last write was interrupted (a torn write). If a readable frame does follow, the unreadable one was once durable and
has since been corrupted.

Frame layout, with sizes in bytes: magic 4 | length 4 | sequence 8 | payload CRC-32 4 | header CRC-32 4 | payload
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from typing import NamedTuple

MAGIC = b"SBF1"
_HEADER = struct.Struct("<4sIQI")
_CRC = struct.Struct("<I")
HEADER_BYTES = _HEADER.size + _CRC.size
PAYLOAD_BYTES_MAX = 64 << 20
"""A header that specifies a larger payload is invalid."""


class Frame(NamedTuple):
    sequence: int
    payload: memoryview
    end: int
    """The offset after the frame."""


class FrameScanResult(NamedTuple):
    frames: list[Frame]
    end: int
    """The offset after the last frame of the contiguous readable sequence."""
    damaged: bool
    """Whether a readable frame follows the unreadable data at ``end``, which indicates corruption instead of a torn
    write.
    """


def pack_frame(sequence: int, payload: bytes) -> bytes:
    assert len(payload) <= PAYLOAD_BYTES_MAX, f"a frame of {len(payload)} bytes"
    header = _HEADER.pack(MAGIC, len(payload), sequence, zlib.crc32(payload))
    return b"".join((header, _CRC.pack(zlib.crc32(header)), payload))


def parse_payload_length(header: bytes) -> int | None:
    """Return the payload length in a header, or None if the header is invalid."""
    if len(header) < HEADER_BYTES:
        return None
    magic, length, _, _ = _HEADER.unpack_from(header)
    return int(length) if magic == MAGIC and length <= PAYLOAD_BYTES_MAX else None


def read_frame(data: memoryview, offset: int) -> Frame | None:
    """Return the frame at an offset, or None if there is no complete, valid frame."""
    body = offset + HEADER_BYTES
    if body > len(data):
        return None
    header = data[offset : offset + _HEADER.size]
    magic, length, sequence, crc = _HEADER.unpack(header)
    if magic != MAGIC or length > PAYLOAD_BYTES_MAX or body + length > len(data):
        return None
    if _CRC.unpack(data[offset + _HEADER.size : body])[0] != zlib.crc32(header):
        return None
    payload = data[body : body + length]
    return Frame(sequence, payload, body + length) if zlib.crc32(payload) == crc else None


def scan_frames(data: bytes, offset: int, sequence: int) -> FrameScanResult:
    """Read consecutive frames, starting with number ``sequence``, until the data ends or a frame is invalid."""
    view = memoryview(data)
    frames: list[Frame] = []
    while (frame := read_frame(view, offset)) is not None and frame.sequence == sequence:
        frames.append(frame)
        offset, sequence = frame.end, sequence + 1
    has_later_frame = any(frame.sequence >= sequence for frame in _find_frames(data, view, offset))
    return FrameScanResult(frames, offset, has_later_frame)


def _find_frames(data: bytes, view: memoryview, offset: int) -> Iterator[Frame]:
    while (offset := data.find(MAGIC, offset)) >= 0:
        frame = read_frame(view, offset)
        if frame is not None:
            yield frame
        offset += 1
