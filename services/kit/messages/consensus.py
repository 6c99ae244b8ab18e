"""Messages that Raft members exchange on the Raft port.

Raft protocol messages are one-way.

The ``message`` field is a msgpack array in the format that the raft process defines. The sender is always the
authenticated peer, and is never taken from a field.
"""

from __future__ import annotations

from swarmbus.kit.errors import Details, ErrorReason, Unavailable
from swarmbus.kit.messages.method import MANAGERS, Call, Cast, Feed, Owner
from swarmbus.kit.model.value import Value


class RaftMessage(Value):
    """One Raft protocol message."""

    message: bytes


class NotAMember(Value):
    """The receiver doesn't recognize the sender as a member."""

    reason: str
    removed: bool = False
    """Whether the sender is a former member that was removed."""


RAFT = Cast(name="consensus.raft", message=RaftMessage, owner=Owner.RAFT, roles=MANAGERS)
NOT_A_MEMBER = Cast(name="consensus.refused", message=NotAMember, owner=Owner.RAFT, roles=MANAGERS)


class Membership(Value):
    """A manager's view of the Raft membership, from which the receiver can detect its own removal."""

    configuration: bytes
    """The members and removed members, in the msgpack format that the raft process defines."""


COMPARE_MEMBERSHIP = Call(
    name="consensus.compare",
    request=Membership,
    reply=Membership,
    owner=Owner.RAFT,
    roles=MANAGERS,
    idempotent=True,
    timeout_s=2.0,
)
SUPERSEDED_REMEDY = "run `swarmctl why` on a manager of the new cluster"


def build_superseded_error() -> Unavailable:
    message = f"a new cluster was forced without this manager: {SUPERSEDED_REMEDY}"
    return Unavailable(message, Details(reason=ErrorReason.SUPERSEDED))


class SnapshotRequest(Value):
    """A request for a snapshot from a member that is too far behind to catch up from the log.

    To resume an interrupted transfer, set ``index`` to the index of the snapshot's last entry.
    """

    index: int = 0
    sequence: int = 0
    """The sequence number of the first chunk to send."""


class SnapshotChunk(Value):
    """One chunk of a snapshot. Chunks are sent in order."""

    index: int
    """The index of the snapshot's last entry. The chunks of a different snapshot restart at sequence 0."""
    sequence: int
    payload: bytes
    last: bool = False


SNAPSHOT = Feed(
    name="consensus.snapshot", request=SnapshotRequest, item=SnapshotChunk, owner=Owner.RAFT, roles=MANAGERS
)
