"""Health check logic for all drivers: schedules a check's probes, and interprets their results. Does no I/O.

A probe runs every ``interval_s``, and ``retries`` consecutive failures make the task unhealthy.

A task that has never been healthy has a grace period, which is the check's start period or one interval, whichever is
longer. Failed probes that started during the grace period don't count toward ``retries``. Probes also run more often
during that time: the delay is a tenth of the task's age, from 50 ms up to ``start_interval_s``. A task therefore receives
traffic as soon as it is up, even if its interval is long. The delay is longer if the probe is slow or if many tasks are
starting, so that probes don't take the CPU from those tasks.
"""

from __future__ import annotations

from msgspec import Struct

from swarmbus.kit.model.specs import HealthCheck

EARLY_DELAY_MIN_S = 0.05
EARLY_DELAY_SHARE = 0.1
"""The delay between early probes, as a fraction of the task's age."""
EARLY_PROBES_PER_S = 50
"""The rate of early probes that all starting tasks of a node share."""
THROTTLED_DELAY_FIRST_S = 0.25
"""Throttling extends a delay to at most the task's age plus this time, so the delays at most double."""
_DEFAULT = HealthCheck()


class ProbeTimerExpired(Struct, frozen=True):
    """Timer event: the time returned by ``deadline()`` has been reached."""


class ProbeResult(Struct, frozen=True):
    reason: str = ""
    """Why the probe failed, or empty if it passed."""
    starting_tasks: int = 1
    """The number of tasks on the node that are waiting for their first successful probe."""


class ProbeSkipped(Struct, frozen=True):
    """The container engine was unavailable, or a backup paused the task. This doesn't affect the task's health."""


Event = ProbeTimerExpired | ProbeResult | ProbeSkipped


class RunProbe(Struct, frozen=True):
    timeout_s: float


class Healthy(Struct, frozen=True):
    """A probe passed for the first time."""


class Unhealthy(Struct, frozen=True):
    """Too many consecutive probes failed."""

    reason: str


Action = RunProbe | Healthy | Unhealthy


class HealthCheckStateMachine:
    """The health check state machine of one task.

    Pass ``healthy=True`` for a task that was already running and healthy when this agent process took it over.
    """

    def __init__(self, check: HealthCheck, now: float, *, healthy: bool) -> None:
        self._interval_s = check.interval_s or _DEFAULT.interval_s
        self._timeout_s = check.timeout_s or _DEFAULT.timeout_s
        self._retries = check.retries or _DEFAULT.retries
        self._early_max_s = min(check.start_interval_s or _DEFAULT.start_interval_s, self._interval_s)
        self._started_at = now
        self._counts_from = now + max(check.start_period_s, self._interval_s)
        self.healthy = healthy
        """Whether any probe has passed."""
        self._failures = 0
        self._probe_started_at: float | None = None
        self._next_probe_at: float | None = now

    def deadline(self) -> float | None:
        """Return the monotonic time at which the caller must send a ``ProbeTimerExpired`` event, or None while a probe is in
        progress.
        """
        return self._next_probe_at

    def step(self, now: float, event: Event) -> list[Action]:
        """Process one event. ``now`` is monotonic time."""
        match event:
            case ProbeTimerExpired():
                if self._next_probe_at is None or now < self._next_probe_at:
                    return []
                self._next_probe_at, self._probe_started_at = None, now
                return [RunProbe(self._timeout_s)]
            case ProbeResult(reason):
                assert self._probe_started_at is not None, "a result must follow a probe"
                started_at, self._probe_started_at = self._probe_started_at, None
                return self._on_probe_failed(now, started_at, event) if reason else self._on_probe_succeeded(now)
            case ProbeSkipped():
                self._probe_started_at = None
                self._next_probe_at = now + self._early_max_s
                return []

    def _on_probe_succeeded(self, now: float) -> list[Action]:
        self._next_probe_at = now + self._interval_s
        self._failures = 0
        if self.healthy:
            return []
        self.healthy = True
        return [Healthy()]

    def _on_probe_failed(self, now: float, started_at: float, result: ProbeResult) -> list[Action]:
        if not self.healthy and started_at < self._counts_from:
            self._next_probe_at = now + self._compute_early_delay(now, now - started_at, result.starting_tasks)
            return []
        self._failures = min(self._failures + 1, self._retries)
        self._next_probe_at = now + self._interval_s
        return [Unhealthy(result.reason)] if self._failures >= self._retries else []

    def _compute_early_delay(self, now: float, probe_s: float, starting_tasks: int) -> float:
        age_s = now - self._started_at
        throttled_s = min(max(probe_s, starting_tasks / EARLY_PROBES_PER_S), age_s + THROTTLED_DELAY_FIRST_S)
        return min(max(EARLY_DELAY_MIN_S, age_s * EARLY_DELAY_SHARE, throttled_s), self._early_max_s)
