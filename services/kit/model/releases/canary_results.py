"""The request for a check of a canary's ports, and its result."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service


class CheckOutcome(IntEnum):
    """The outcome of a canary's check. Among several outcomes, the highest decides."""

    SKIPPED = 0
    PASSED = 1
    UNCLEAR = 2
    """The check didn't pass, but doesn't prove that the canary is worse than the stable version."""
    FAILED = 3


class CheckResult(NamedTuple):
    outcome: CheckOutcome
    text: str


@dataclass(eq=False)
class CanaryCheck:
    """The loop's request for a check of a canary's ports. The shell that takes a request must set its result."""

    service: Service
    tasks: tuple[TaskId, ...]
    stable_task: TaskId | None
    requested_at: float
    is_taken: bool = False
    result: CheckResult | None = None
