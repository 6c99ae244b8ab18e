"""Splits long messages into parts. Each part is a message of the same type, with some of the entries of its lists.

A message therefore doesn't have to fit in one frame, a proxy can decode each part, and only one part is in memory at a
time. A reply is complete when the call ends. In a stream, each part has a field that indicates whether the message
continues (see ``Part``).

Invariant: joining the parts gives the original message, with its list entries in the same order.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, Iterable, Iterator
from functools import cache
from itertools import chain

import msgspec
from msgspec.structs import replace

from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages.method import Part
from swarmbus.kit.model.value import Value

PART_BYTES = 64 << 10
"""The target size of a part. A part is larger only if a single entry is.

Several parts of this size fit in a stream's flow control window.
"""

_encode = msgspec.msgpack.Encoder().encode


class MessageChunker[MessageT: Value]:
    """Packs the list entries of messages into evenly sized parts.

    The entries of a part are already encoded, so the only valid use of a part is to encode it.
    """

    def __init__(self) -> None:
        self._bare: MessageT | None = None
        """The message without its list entries."""
        self._entries: dict[str, list[msgspec.Raw]] = {}
        self._size = 0
        self._has_yielded = False

    def add(self, message: MessageT) -> Iterator[MessageT]:
        """Add a message, and yield the parts that are full."""
        lists = _get_list_fields(message)
        self._bare = bare = replace(message, **dict.fromkeys(lists, ()))
        for name, entries in lists.items():
            for entry in entries:
                data = _encode(entry)
                if self._entries and self._size + len(data) > PART_BYTES:
                    yield self._build_part(bare)
                self._entries.setdefault(name, []).append(msgspec.Raw(data))
                self._size += len(data)

    def finish(self) -> Iterator[MessageT]:
        """Yield the last part, if entries remain or no part has been yielded yet."""
        if self._bare is not None and (self._entries or not self._has_yielded):
            yield self._build_part(self._bare)

    def flush_partial(self) -> Iterator[MessageT]:
        """Yield the current part even if it is empty, which shows the receiver that the reply is still in progress."""
        if self._bare is not None:
            yield self._build_part(self._bare)

    def _build_part(self, bare: MessageT) -> MessageT:
        part = replace(bare, **self._entries)
        self._entries, self._size, self._has_yielded = {}, 0, True
        return part


def encode_in_parts(message: Value) -> Iterator[bytes]:
    """Yield a message as at least one encoded part. Every part includes the fields that aren't lists."""
    packer: MessageChunker[Value] = MessageChunker()
    yield from map(_encode, packer.add(message))
    yield from map(_encode, packer.finish())


def join_parts[MessageT: Value](parts: Iterable[MessageT]) -> MessageT:
    """Join parts into the original message. Raises Unavailable if the response ended before its first part."""
    all_parts = list(parts)
    if not all_parts:
        raise Unavailable("the streamed response ended before any data arrived")
    if len(all_parts) == 1:
        return all_parts[0]
    whole = {
        name: tuple(chain.from_iterable(getattr(part, name) for part in all_parts))
        for name in _get_list_fields(all_parts[0])
    }
    return replace(all_parts[-1], **whole)


def split_stream_message[PartT: Part](message: PartT) -> Iterator[PartT]:
    """Split a stream message into parts for encoding.

    Optional fields that aren't lists appear only in the last part.
    """
    field_names = {*_list_required_fields(type(message)), *_get_list_fields(message)}
    packer: MessageChunker[PartT] = MessageChunker()
    for part in packer.add(message):
        yield type(message)(more_follows=True, **{name: getattr(part, name) for name in field_names})
    yield from packer.finish()


async def join_stream_parts[PartT: Part](parts: AsyncIterable[PartT]) -> AsyncGenerator[PartT]:
    """Yield each message of a stream when its last part has arrived."""
    waiting: list[PartT] = []
    async for part in parts:
        waiting.append(part)
        if not part.more_follows:
            yield join_parts(waiting)
            waiting.clear()


def _get_list_fields(message: Value) -> dict[str, tuple[object, ...]]:
    return {name: value for name in message.__struct_fields__ if isinstance(value := getattr(message, name), tuple)}


@cache
def _list_required_fields(kind: type[Value]) -> list[str]:
    return [each.name for each in msgspec.structs.fields(kind) if each.required]
