"""Chooses the pause between the snapshots of a release."""

from __future__ import annotations

from typing import Final

PAUSE_MIN_S: Final = 0.05
PAUSE_MAX_S: Final = 1.0
QUIET_RATIO: Final = 0.25
"""The pause as a fraction of the time since the last change, because one change usually follows another."""
COST_RATIO: Final = 3.0
"""The pause as a multiple of a snapshot's duration, so that a large stack doesn't take most of the leader's time."""
COST_PAUSE_MAX_S: Final = 10.0


class Pacing:
    def __init__(self) -> None:
        self._expected_at = 0.0
        self._changed_at = 0.0
        self._cost_s = 0.0

    def expect(self, at: float) -> None:
        """Record when the next snapshot starts."""
        self._expected_at = at

    def record(self, now: float, *, is_changed: bool) -> None:
        self._cost_s = max(0.0, now - self._expected_at)
        if is_changed:
            self._changed_at = now

    def get_pause(self, now: float, due_s: float | None = None) -> float:
        """Return the next pause. ``due_s`` is the time until the release can make progress, if it is known."""
        if due_s == 0:
            return 0.0
        quiet_s = min(PAUSE_MAX_S, QUIET_RATIO * (now - self._changed_at), PAUSE_MAX_S if due_s is None else due_s)
        return max(PAUSE_MIN_S, quiet_s, min(COST_PAUSE_MAX_S, COST_RATIO * self._cost_s))
