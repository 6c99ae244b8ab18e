"""Defines the messages between Raft members: strictly typed msgpack arrays whose first element is the message type.

Only the raft process reads and writes them. Messages don't name their sender, which is the node that authenticated the
connection. All state that a response depends on is synced to disk before the response is sent (see ``durable``).
"""

from __future__ import annotations

from typing import Literal

import msgspec

from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.members import MemberRecord
from swarmbus.raft.core.stale_state_detection import ReportedState


class Message(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Base of all messages."""


class Hello(Message, tag=1, frozen=True):
    """Identifies the sender's log directory (``incarnation``) and current process (``run``), and reports its state.

    It is the first message on every connection, and is then repeated periodically.
    """

    incarnation: str
    run: str
    applied_index: int = 0
    version: int = 0
    """The state version at ``applied_index``."""
    supports_idle: bool = False
    """Always set. Without it, a 0.5.0 leader announces no idle periods in ``Append.rest_ms``."""
    memory: ReportedState | None = None
    """The sender's handshake counters and log positions, which are used to detect stale state.

    None if the sender's release doesn't record them.
    """
    wants_reply: bool = False
    """Whether the receiver should reply with a new Hello.

    The sender sets this if its own record of the receiver is newer than the state that the receiver last reported. That
    means either that the report is outdated or that the receiver has stale state.
    """
    is_member: bool = True
    """False while the sender is still joining."""
    sent_at: float = 0.0
    """The send time, on the sending process's clock."""
    forced_count: int | None = None
    """The number of forced new clusters in the sender's log, or None if its release doesn't report that."""


class Append(Message, tag=2, frozen=True):
    """The entries after ``prev_index``, or a heartbeat if there are none. Each entry is (command, index, term)."""

    term: int
    commit_index: int
    prev_index: int
    prev_term: int
    entries: list[tuple[bytes, int, int]]
    rest_ms: int = 0
    """How long the leader sends no heartbeats unless something changes.

    The follower's election timeout starts after this idle period.
    """
    is_unanimous: bool = False
    """Whether every member voted for this leader in this term."""


class Ack(Message, tag=3, frozen=True):
    """A response to Append. It includes the Raft term, so that a response from another term is ignored (hazard H4).

    An Ack is also sent to a candidate that requests a pre-vote for an outdated term, to report the current term.
    """

    term: int
    next_index: int
    reset: bool
    success: bool


class VoteRequest(Message, tag=4, frozen=True):
    """A candidate's request for a vote. ``transfer`` means that the leader requested this election."""

    term: int
    last_index: int
    last_term: int
    transfer: bool
    weighs: Literal[True]
    """The candidate checks its voters for stale state. Otherwise, a stale member's vote could elect it."""


class Vote(Message, tag=5, frozen=True):
    """A granted vote. A member that rejects a vote request sends no response."""

    term: int
    memory: ReportedState


class TimeoutNow(Message, tag=6, frozen=True):
    """The leader's request to start an election immediately (leadership transfer)."""

    term: int


class PreVoteRequest(Message, tag=7, frozen=True):
    """Checks whether the receiver would vote for the sender in ``term``. Changes no state."""

    term: int
    last_index: int
    last_term: int
    round: int
    weighs: Literal[True]


class PreVote(Message, tag=8, frozen=True):
    """A granted pre-vote for the given round."""

    round: int
    memory: ReportedState


class ReadPing(Message, tag=9, frozen=True):
    """Checks whether the receiver still accepts the sender as the leader of this term."""

    term: int
    round: int


class ReadPong(Message, tag=10, frozen=True):
    term: int
    round: int


class ReadIndexRequest(Message, tag=11, frozen=True):
    """A follower's request for a read index."""

    request_id: int


class ReadIndexReply(Message, tag=12, frozen=True):
    """The read index, or 0 if the leader couldn't confirm its leadership."""

    request_id: int
    index: int


class SnapshotRequired(Message, tag=13, frozen=True):
    """Instructs a follower to fetch the snapshot, because the leader has compacted the entries that the follower needs.

    This message also counts as a heartbeat.
    """

    term: int
    snapshot_index: int
    is_unanimous: bool = False


class Introduction(Message, tag=14, frozen=True):
    """Gives the receiver the address at which to reply to the sender. It is sent on every new connection.

    It is needed because a joining member has no member list yet, and other members may have an outdated one.
    """

    member: MemberRecord


AnyMessage = (
    Hello
    | Append
    | Ack
    | VoteRequest
    | Vote
    | TimeoutNow
    | PreVoteRequest
    | PreVote
    | ReadPing
    | ReadPong
    | ReadIndexRequest
    | ReadIndexReply
    | SnapshotRequired
    | Introduction
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyMessage] = msgspec.msgpack.Decoder(AnyMessage)


def encode(message: AnyMessage) -> bytes:
    return _encoder.encode(message)


def decode(data: bytes) -> AnyMessage:
    """Decode a message. Raises msgspec.DecodeError if the data is invalid."""
    return _decoder.decode(data)


def extract_log_entries(message: Append) -> list[Entry]:
    return [Entry._make(item) for item in message.entries]
