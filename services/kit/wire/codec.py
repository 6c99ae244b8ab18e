"""Converts messages and frames to and from msgpack bytes, and rejects malformed input.

No other module does this conversion for the bus. The msgpack library packs and unpacks a frame's outer array. msgspec
validates the fields of that array, and encodes and decodes the typed message bodies.

Invariants:

- Invalid input raises only ``InvalidArgument``.
- The size of the input is checked before it is parsed.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from typing import cast, get_args

import msgpack
import msgspec
from msgspec.structs import astuple

from swarmbus import VERSION
from swarmbus.kit.errors import UNKNOWN_FIELD, Details, InvalidArgument
from swarmbus.kit.wire import frames

BYTES_MAX = 4 << 20
"""The largest frame, and the largest input that is decoded. ``kit.bus`` sets lower limits where needed."""
_FAST_PATH_BYTES_MAX = 32 << 10
"""The size of the largest frame that is unpacked in one call.

A larger frame is unpacked field by field, because nested arrays take 60 times their encoded size in memory.
"""
_KINDS = {frame: frame.__struct_config__.tag for frame in get_args(frames.Frame)}
_BINARY = (bytes,)
"""The types that msgspec must pass through unchanged, so that it doesn't convert bytes to and from Base64 text."""
_AT = " - at `"


_PREPARING = threading.Lock()
_encoder = msgspec.msgpack.Encoder()
_to_builtins = partial(msgspec.to_builtins, builtin_types=_BINARY)
_DECODE_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError)


def encode(value: msgspec.Struct) -> bytes:
    """Encode a message. Fields that equal their default are omitted."""
    return _encoder.encode(value)


def decode[StructT: msgspec.Struct](kind: type[StructT], data: bytes) -> StructT:
    """Decode a message. Raises InvalidArgument with the path of the invalid field."""
    if len(data) > BYTES_MAX:
        raise InvalidArgument.at(kind.__name__, f"has {len(data)} bytes, more than the {BYTES_MAX} allowed")
    try:
        value: StructT = _get_decoder(kind).decode(data)
    except _DECODE_ERRORS as error:
        raise _to_invalid_argument(kind.__name__, error) from None
    return value


def decode_strict[StructT: msgspec.Struct](kind: type[StructT], data: bytes) -> StructT:
    """Like ``decode``, but also reject unknown fields, because ignoring one would change the message's meaning."""
    value = decode(kind, data)
    try:
        path = next(_find_unknown_fields(msgspec.msgpack.decode(data), value, kind.__name__), None)
    except _DECODE_ERRORS as error:
        raise _to_invalid_argument(kind.__name__, error) from None
    if path is not None:
        hint = f"the manager that handled the request runs the older swarmbus {VERSION}: upgrade the managers first"
        raise InvalidArgument.at(path, UNKNOWN_FIELD, hint=hint)
    return value


def encode_frame(frame: frames.Frame) -> bytes:
    data: bytes = msgpack.Packer(default=_to_builtins).pack((_KINDS[type(frame)], *astuple(frame)))
    return data


def decode_frame(data: bytes) -> frames.Frame | frames.Unknown:
    """Decode a frame. Raises InvalidArgument if it is malformed. A frame of an unknown kind is returned as Unknown."""
    if len(data) <= _FAST_PATH_BYTES_MAX:
        try:
            fields = msgpack.unpackb(data, max_array_len=16, max_map_len=0)
            if type(fields) is list:
                return msgspec.convert(fields, _FRAMES[fields[0]], builtin_types=_BINARY)
        except (*_DECODE_ERRORS, LookupError, TypeError):
            pass  # Use the slower path: the frame has error details, comes from a newer peer, or is malformed.
    try:
        return _decode_frame_by_field(data)
    except (msgpack.UnpackException, *_DECODE_ERRORS) as error:
        raise _to_invalid_argument("frame", error) from None


@cache
def _get_decoder[DecodedT](kind: type[DecodedT]) -> msgspec.msgpack.Decoder[DecodedT]:
    with _PREPARING:
        return msgspec.msgpack.Decoder(kind)


def prepare_type[DecodedT](kind: type[DecodedT]) -> type[DecodedT]:
    """Return a type that several threads can pass to msgspec.

    msgspec analyzes a type on first use. If another thread uses the type meanwhile, the process crashes with SIGSEGV.
    """
    _get_decoder(cast("type", kind))
    return kind


def _find_unknown_fields(raw: object, decoded: object, path: str) -> Iterator[str]:
    """Yield the paths of fields that are in the raw data but not in the decoded value."""
    if isinstance(raw, dict) and isinstance(decoded, msgspec.Struct):
        attributes = dict(zip(decoded.__struct_encode_fields__, decoded.__struct_fields__, strict=True))
        for name, part in raw.items():
            if name in attributes:
                yield from _find_unknown_fields(part, getattr(decoded, attributes[name]), f"{path}.{name}")
            elif name != decoded.__struct_config__.tag_field:
                yield f"{path}.{name}"
    elif isinstance(raw, dict) and isinstance(decoded, dict):
        for (key, part), value in zip(raw.items(), decoded.values(), strict=False):
            yield from _find_unknown_fields(part, value, f"{path}.{key}")
    elif isinstance(raw, list) and isinstance(decoded, tuple):
        for number, (part, value) in enumerate(zip(raw, decoded, strict=False)):
            yield from _find_unknown_fields(part, value, f"{path}[{number}]")


def _decode_frame_by_field(data: bytes) -> frames.Frame | frames.Unknown:
    """Decode a frame field by field, unpacking only the fields that this version supports.

    The rest of the frame is skipped and takes no memory.
    """
    reader = _create_unpacker(data)
    length = reader.read_array_header()
    kind = reader.unpack() if length else None
    if type(kind) is not int or kind < 0:
        raise ValueError("the encoded message must start with its numeric type tag")
    if kind not in _FRAMES:
        call = 0
        with suppress(ValueError):  # In an unknown frame, the second field may not be a call ID.
            call = reader.unpack() if length > 1 else 0
        return frames.Unknown(kind=kind, id=call if type(call) is int and 0 < call < 1 << 53 else 0)
    fields: list[object] = [kind]
    for name in _FRAMES[kind].__struct_fields__[: length - 1]:
        if name == "details":  # This is the only nested field. Decode it as a typed value, like a message body.
            start = reader.tell()
            reader.skip()
            fields.append(decode(Details, data[start : reader.tell()]))
        else:
            fields.append(reader.unpack())
    if length > len(fields):
        reader = _create_unpacker(data)
        reader.skip()
    if reader.tell() != len(data):
        raise ValueError("the encoded message is followed by extra bytes")
    return msgspec.convert(fields, _FRAMES[kind], builtin_types=_BINARY)


def _create_unpacker(data: bytes) -> msgpack.Unpacker:
    reader = msgpack.Unpacker(max_buffer_size=len(data), max_array_len=0, max_map_len=0)
    reader.feed(data)
    return reader


def _to_invalid_argument(name: str, error: Exception) -> InvalidArgument:
    if isinstance(error, RecursionError | msgpack.StackError):
        return InvalidArgument.at(name, "is nested too deeply")
    reason, _, location = (str(error) or "is truncated or malformed").partition(_AT)
    path = location.removesuffix("`").lstrip("$").lstrip(".")
    return InvalidArgument.at(f"{name}.{path}" if path else name, reason[:1].lower() + reason[1:200])


_FRAMES: dict[object, type[frames.Frame]] = {kind: prepare_type(frame) for frame, kind in _KINDS.items()}
