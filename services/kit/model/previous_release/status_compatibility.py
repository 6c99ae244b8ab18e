"""Omits the typed reasons that 0.5.0 can't handle. Readers then parse the status's text."""

from __future__ import annotations

from swarmbus.kit.model.status.reasons import Reason, ReasonCode

_UNKNOWN_CODES = frozenset(
    {
        ReasonCode.ADDRESS_CHANGED,
        ReasonCode.PORT_ACCESS_CHANGED,
        ReasonCode.DIRECTORY_LOST,
        ReasonCode.CONNECTIONS_OPEN,
        ReasonCode.STOPPED_FOR_BACKUP,
    }
)
"""The codes that 0.5.0 can't decode."""


def omit_unsupported_reason(reason: Reason | None) -> Reason | None:
    """Return a task's reason if it can be stored and sent while nodes and clients run 0.5.0, or else None."""
    if reason is None or reason.code in _UNKNOWN_CODES:
        return None
    # The web process of 0.5.0 hides a probe's response from anonymous clients only after the words "never healthy".
    quotes_response = reason.code is ReasonCode.NEVER_HEALTHY and reason.detail.startswith(("HTTP ", "received "))
    return None if quotes_response else reason
