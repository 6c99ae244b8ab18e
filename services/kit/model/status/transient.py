"""Recognizes the errors after which a release or a stored operation continues."""

from __future__ import annotations

from swarmbus.kit import errors


def is_transient(error: errors.SwarmError) -> bool:
    """Return whether the cluster didn't respond. Such an error is retried."""
    return (
        isinstance(error, errors.Unavailable | errors.Cancelled)
        or bool(error.details.retry_ms)
        or error.details.reason == errors.ErrorReason.TIMED_OUT
    )


def is_lasting(error: errors.SwarmError) -> bool:
    """Return whether a stored operation's next attempt would fail too. That attempt uses the user's newest key."""
    return not (is_transient(error) or isinstance(error, errors.Unauthenticated))
