"""Idempotency: each write request has an ID, so that a client can find its outcome if the reply is lost.

A write request is executed at most once. A client that got no reply calls ``control.outcome``. After that call returns,
a request that wasn't executed never will be, even if it is still in flight.

Invariant: the request type of every write method inherits from ``Order``, which has the field for the ID.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from swarmbus.kit.messages.method import MANAGERS, Owner, declare_leader_call
from swarmbus.kit.model.value import Value

ATTEMPTS_MAX = 5
"""The maximum number of attempts to execute a write request that conflicts with concurrent changes.

Each attempt is a separate transaction.
"""

AHEAD_MAX = 200
"""The maximum difference in sequence number between a client's newest write request and its oldest unanswered one.

The store retains the outcomes of that many requests per client (see ``kit.state.sessions``).
"""

Sequence = Annotated[int, Meta(ge=0, lt=1 << 48)]


class Identity(NamedTuple):
    """Uniquely identifies a transaction, so that it is applied once even if it is proposed several times."""

    client: str
    sequence: int
    unanswered_from: int = 0
    """The client's oldest sequence number whose outcome may still be requested."""


class OrderId(Value):
    """Identifies one write request of one client."""

    client: Annotated[str, Meta(min_length=1, max_length=64)]
    """An ID that is unique to one run of a client process."""
    sequence: Sequence
    unanswered_from: Sequence = 0
    """The sequence number of the client's oldest request whose outcome it hasn't received.

    The outcomes of earlier requests don't need to be retained.
    """

    def identity(self, attempt: int) -> Identity:
        """Return the transaction identity for an attempt of this request. Attempts count from 0."""
        assert 0 <= attempt < ATTEMPTS_MAX
        return Identity(
            client=f"order/{self.client}",
            sequence=self.sequence * ATTEMPTS_MAX + attempt,
            unanswered_from=self.unanswered_from * ATTEMPTS_MAX,
        )


class Order(Value):
    """The fields that all write requests have in common."""

    order_id: OrderId | None = None
    """The ID of this write request. A request with an ID is never executed twice."""


class OutcomeRequest(Value):
    """Query whether a write request was executed, and prevent it from being executed later."""

    order_id: OrderId
    within_s: Annotated[float, Meta(ge=0)]
    """The maximum age, in seconds, that the write request can have at the time of the reply."""


class OutcomeReply(Value):
    """The outcome of a write request."""

    is_done: bool | None = False
    """Whether the request was executed.

    None if the outcome is no longer stored, because too many other clients have written since.
    """
    version: int = 0
    """The store version of the transaction that executed the request."""


OUTCOME = declare_leader_call("control.outcome", OutcomeRequest, OutcomeReply, Owner.DISPATCHER, MANAGERS)
