"""The reported state of each site, and the rules that compare it with the responses to its visitors.

The model has no rule for a particular bug, and excuses only physical limits: a killed host drops its requests, and a
command that was interrupted or overlapped may or may not have taken effect.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from math import inf


class Rule(StrEnum):
    WRITES = "every acknowledged write is there, unless a command said that it would be lost"
    SUCCESS = "exit code 0 means that the change serves"
    REJECTION = "a rejection means that nothing changed"
    FAILURE = "a command fails only if something is wrong"
    SERVING = "a site serves again once its faults are over"
    DIAGNOSIS = "why names every broken site, and nothing healthy"
    BACKUP = "current means that a recovery returns the data"
    PROTECTION = "a protected site never answers a stranger"
    REQUESTS = "a release fails no request"
    REMEDY = "a printed remedy works"


class Intent(Enum):
    """What the user knows about a change before they make it."""

    GOOD = auto()
    BROKEN = auto()
    REFUSABLE = auto()
    """The change is harmless, but the product may explain why it can't make it."""


type Report = Callable[[Rule, str], None]
type Values = Mapping[str, object]


@dataclass
class Site:
    name: str
    url: str = ""
    """Empty while the application doesn't exist."""
    urls: set[str] = field(default_factory=set)
    """Every address that the user has been given."""
    possible: dict[str, set[object]] = field(default_factory=dict)
    """The values that each setting may have now."""
    past: dict[str, set[object]] = field(default_factory=dict)
    """Every working value that each setting was given."""
    undo: Values | None = None
    """The values that a rollback restores, if the user can know them."""
    writes: dict[str, float] = field(default_factory=dict)
    """The time at which each write was acknowledged."""
    failures: list[tuple[float, float, str]] = field(default_factory=list)
    """The start, the end, and the error of each request that failed since the last check."""
    outages: list[list[float]] = field(default_factory=list)
    """The start and the end of each period in which the user expects requests to fail."""
    leaks: int = 0
    """The number of responses to strangers since the last check."""
    has_uploads: bool = False
    was_rejected: bool = False

    def get(self, setting: str) -> object:
        return next(iter(self.possible.get(setting, ())), None)

    def record(self, changes: Values, *, is_certain: bool) -> None:
        for setting, value in changes.items():
            self.past.setdefault(setting, set()).add(value)
            self.possible[setting] = {value} | (set() if is_certain else self.possible.get(setting, {None}))

    def expect_any_past_value(self) -> None:
        """A remedy that rolls back can return to any version that has worked."""
        self.possible, self.undo = {setting: set(values) for setting, values in self.past.items()}, None

    def excuse_writes(self, start: float, prefix: str) -> None:
        """Forget the rows or the files since a time, because the user was told that they are lost."""
        for name, at in self.writes.copy().items():
            if at >= start and name.startswith(prefix):
                del self.writes[name]

    def compare(self, seen: Values, report: Report) -> None:
        """Check the settings that serve. Afterward, the model has them, so that one fault is reported once."""
        for setting, value in seen.items():
            if value not in (possible := self.possible.get(setting, {value})):
                rule = Rule.REJECTION if self.was_rejected else Rule.SUCCESS
                report(rule, f"{self.name} has {setting} {value!r}, instead of {' or '.join(map(repr, possible))}")
            self.record({setting: value}, is_certain=True)
        self.was_rejected = False

    def compare_writes(self, stored: list[str], read_at: float, rule: Rule, report: Report) -> None:
        if lost := sorted({name for name, at in self.writes.copy().items() if at < read_at} - {*stored}):
            report(rule, f"{self.name} has lost {len(lost)} writes, from {lost[0]} to {lost[-1]}")
        for name in lost:
            del self.writes[name]

    def expect_outage(self) -> None:
        self.outages.append([time.time(), inf])

    def compare_requests(self, report: Report) -> None:
        """End the expected outages, and check the requests that have failed outside them."""
        for outage in self.outages:
            outage[1] = min(outage[1], time.time())
        failures = [self.failures.pop(0) for _ in range(len(self.failures))]
        errors = [
            error
            for sent_at, failed_at, error in failures
            if not any(start <= failed_at and sent_at <= end for start, end in self.outages)
        ]
        if self.leaks:
            self.leaks = 0
            report(Rule.PROTECTION, f"{self.name} responded without a password during the step")
        if errors:
            report(Rule.REQUESTS, f"{len(errors)} requests to {self.name} failed: {errors[0]}")
