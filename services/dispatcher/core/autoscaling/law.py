"""The control law: converts a service's load to a number of replicas.

*Demand* is load divided by the target per task, so its unit is replicas. docs/internals/design/0034 explains the
constants, and tests/bench/scaling_law.py measures their effect.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import ceil, inf, sqrt
from typing import Final

from msgspec import Struct

BURST_S: Final = 2.0
BURST_FACTOR: Final = 1.3
BURST_SIGMAS: Final = 3.0
"""A burst is an average over ``BURST_S`` above ``BURST_FACTOR`` times the target, plus this many standard deviations."""
SUSTAINED_S: Final = 6.0
"""Demand that stays above ``BURST_FACTOR`` for this long is also a burst, however few requests there are."""
STABLE_S: Final = 30.0
"""The window for gradual changes, and the minimum time between two scale-ins."""
STABLE_MIN_S: Final = 10.0
"""The stable window restarts with each scale-out, and is used once it has this length."""
TOLERANCE: Final = 0.1
"""Gradual changes in demand, and scale-ins, of less than this fraction of the replicas are ignored."""
HEADROOM: Final = 1.5
"""During a backlog, the service gets this many times the tasks that would only keep up with new requests."""
STEP_MIN: Final = 4
"""The limits on scaling out always allow this many tasks more than are ready."""
DRAIN_S: Final = 300.0
"""No tasks are added for a backlog that will be gone within this time."""
_ROUNDING: Final = 1e-6


class Demand(Struct, frozen=True, gc=False):
    """One target's demand, in replicas."""

    current: float
    """The demand according to the latest reports."""
    mean: float
    """The average since the previous evaluation."""
    duration_s: float
    """The time since the previous evaluation."""
    requests_per_task: float = 0.0
    """The target if it is a number of requests, which varies randomly like a Poisson count. Otherwise, 0."""


class TargetScaler:
    """The recent demand of one of a service's targets."""

    __slots__ = ("_above_s", "_has_scaled_out", "_previous", "_stable", "_window_s", "is_bursting")

    def __init__(self, scale_down_delay_s: float) -> None:
        self._window_s = min(STABLE_S, scale_down_delay_s)
        self._stable: list[tuple[float, float]] = []
        """The duration and average demand of each evaluation in the stable window, oldest first."""
        self._previous: float | None = None
        self._above_s = 0.0
        self._has_scaled_out = False
        self.is_bursting = False
        """Whether the demand is so high that the caller should evaluate it every second."""

    def recommend_replicas(self, replicas: int, demand: Demand, find_limit: Callable[[], float]) -> int:
        """Return the replicas that this target needs. A result below ``replicas`` is subject to the scale-down delay.

        ``find_limit`` returns the most replicas that the service can use now. It is called only to scale out.
        """
        # Some gateways report a burst later than others, so a burst's further steps have a lower threshold.
        threshold = replicas * (1 + TOLERANCE if self._has_scaled_out else BURST_FACTOR)
        is_averaged = self._previous is not None and demand.requests_per_task
        weight = min(1.0, demand.duration_s / BURST_S) if is_averaged else 1.0
        burst = weight * demand.current + (1 - weight) * (self._previous or 0.0)
        self._previous = demand.current
        was_bursting, self.is_bursting = self.is_bursting, demand.current > threshold
        if not self.is_bursting:
            self._above_s, self._has_scaled_out = 0.0, False
        else:
            self._above_s += demand.duration_s if was_bursting else min(1.0, demand.duration_s)
        noise = BURST_SIGMAS * sqrt(replicas / demand.requests_per_task) if demand.requests_per_task else 0.0
        is_burst = self.is_bursting and (burst > threshold + noise or self._above_s >= SUSTAINED_S)

        # A backlog isn't lasting demand, so a burst is excluded from the stable average.
        stable, stable_s = self._add_to_window(demand.duration_s, replicas if is_burst else demand.mean)
        is_drift = stable_s >= min(self._window_s, STABLE_MIN_S) and stable > replicas * (1 + TOLERANCE)
        if is_burst or is_drift:
            return max(replicas, _round_up(min(burst if is_burst else stable, find_limit())))
        # The second term retains the replicas without which the recent load would have been a burst.
        return min(replicas, _round_up(max(stable * (1 + TOLERANCE), demand.mean / BURST_FACTOR)))

    def restart_window(self) -> None:
        """Discard the demand from before a scale-out, which was measured while the service was overloaded."""
        self._stable.clear()
        self._has_scaled_out = self.is_bursting
        self._above_s = 0.0

    def _add_to_window(self, duration_s: float, demand: float) -> tuple[float, float]:
        """Add a sample, and return the stable window's average and length."""
        samples = self._stable
        samples.append((duration_s, demand))
        total = total_s = 0.0
        for index in range(len(samples) - 1, -1, -1):
            sample_s, value = samples[index]
            total, total_s = total + sample_s * value, total_s + sample_s
            if total_s >= self._window_s:
                del samples[:index]
                break
        return (total / total_s if total_s else demand), total_s


class Throughput(Struct, frozen=True, gc=False):
    """A service's requests per second, and the tasks that are running, at one time."""

    at: float
    arrivals: float
    completions: float
    running: int


class BacklogLimiter:
    """Limits a scale-out for requests in flight to the tasks that the arrival rate needs.

    A backlog grows for as long as tasks take to start, so its size doesn't show how many tasks are missing. The
    throughput of an overloaded task does.
    """

    __slots__ = ("_samples",)

    def __init__(self) -> None:
        self._samples: list[Throughput] = []

    def compute_limit(self, latest: Throughput, backlog: float, lag_s: float) -> float:
        """Return the maximum number of replicas. A new task's work appears in the reports within ``lag_s``."""
        samples = self._samples = [*(each for each in self._samples if latest.at - lag_s < each.at < latest.at), latest]
        drain_rates = [each.completions - each.arrivals for each in samples]
        if max(drain_rates[-1], sum(drain_rates) / len(samples)) * DRAIN_S > max(0.0, backlog):
            return 0
        # Reports omit the work of the newest tasks, so each sample is a lower bound of a task's throughput.
        per_task = max((each.completions / each.running for each in samples if each.running), default=0.0)
        tasks_needed = latest.arrivals / per_task if per_task else inf
        return max(min(each.running for each in samples) + STEP_MIN, tasks_needed * HEADROOM)


class ScaleDownWindow:
    """The highest recommendation within the scale-down delay."""

    __slots__ = ("_delay_s", "_lowered_at", "_peaks")

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._peaks: deque[tuple[float, int]] = deque()
        """The time of each recommendation that is higher than all later ones, and its replicas."""
        self._lowered_at = -inf

    def record_recommendation(self, replicas: int, now: float) -> None:
        peaks = self._peaks
        while peaks and peaks[-1][1] <= replicas:
            peaks.pop()
        peaks.append((now, replicas))
        while len(peaks) > 1 and peaks[0][0] <= now - self._delay_s:
            peaks.popleft()

    def get_scale_in_time(self, replicas: int, minimum: int) -> float | None:
        """Return when the service scales in if its load doesn't rise, or None if its load is too high for that."""
        highest = max(minimum, replicas * (1 - TOLERANCE) + _ROUNDING)
        if replicas <= minimum or self._peaks[-1][1] > highest:
            return None
        held_at = max((at for at, peak in self._peaks if peak > highest), default=-inf)
        return max(held_at + self._delay_s, self._lowered_at + min(STABLE_S, self._delay_s))

    def choose_replicas(self, replicas: int, minimum: int, now: float) -> int:
        """Return the number to scale in to, or ``replicas`` if it is too early or the step would be too small."""
        at = self.get_scale_in_time(replicas, minimum)
        if at is None or now < at:
            return replicas
        self._lowered_at = now
        return max(minimum, self._peaks[0][1])


def _round_up(demand: float) -> int:
    return ceil(demand - _ROUNDING)
