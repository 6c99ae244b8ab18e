"""The frames of the bus protocol, version 1.

Each ZeroMQ frame is one msgpack array whose first element is a number that identifies the frame's kind. Kinds below 16
control the connection, and a receiver ignores unknown ones. Kinds from 16 on carry a call ID, and a receiver responds
to unknown ones with ``Unimplemented``.

Invariants:

- New fields are added only at the end, with a default. A receiver ignores unknown fields.
- Every field has a type and size limit here, so malformed data never reaches the code that handles frames.
"""

from typing import Annotated

from msgspec import Meta, Struct

from swarmbus.kit.errors import NO_DETAILS, Details

VERSION = 1
FIRST_CALL_KIND = 16
METHOD_CHARS_MAX = 128
TEXT_CHARS_MAX = 4096
"""Maximum length of a reason or error message. Longer text is truncated before it is sent."""
CERTIFICATE_BYTES_MAX = 64 << 10
META_BYTES_MAX = 64 << 10
BATCH_FRAMES_MAX = 64
HEADER_BYTES_MAX = 512
"""The maximum size of a frame's fields other than its body and metadata."""

CallId = Annotated[int, Meta(ge=1, lt=1 << 53)]
Small = Annotated[int, Meta(ge=0, lt=1 << 31)]
Name = Annotated[str, Meta(max_length=METHOD_CHARS_MAX)]
Text = Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]
Certificate = Annotated[bytes, Meta(max_length=CERTIFICATE_BYTES_MAX)]
MetaBytes = Annotated[bytes, Meta(max_length=META_BYTES_MAX)]


class Hello(Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The client's first frame, sent once: its supported versions and its identity."""

    version_low: Small
    version_high: Small
    certificate: Certificate = b""
    """The certificate chain in PEM format, leaf first.

    Empty on a local socket, and for a host that hasn't joined yet.
    """
    process: Name = ""


class Welcome(Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The listener's response: the selected version, its certificate, and its heartbeat and frame size settings."""

    version: Small
    certificate: Certificate = b""
    heartbeat_ms: Small = 0
    frame_bytes_max: Small = 0


class Goaway(Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Closes the connection.

    With code 0, calls in progress can finish, but new ones can't start. Any other code is an error, and the connection
    closes immediately.
    """

    code: Small
    reason: Text = ""


class Ping(Struct, frozen=True, array_like=True, gc=False, tag=4):
    """A liveness probe."""


class Pong(Struct, frozen=True, array_like=True, gc=False, tag=5):
    """The response to a Ping."""

    pause_ms: Small = 0
    """The time that a listener with many peers adds to the interval before the next ping."""


class CastFrame(Struct, frozen=True, array_like=True, gc=False, tag=6):
    """A one-way message."""

    method: Name
    meta: MetaBytes
    body: bytes


class Batch(Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Several frames combined into one.

    A peer is sent batches only after it has signaled support by sending a batch itself, which can be empty.
    """

    body: bytes
    """An encoded ``BatchBody``."""


class BatchBody(Struct, frozen=True, array_like=True, gc=False):
    frames: Annotated[list[bytes], Meta(max_length=BATCH_FRAMES_MAX)]
    """Encoded frames, in order. A batch can't contain a batch."""


class Request(Struct, frozen=True, array_like=True, gc=False, tag=16):
    """Starts a call or a stream.

    For a call, ``window`` is 0. For a stream, it is the initial flow control credit for the responses, in bytes.
    """

    id: CallId
    method: Name
    timeout_ms: Small
    """The time until the caller's deadline, in milliseconds, or 0 for no deadline."""
    window: Small
    meta: MetaBytes
    body: bytes


class Reply(Struct, frozen=True, array_like=True, gc=False, tag=17):
    id: CallId
    body: bytes


class ErrorFrame(Struct, frozen=True, array_like=True, gc=False, tag=18):
    """Ends a call or stream with an error."""

    id: CallId
    code: Small
    message: Text
    details: Details = NO_DETAILS


class Item(Struct, frozen=True, array_like=True, gc=False, tag=19):
    id: CallId
    body: bytes


class End(Struct, frozen=True, array_like=True, gc=False, tag=20):
    id: CallId


class Credit(Struct, frozen=True, array_like=True, gc=False, tag=21):
    """Grants the sender of a stream this many additional bytes of credit."""

    id: CallId
    credit: Small


class Cancel(Struct, frozen=True, array_like=True, gc=False, tag=22):
    """Cancels a call or stream. No more frames are sent for this ID."""

    id: CallId


Frame = (
    Hello
    | Welcome
    | Goaway
    | Ping
    | Pong
    | CastFrame
    | Batch
    | Request
    | Reply
    | ErrorFrame
    | Item
    | End
    | Credit
    | Cancel
)


class Unknown(Struct, frozen=True, gc=False):
    """A received frame of an unknown kind, from a newer peer. This class is never used for sending."""

    kind: int
    id: int
    """The call ID, or 0 if the frame has none."""
