"""The protocol between the task supervisor daemon (taskd) and its client: length-prefixed JSON on a Unix stream socket.

A request is ``{"seq": n, "op": name, …}``. Its response has the same ``seq``, and either ``"result"`` or an ``"error"``
with a ``"kind"``. Responses may arrive in any order, because ``wait``, ``stop``, ``kill``, ``remove``, and ``stop_all``
respond only on completion. Every request can be repeated after a lost connection.

    version                           return taskd's version and capabilities
    start(spec)                       start a task, or return the state of the existing task with this ID
    inspect(id) · list(after)         return one task; return up to LIST_MAX tasks, ordered by ID
    wait(id)                          wait for the exit status
    signal(id, number)                signal the main process
    stop(id, grace_s, number)         send the stop signal (0: the spec's), then SIGKILL all processes
    kill(id) · remove(id)             SIGKILL all processes; remove also deletes the task and its directory
    await_log(id, segment, records)   wait for more index records, a later segment, or the task's exit
    stats(id)                         return resource usage
    reexec(executable, main)          exec a newer taskd; tasks_dir and socket give their current paths
    quit_when_empty                   exit as soon as no task is running
    stop_all(grace_s)                 stop and remove every task, then exit
"""

from __future__ import annotations

import errno
import json
import struct

from swarmbus.agent.taskd.records import Json, MalformedRecord, parse_json_object

PROTOCOL = 1
FRAME_BYTES_MAX = 1 << 20
LIST_MAX = 500
_LENGTH = struct.Struct("!I")

NOT_FOUND = "not-found"
INVALID = "invalid"
FAILED = "failed"
"""The error kind for a failed system call. The error's message has the reason."""
FULL = "full"
"""The error kind for an exhausted resource, which may be available again later."""
FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN})
"""The errors that mean a disk, a kernel table, or memory is exhausted."""


def encode_frame(message: Json) -> bytes:
    body = json.dumps(message, separators=(",", ":")).encode()
    if len(body) > FRAME_BYTES_MAX:
        raise MalformedRecord(
            f"cannot send the message: its size of {len(body)} bytes is over the limit of {FRAME_BYTES_MAX}"
        )
    return _LENGTH.pack(len(body)) + body


class FrameDecoder:
    """Splits a byte stream into messages. It buffers at most one frame plus one read."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Json]:
        """Add bytes, and return the messages that they complete. After MalformedRecord, the stream is unusable."""
        self._buffer += data
        messages: list[Json] = []
        while len(self._buffer) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer)
            if length > FRAME_BYTES_MAX:
                raise MalformedRecord(
                    f"received a frame whose size of {length} bytes is over the limit of {FRAME_BYTES_MAX}"
                )
            end = _LENGTH.size + length
            if len(self._buffer) < end:
                break
            messages.append(parse_json_object(bytes(self._buffer[_LENGTH.size : end])))
            del self._buffer[:end]
        return messages
