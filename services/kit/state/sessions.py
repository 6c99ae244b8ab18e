"""Exactly-once transactions: stores the result of each client's transactions, so that a retry isn't applied again.

A client numbers its transactions with sequence numbers, and its session holds their results. Sessions are part of the
replicated state. Results are evicted when the client acknowledges them or when there are too many. They are never
evicted by time, so every manager evicts the same entries.

Invariant: a client never sends a sequence number that is ``IN_FLIGHT_MAX`` or more above its oldest unacknowledged one.
The ``RESULTS_MAX`` most recently stored results therefore include every result that the client can still request,
regardless of the order in which the transactions were applied.
"""

from __future__ import annotations

from collections import OrderedDict

from msgspec import Struct, field

from swarmbus.kit.model.value import Value
from swarmbus.kit.state.transaction import TxResult

CLIENTS_MAX = 1024
"""Above this limit, the least recently used clients are evicted. A client is one run of one process."""
RESULTS_MAX = 2048
"""Maximum number of stored results per client."""
IN_FLIGHT_MAX = RESULTS_MAX // 2
"""Maximum distance between a client's newest sequence number and its oldest unacknowledged one."""


class ClientSession(Value):
    """One client's stored results, oldest first, in snapshot form."""

    client: str
    results: tuple[tuple[int, TxResult], ...]
    begins_at: int = 0
    """Transactions with lower sequence numbers have completed, and their results were evicted."""


class _ClientResultCache(Struct):
    results: OrderedDict[int, TxResult] = field(default_factory=OrderedDict)
    """Results by sequence number.

    This is an OrderedDict, because a plain dict would scan its deleted entries to find the oldest one.
    """
    begins_at: int = 0

    def store_result(self, sequence: int, result: TxResult, unanswered_from: int) -> None:
        results = self.results
        results[sequence] = result
        if unanswered_from > self.begins_at:
            self.begins_at = unanswered_from
        while (oldest := next(iter(results))) < self.begins_at and oldest != sequence:
            del results[oldest]
        if len(results) > RESULTS_MAX:
            del results[oldest]
            self.begins_at = max(self.begins_at, oldest + 1)


class ClientSessionTable:
    def __init__(self) -> None:
        self._clients: dict[str, _ClientResultCache] = {}

    @property
    def eviction_watermark(self) -> int:
        """A store version such that every client that wrote after it still has a session, or 0 if no session was
        evicted.
        """
        if len(self._clients) < CLIENTS_MAX:
            return 0
        oldest = next(iter(self._clients.values()))
        return next(reversed(oldest.results.values())).version

    def get_stored_result(self, client: str, sequence: int) -> TxResult | None:
        """Return a transaction's stored result, or None if it's new or was evicted."""
        session = self._clients.get(client)
        return None if session is None else session.results.get(sequence)

    def is_result_evicted(self, client: str, sequence: int) -> bool:
        """Return whether a transaction completed earlier and its result was evicted. It must not be applied again."""
        session = self._clients.get(client)
        return session is not None and sequence < session.begins_at

    def store_result(self, client: str, sequence: int, result: TxResult, unanswered_from: int = 0) -> None:
        """Store a result, and evict acknowledged results and those that exceed the limits."""
        session = self._clients.pop(client, None)
        if session is None:
            session = _ClientResultCache()
        self._clients[client] = session
        session.store_result(sequence, result, unanswered_from)
        if len(self._clients) > CLIENTS_MAX:
            del self._clients[next(iter(self._clients))]

    def dump(self) -> tuple[ClientSession, ...]:
        """Return all sessions, starting with the least recently used client."""
        return tuple(
            ClientSession(client=client, results=tuple(session.results.items()), begins_at=session.begins_at)
            for client, session in self._clients.items()
        )

    def load(self, dumped: tuple[ClientSession, ...]) -> None:
        self._clients = {
            entry.client: _ClientResultCache(OrderedDict(entry.results), entry.begins_at) for entry in dumped
        }
