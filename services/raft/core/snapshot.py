"""The snapshot format: a header, the audit log, batches of objects, client sessions, and a trailer.

The trailer has the numbers of objects and sessions, which are used to check that the snapshot is complete.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from swarmbus.kit.state.audit import AuditBlock
from swarmbus.kit.state.sessions import ClientSession
from swarmbus.kit.state.state import StateSnapshot, StoreState
from swarmbus.kit.state.transaction import StoredObjectChange
from swarmbus.raft.core.members import MembershipConfiguration
from swarmbus.raft.core.schema_compatibility import SchemaCompatibility, make_outdated_version_error

PART_BYTES = 192 << 10
"""Target size of a batch of objects, chosen so that a part fits in a stream's flow control window."""
_CHANGE_BYTES = 80


class SnapshotPart(msgspec.Struct, array_like=True, frozen=True):
    """Base class of a snapshot's parts."""


class Head(SnapshotPart, tag=1, frozen=True):
    """The last log entry in the snapshot, and the membership at that entry."""

    index: int
    term: int
    version: int
    configuration: MembershipConfiguration


class Objects(SnapshotPart, tag=2, frozen=True):
    changes: tuple[StoredObjectChange, ...]


class AuditPart(SnapshotPart, tag=5, frozen=True):
    """A block of the audit log. Blocks are in order, and precede the objects."""

    block: AuditBlock


class Sessions(SnapshotPart, tag=3, frozen=True):
    """One client's cached transaction results."""

    session: ClientSession


class End(SnapshotPart, tag=4, frozen=True):
    """The number of objects and sessions in the snapshot."""

    objects: int
    sessions: int


AnyPart = Head | AuditPart | Objects | Sessions | End

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyPart] = msgspec.msgpack.Decoder(AnyPart)


class CorruptSnapshotError(Exception):
    """The parts don't form a complete snapshot."""


def encode_parts(head: Head, frozen: StateSnapshot, audit: Iterable[AuditBlock]) -> Iterator[bytes]:
    yield _encoder.encode(head)
    for block in audit:
        yield _encoder.encode(AuditPart(block))
    batch: list[StoredObjectChange] = []
    size = objects = 0
    for change in frozen.iter_objects_as_creates():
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


class SnapshotAssembler:
    """Rebuilds the cluster state from the payloads of a snapshot, which must be added in order."""

    def __init__(self) -> None:
        self.head: Head | None = None
        self.state = StoreState()
        self.audit: list[AuditBlock] = []
        self.whole = False
        self._versions = SchemaCompatibility()
        self._objects = 0
        self._sessions: list[ClientSession] = []

    def add_payload(self, payload: bytes) -> None:
        """Add the next payload; raises CorruptSnapshotError, or Outdated when a newer version wrote it."""
        try:
            part = _decoder.decode(payload)
        except msgspec.MsgspecError as error:
            if self._versions.is_local_schema_outdated:
                raise make_outdated_version_error("the snapshot", str(error)) from None
            raise CorruptSnapshotError(str(error)) from error
        if self.whole or isinstance(part, Head) != (self.head is None):
            raise CorruptSnapshotError(f"the Raft snapshot has an unexpected {type(part).__name__} part")
        match part:
            case Head():
                self.head = part
                self._versions.update_members(part.configuration)
            case AuditPart():
                self.audit.append(part.block)
            case Objects():
                if self._versions.is_local_schema_outdated:
                    self._versions.check_changes_storable("the snapshot", part.changes)
                self.state.apply_committed_changes(0, part.changes, 0.0)
                self._objects += len(part.changes)
            case Sessions():
                self._sessions.append(part.session)
            case End():
                self._finish(part)

    def _finish(self, end: End) -> None:
        assert self.head is not None
        if (end.objects, end.sessions) != (self._objects, len(self._sessions)):
            raise CorruptSnapshotError(
                "the Raft snapshot's contents don't match its trailer: "
                f"{self._objects} objects instead of {end.objects}"
            )
        self.state.apply_committed_changes(self.head.version, (), 0.0)
        self.state.sessions.load(tuple(self._sessions))
        self.whole = True
