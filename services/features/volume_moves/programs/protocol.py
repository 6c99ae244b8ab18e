"""The volume move protocol: MessagePack frames between a sender and a receiver, some followed by file content.

    sender                                  receiver
    Greeting                            ->
                                        <-  Answer (proves that it has the move's secret)
    Offer (proves the same)             ->
                                        <-  Known..., Ready
    one or more passes:
      File, Chunk..., FileEnd           ->  content, stored by the file's ID
      Drop                              ->
      Create                            ->  names and metadata, in depth-first order
      PassEnd                           ->
                                        <-  Ready
    Commit (after the last pass)        ->
                                        <-  Ready

The receiver can send Refused instead of Ready. After the Offer, both sides send Present as a heartbeat.

Greeting, Answer, Offer, and Refused must stay readable by every release, so that peers with different protocol versions
fail with a clear error.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator
from typing import Annotated, BinaryIO, Final

import msgspec
from msgspec import Meta, Struct

from swarmbus.kit.errors import DataLoss

VERSION: Final = 2
BLOCK_BYTES: Final = 64 * 1024
"""The unit in which changes are detected and sent."""
CHUNK_BYTES: Final = 16 * BLOCK_BYTES
"""The unit in which files are read."""
SUM_BYTES: Final = 16
ZERO_SUM: Final = bytes(SUM_BYTES)
"""Used as the checksum of a block of zeros, whatever its length."""
FRAME_BYTES_MAX: Final = 2 << 20
CHUNKS_PER_FRAME: Final = 4096
SALT_BYTES: Final = 16
SENDER: Final = "sender"
RECEIVER: Final = "receiver"
STREAM_BYTES: Final = 1 << 20
HEARTBEAT_INTERVAL_S: Final = 2.0

Count = Annotated[int, Meta(ge=0)]
FileId = tuple[int, int]
"""A file's device and inode number on the source node.

Matching files by this ID is only an optimization: if an inode number is reused, more blocks are sent.
"""
Timestamp = tuple[int, int]
"""Seconds and nanoseconds, stored separately because a single count of nanoseconds can exceed 64 bits."""


class VolumeDirectoryEntry(Struct, frozen=True, array_like=True):
    """A directory entry in a volume, with all the metadata that must match on the source and the destination."""

    depth: Count
    """The nesting level: 0 for the volume's root directory. An entry's parent is the most recent entry one level up."""
    name: bytes
    same_as: Count = 0
    """For a hard link to an earlier entry, the index of that entry in traversal order.

    The remaining fields are then unset.
    """
    mode: int = 0
    owner: tuple[int, int] = (0, 0)
    modification_time: Timestamp = (0, 0)
    link_target: bytes = b""
    device_number: int = 0
    extended_attributes: dict[bytes, bytes] = {}
    size: Count = 0
    content: bytes = b""
    """Digest of a regular file."""


class ReceivedFileState(Struct):
    """Describes the receiver's copy of a file.

    It determines which blocks are sent, and is never used for verification.
    """

    stamp: str = ""
    """The size and timestamps that the source file had before it was read."""
    is_sparse: bool = True
    sums: dict[int, bytes] = {}
    """Block checksums by chunk index. Chunks of zeros are omitted."""


class Greeting(Struct, frozen=True, tag=True):
    salt: bytes
    """Random bytes that are unique to this connection and are an input to both authentication proofs."""


class Answer(Struct, frozen=True, tag=True):
    salt: bytes
    proof: bytes
    version: int = 1


class Offer(Struct, frozen=True, tag=True):
    proof: bytes
    is_last: bool = False
    """Whether the tasks that use the volume are stopped, so that exactly one final transfer pass follows."""
    version: int = 1


class Known(Struct, frozen=True, tag=True):
    """Describes a file that the receiver already has. The checksums of a large file are spread over several frames."""

    id: FileId
    state: ReceivedFileState


class File(Struct, frozen=True, tag=True):
    """Starts a sequence of ``Chunk`` frames that update one file's content."""

    id: FileId
    size: Count
    is_sparse: bool


class Chunk(Struct, frozen=True, tag=True):
    """The new block checksums for one chunk of a file.

    The content of each changed block (see ``find_changed_blocks``) follows the frame, except for blocks that contain only
    zeros.
    """

    index: Count
    sums: bytes
    """Empty if the chunk has only zeros."""


class FileEnd(Struct, frozen=True, tag=True):
    stamp: str


class Drop(Struct, frozen=True, tag=True):
    """A file was deleted on the source."""

    id: FileId


class Create(Struct, frozen=True, tag=True):
    """Adds an entry to the tree that the receiver builds."""

    entry: VolumeDirectoryEntry
    file: FileId | None = None
    """The ID of a regular file's previously sent content. If None, the file is empty."""
    has_links: bool = False
    """Later entries can be hard links to this one."""
    access_time: Timestamp = (0, 0)
    """Copied but not compared, because reading can change it."""


class PassEnd(Struct, frozen=True, tag=True):
    needed_bytes: int = 0
    """Disk space that the receiver must have for the whole volume."""


class Commit(Struct, frozen=True, tag=True):
    """Confirms that the source didn't change during the final pass, so the receiver can install its verified copy."""


class Ready(Struct, frozen=True, tag=True):
    """The receiver has completed the previous step."""


class Present(Struct, frozen=True, tag=True):
    """A heartbeat."""


class Refused(Struct, frozen=True, tag=True):
    reason: str


Frame = (
    Greeting
    | Answer
    | Offer
    | Known
    | File
    | Chunk
    | FileEnd
    | Drop
    | Create
    | PassEnd
    | Commit
    | Ready
    | Present
    | Refused
)
_DECODER: Final = msgspec.msgpack.Decoder(Frame)
_ENCODER: Final = msgspec.msgpack.Encoder()


def send_frame(stream: BinaryIO, frame: Frame) -> None:
    """Send a frame with a single write, so that frames from two threads don't interleave."""
    data = _ENCODER.encode(frame)
    stream.write(len(data).to_bytes(4, "big") + data)


def receive_frame(stream: BinaryIO) -> Frame:
    """Return the next frame. Raises ConnectionError if the peer has disconnected, and DataLoss for an invalid frame."""
    size = int.from_bytes(read_exactly(stream, 4), "big")
    if size > FRAME_BYTES_MAX:
        raise DataLoss(
            f"the other node in the volume move sent a frame of {size} bytes, and the limit is {FRAME_BYTES_MAX}"
        )
    try:
        frame: Frame = _DECODER.decode(read_exactly(stream, size))
    except msgspec.MsgspecError as error:
        raise DataLoss(f"the other node in the volume move sent an invalid frame: {error}") from None
    return frame


def receive_non_heartbeat_frame(stream: BinaryIO) -> Frame:
    """Return the next frame that isn't a heartbeat."""
    while isinstance(frame := receive_frame(stream), Present):
        pass
    return frame


def read_exactly(stream: BinaryIO, size: int) -> bytes:
    data = stream.read(size)
    if len(data) < size:
        raise ConnectionResetError("the peer closed the connection during the volume move")
    return data


def compute_auth_hmac(secret: str, side: str, *salts: bytes) -> bytes:
    """Return the HMAC that proves knowledge of the secret for one side of one connection."""
    return hmac.digest(secret.encode(), b"|".join((side.encode(), *(salt.hex().encode() for salt in salts))), "sha256")


def get_block_checksum(sums: bytes, offset: int) -> bytes:
    """Return the checksum of the block at an offset in a chunk."""
    start = offset // BLOCK_BYTES * SUM_BYTES
    return sums[start : start + SUM_BYTES] or ZERO_SUM


def find_changed_blocks(old_sums: bytes, chunk: Chunk, file_size: int) -> Iterator[tuple[int, int, bool]]:
    """Yield the offset in the chunk and the length of each changed block, and whether the block has only zeros now."""
    chunk_size = min(CHUNK_BYTES, file_size - chunk.index * CHUNK_BYTES)
    for offset in range(0, chunk_size, BLOCK_BYTES):
        if (new := get_block_checksum(chunk.sums, offset)) != get_block_checksum(old_sums, offset):
            yield offset, min(BLOCK_BYTES, chunk_size - offset), new == ZERO_SUM


def format_version_mismatch(peer: str, version: int) -> str:
    """Return the error message for a peer with another protocol version."""
    return f"the {peer} node has move protocol {version} instead of {VERSION}: upgrade both nodes, then retry"
