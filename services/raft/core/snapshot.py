"""The snapshot format: a header, the audit log, batches of objects, client sessions, and a trailer.

The trailer has the numbers of objects and sessions, which are used to check that the snapshot is complete.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from swarmbus.kit.state.audit import Block
from swarmbus.kit.state.sessions import ClientSession
from swarmbus.kit.state.state import FrozenState, State
from swarmbus.kit.state.transaction import Change
from swarmbus.raft.core.members import Configuration
from swarmbus.raft.core.schema_compatibility import Versions, outdated

PART_BYTES = 192 << 10
"""Target size of a batch of objects, chosen so that a part fits in a stream's flow control window."""
_CHANGE_BYTES = 80


class Part(msgspec.Struct, array_like=True, frozen=True):
    """Base class of a snapshot's parts."""


class Head(Part, tag=1, frozen=True):
    """The last log entry in the snapshot, and the membership at that entry."""

    index: int
    term: int
    version: int
    configuration: Configuration


class Objects(Part, tag=2, frozen=True):
    changes: tuple[Change, ...]


class AuditPart(Part, tag=5, frozen=True):
    """A block of the audit log. Blocks are in order, and precede the objects."""

    block: Block


class Sessions(Part, tag=3, frozen=True):
    """One client's cached transaction results."""

    session: ClientSession


class End(Part, tag=4, frozen=True):
    """The number of objects and sessions in the snapshot."""

    objects: int
    sessions: int


AnyPart = Head | AuditPart | Objects | Sessions | End

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyPart] = msgspec.msgpack.Decoder(AnyPart)


class BrokenSnapshot(Exception):
    """The parts don't form a complete snapshot."""


def encode_parts(head: Head, frozen: FrozenState, audit: Iterable[Block] = ()) -> Iterator[bytes]:
    yield _encoder.encode(head)
    for block in audit:
        yield _encoder.encode(AuditPart(block))
    batch: list[Change] = []
    size = objects = 0
    for change in frozen.changes():
        batch.append(change)
        size += _CHANGE_BYTES + len(change.object)
        objects += 1
        if size >= PART_BYTES:
            yield _encoder.encode(Objects(tuple(batch)))
            batch, size = [], 0
    if batch:
        yield _encoder.encode(Objects(tuple(batch)))
    for session in frozen.sessions:
        yield _encoder.encode(Sessions(session))
    yield _encoder.encode(End(objects, len(frozen.sessions)))


class Assembly:
    """Rebuilds the cluster state from the payloads of a snapshot, which must be added in order."""

    def __init__(self) -> None:
        self.head: Head | None = None
        self.state = State()
        self.audit: list[Block] = []
        self.whole = False
        self._versions = Versions()
        self._objects = 0
        self._sessions: list[ClientSession] = []

    def add(self, payload: bytes) -> None:
        """Add the next payload; raises BrokenSnapshot, or Outdated when a newer version wrote it."""
        try:
            part = _decoder.decode(payload)
        except msgspec.MsgspecError as error:
            if self._versions.is_behind:
                raise outdated("the snapshot", str(error)) from None
            raise BrokenSnapshot(str(error)) from error
        if self.whole or isinstance(part, Head) != (self.head is None):
            raise BrokenSnapshot(f"the Raft snapshot has an unexpected {type(part).__name__} part")
        match part:
            case Head():
                self.head = part
                self._versions.update_members(part.configuration)
            case AuditPart():
                self.audit.append(part.block)
            case Objects():
                if self._versions.is_behind:
                    self._versions.check("the snapshot", part.changes)
                self.state.absorb(0, part.changes, 0.0)
                self._objects += len(part.changes)
            case Sessions():
                self._sessions.append(part.session)
            case End():
                self._finish(part)

    def _finish(self, end: End) -> None:
        assert self.head is not None
        if (end.objects, end.sessions) != (self._objects, len(self._sessions)):
            raise BrokenSnapshot(
                "the Raft snapshot's contents don't match its trailer: "
                f"{self._objects} objects instead of {end.objects}"
            )
        self.state.absorb(self.head.version, (), 0.0)
        self.state.sessions.load(tuple(self._sessions))
        self.whole = True
