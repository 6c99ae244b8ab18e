"""Finds the work that crashes the runner process, so that it fails alone.

A crash interrupts all jobs. Work that was interrupted twice is a *suspect*. Suspects restart one at a time, and a job
that has outlasted its probation isn't blamed for a crash during the probation of another.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

PROBATION_S: Final = 20.0
SUSPECT_CRASHES: Final = 2
CRASHES_MAX: Final = 5
REMEMBERED_S: Final = 1800.0


class CrashHistory:
    def __init__(self) -> None:
        self._crashes: list[tuple[str, float]] = []

    def add_crash(self, started_at: Mapping[str, float], now: float) -> None:
        """Record a crash. ``started_at`` has the start time of each running job, by its key."""
        blamed = [key for key, start in started_at.items() if now - start < PROBATION_S] or started_at
        self._crashes = [crash for crash in self._crashes if now - crash[1] < REMEMBERED_S]
        self._crashes += ((key, now) for key in blamed)

    def is_suspect(self, key: str) -> bool:
        return self._count(key) >= SUSPECT_CRASHES

    def pop_failure(self, key: str) -> bool:
        """Return whether the work must fail. Undoing it then starts with a new count."""
        if has_failed := self._count(key) >= CRASHES_MAX:
            self._crashes = [crash for crash in self._crashes if crash[0] != key]
        return has_failed

    def _count(self, key: str) -> int:
        return sum(blamed == key for blamed, _ in self._crashes)
