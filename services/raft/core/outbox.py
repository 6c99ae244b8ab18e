"""Queues outgoing Raft messages. Appends are sent immediately, and all other messages wait until the log is synced.

Acknowledgments, votes, and vote requests report the state of this member's log, so that state must be on disk before
they are sent (hazard H6).
"""

from __future__ import annotations

from collections.abc import Callable

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.entries import InMemoryLog
from swarmbus.raft.core.messages import Ack, AnyMessage, Append


class InflightEntries:
    """Tracks the entries already sent to a peer, so that they aren't resent after every acknowledgment.

    On each acknowledgment, pysyncobj resends all later entries, including those still in flight. In measurements, this
    caused seven times as much traffic.

    Resending is unnecessary, because a link delivers messages in order and loses them only when the link itself is
    lost. Call ``reset`` when the link is lost, when the link rejects a message, and when the peer requests earlier
    entries.
    """

    def __init__(self, heartbeat_s: float) -> None:
        self._heartbeat_s = heartbeat_s
        self._term = 0
        self._up_to = 0
        self._commit = 0
        self._at = 0.0

    def reset(self) -> None:
        """Assume that the peer received none of the sent entries, so that they are sent again."""
        self._term = 0

    def drop_already_sent_entries(self, append: Append, log: InMemoryLog, now: float) -> Append | None:
        """Return the part of an append that this peer lacks, or None if it lacks nothing and no heartbeat is due."""
        prev_index, prev_term, entries = append.prev_index, append.prev_term, append.entries
        if self._term == append.term:
            entries = [entry for entry in entries if entry[1] > self._up_to] if entries else entries
            known_term = log.term_at(self._up_to)
            follows = not entries or entries[0][1] == self._up_to + 1
            if follows and known_term is not None:
                prev_index, prev_term = self._up_to, known_term
            else:
                entries = append.entries
            is_new = bool(entries) or append.commit_index != self._commit or append.rest_ms
            if not is_new and now - self._at < self._heartbeat_s:
                return None
        self._term = append.term
        self._up_to = entries[-1][1] if entries else prev_index
        self._commit = append.commit_index
        self._at = now
        return Append(
            term=append.term,
            commit_index=append.commit_index,
            prev_index=prev_index,
            prev_term=prev_term,
            entries=entries,
            rest_ms=append.rest_ms,
            is_unanimous=append.is_unanimous,
        )


Post = Callable[[NodeId, AnyMessage], bool]
"""Queues a message on a link, and returns False if the link rejected it."""


class Outbox:
    def __init__(self, log: InMemoryLog, post: Post, *, heartbeat_s: float) -> None:
        self._log = log
        self._post = post
        self._heartbeat_s = heartbeat_s
        self._windows: dict[NodeId, InflightEntries] = {}
        self._held: list[tuple[NodeId, AnyMessage]] = []
        self._acks: dict[NodeId, Ack] = {}

    def send_append(self, peer: NodeId, append: Append, now: float) -> bool:
        """Send the unsent part of an append. Return False if the link rejected it."""
        window = self._windows.get(peer)
        if window is None:
            window = self._windows[peer] = InflightEntries(self._heartbeat_s * 0.9)
        trimmed = window.drop_already_sent_entries(append, self._log, now)
        if trimmed is None:
            return True
        if self._post(peer, trimmed):
            return True
        window.reset()
        return False

    def hold_until_log_synced(self, peer: NodeId, message: AnyMessage) -> None:
        """Hold a message until the log is synced to disk.

        Of the successful acknowledgments for a peer, only the one with the highest term and index is sent.
        """
        if isinstance(message, Ack) and message.success:
            known = self._acks.get(peer)
            if known is None or (known.term, known.next_index) < (message.term, message.next_index):
                self._acks[peer] = message
        else:
            self._held.append((peer, message))

    def flush(self) -> None:
        """Send the held messages. The log must be durable."""
        held, self._held = self._held, []
        acks, self._acks = self._acks, {}
        for peer, message in (*held, *acks.items()):
            self._post(peer, message)

    def reset_inflight(self, peer: NodeId) -> None:
        """Assume that all in-flight messages to this peer are lost."""
        self._windows.pop(peer, None)
