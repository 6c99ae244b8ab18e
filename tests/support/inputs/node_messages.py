"""The text of node statuses."""

from __future__ import annotations

from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason


def format_restarting_message(expected_by: float) -> str:
    """Return the status message for a node that is expected back at a wall-clock time."""
    return format_reason(Reason(code=ReasonCode.RESTARTING, expected_by=expected_by))
