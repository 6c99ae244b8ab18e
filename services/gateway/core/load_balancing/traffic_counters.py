"""Counts each service's load and responses in one data plane worker, for the gateway's reports to the leader.

A request is counted by the worker that its client connected to, and not by a gateway that relays it. A WebSocket or a
connection to a TCP port is one request.

Invariants:

- Each request that starts has exactly one outcome and one completion, even if its route changes or is removed.
- During a canary release, each attempt to reach a task has one outcome, which counts toward that task's version.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, NamedTuple, Protocol

from swarmbus.gateway.core.load_balancing.latency import BUCKET_BY_REPORTED_BUCKET
from swarmbus.kit.model.status.latency import BOUNDS_S, BUCKETS

if TYPE_CHECKING:
    from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget

HALF_CLOSE_S = 0.1
"""A client that closes its side this soon after its request is assumed to be still waiting for the response."""
_CLIENT_ERROR_DIGIT, _SERVER_ERROR_DIGIT = b"45"
_GRPC_SERVER_ERRORS = frozenset({2, 4, 12, 13, 14, 15})
"""UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, and DATA_LOSS, as in OpenTelemetry."""


class TimeSource(Protocol):
    now: float
    """The time at the start of the current event loop iteration."""


class TrafficSample(NamedTuple):
    """A service's traffic since the previous sample. The outcomes have the format of ``OutcomeCounts.take``."""

    arrivals: int
    completions: int
    request_seconds: float
    responses: list[int]
    canary_version: int = 0
    canary_percent: float = 0.0
    stable: list[int] = []
    canary: list[int] = []
    gateway_errors: int = 0
    """The number of errors in ``responses`` for which no task accepted the connection."""


class OutcomeCounts:
    __slots__ = ("client_errors", "errors", "latencies", "untimed")

    def __init__(self) -> None:
        self.errors = self.client_errors = 0
        self.untimed = 0
        """The number of outcomes that have no latency: TCP connections and failed attempts."""
        self.latencies = [0] * BUCKETS

    def record(self, is_error: bool, seconds: float | None) -> None:
        self.errors += is_error
        if seconds is None:
            self.untimed += 1
        else:
            self.latencies[bisect_left(BOUNDS_S, seconds)] += 1

    def take(self) -> list[int]:
        """Return and reset the total, the errors, each latency bucket, and the client errors. Empty if all are 0."""
        # A gRPC status can arrive in a later sample than its response's head.
        total = max(self.untimed + sum(self.latencies), self.errors + self.client_errors)
        if not total:
            return []
        numbers = [total, self.errors, *self.latencies, self.client_errors]
        self.errors = self.client_errors = self.untimed = 0
        self.latencies = [0] * BUCKETS
        return numbers


class VersionCounts:
    """The attempts that were sent to each version during one step of a canary release."""

    __slots__ = ("by_version", "percent", "version")

    def __init__(self, version: int, percent: float) -> None:
        self.version = version
        self.percent = percent
        self.by_version = OutcomeCounts(), OutcomeCounts()
        """The counts of the stable version and of the canary, so that ``is_canary`` is the index."""


class TrafficCounters:
    """The traffic of one service, on all of its ports."""

    __slots__ = (
        "_sampled_in_flight",
        "completions",
        "gateway_errors",
        "in_flight",
        "responses",
        "time_sum",
        "versions",
    )

    def __init__(self) -> None:
        self.in_flight = self.completions = self.gateway_errors = self._sampled_in_flight = 0
        self.time_sum = 0.0
        """The sum of the completion times minus the sum of the start times, which integrates ``in_flight`` cheaply."""
        self.responses = OutcomeCounts()
        self.versions: VersionCounts | None = None

    def set_canary_step(self, version: int, percent: float) -> None:
        """Count the attempts of a new step. Version 0 means that no release is in progress."""
        if not version:
            self.versions = None
        elif self.versions is None or (self.versions.version, self.versions.percent) != (version, percent):
            self.versions = VersionCounts(version, percent)

    def take_sample(self, now: float) -> TrafficSample | None:
        """Return and reset the counts, or return None if no request was in flight since the previous sample."""
        in_flight, completions, versions = self.in_flight, self.completions, self.versions
        if not in_flight and not completions:
            return None
        arrivals = completions + in_flight - self._sampled_in_flight
        sample = TrafficSample(arrivals, completions, max(0.0, self.time_sum + in_flight * now), self.responses.take())
        sample, self.gateway_errors = sample._replace(gateway_errors=self.gateway_errors), 0
        self.completions, self._sampled_in_flight, self.time_sum = 0, in_flight, -in_flight * now
        if versions is None:
            return sample
        stable, canary = (counts.take() for counts in versions.by_version)
        return sample._replace(
            canary_version=versions.version, canary_percent=versions.percent, stable=stable, canary=canary
        )


class RequestMeter:
    """Measures the consecutive requests of one connection. Between requests, only ``start`` has an effect."""

    __slots__ = (
        "_attempt",
        "_is_compared",
        "_is_pending",
        "_sent_at",
        "_started_at",
        "_time",
        "_traffic",
        "reached_task",
    )

    def __init__(self, time: TimeSource) -> None:
        self._time = time
        self._traffic: TrafficCounters | None = None
        self._attempt: OutcomeCounts | None = None
        """The counts of the version whose response is awaited."""
        self._is_pending = self._is_compared = False
        self._started_at = self._sent_at = 0.0
        self.reached_task = True
        """Whether the request's latest attempt got as far as a task. If it didn't, an error is the gateway's own."""

    def start(self, traffic: TrafficCounters, is_compared: bool = True) -> None:
        """Count a new request. ``is_compared`` is false if the request selects its own version."""
        self._traffic, self._is_pending, self._is_compared = traffic, True, is_compared
        self.reached_task = False
        now = self._started_at = self._time.now
        traffic.in_flight += 1
        traffic.time_sum -= now

    def start_sent(self, traffic: TrafficCounters, target: BackendTarget, now: float) -> None:
        """Perform ``start`` and ``record_sent`` in one call, for the HTTP fast path."""
        self._traffic = traffic
        self._is_pending = self._is_compared = self.reached_task = True
        self._started_at = now
        traffic.in_flight += 1
        traffic.time_sum -= now
        if traffic.versions is not None:
            self._attempt, self._sent_at = traffic.versions.by_version[target.is_canary], now

    def finish_with_response(self, target: BackendTarget, status_digit: int, task_s: float) -> None:
        """Perform ``record_response`` and ``finish`` for a task's complete response, and record the task's latency."""
        bucket = bisect_left(BOUNDS_S, task_s)
        histogram = target.response_latency
        histogram.sum_s += task_s
        histogram.counts[BUCKET_BY_REPORTED_BUCKET[bucket]] += 1
        traffic, now = self._traffic, self._time.now
        if traffic is None:
            return
        if self._attempt is not None or status_digit == _SERVER_ERROR_DIGIT:
            self.record_response(
                status_digit == _SERVER_ERROR_DIGIT, is_client_error=status_digit == _CLIENT_ERROR_DIGIT
            )
        elif self._is_pending:  # The request started when it was forwarded, so ``task_s`` is also its latency.
            traffic.responses.latencies[bucket] += 1
            self._is_pending = False
        traffic.in_flight -= 1
        traffic.completions += 1
        traffic.time_sum += now
        self._traffic = None

    def record_sent(self, target: BackendTarget) -> None:
        """Record that the request is sent to a task. A version's latency starts here, so it excludes dialing."""
        has_versions = self._traffic is not None and self._traffic.versions is not None
        self._attempt = self._find_version_counts(target) if has_versions and self._is_pending else None
        self._sent_at, self.reached_task = self._time.now, True

    def record_failed_attempt(self, target: BackendTarget) -> None:
        """Record that a task refused or dropped the connection, whether or not the request is then retried."""
        self._attempt = None
        if (counts := self._find_version_counts(target)) is not None:
            counts.record(True, None)

    def record_response(self, is_error: bool, *, is_timed: bool = True, is_client_error: bool = False) -> None:
        """Record the request's outcome, unless it already has one."""
        if not self._is_pending or self._traffic is None:
            return
        now, self._is_pending = self._time.now, False
        self._traffic.responses.record(is_error, now - self._started_at if is_timed else None)
        if is_error and not self.reached_task:
            self._traffic.gateway_errors += 1
        if self._attempt is not None:
            self._attempt.record(is_error, now - self._sent_at if is_timed else None)
            self._attempt.client_errors += is_client_error
            self._attempt = None

    def record_grpc_error(self, target: BackendTarget, code: int) -> None:
        """Count a response whose head was recorded as a success like a 5xx or 4xx response."""
        if self._traffic is not None:
            self._traffic.responses.errors += code in _GRPC_SERVER_ERRORS
        if (counts := self._find_version_counts(target)) is not None:
            counts.errors += code in _GRPC_SERVER_ERRORS
            counts.client_errors += code not in _GRPC_SERVER_ERRORS

    def record_client_eof(self) -> None:
        """Record the wait of a client that has probably stopped waiting, although its request stays in flight."""
        if self._time.now - self._started_at >= HALF_CLOSE_S:
            self.record_response(is_error=False, is_client_error=True)  # The access log has status 499.

    def finish(self, *, is_timed: bool = True) -> None:
        """Count the request as completed. If it has no outcome, it is recorded with the time that its client waited."""
        traffic = self._traffic
        if traffic is None:
            return
        if self._is_pending:
            has_timed_out = is_timed and self._time.now - self._started_at >= HALF_CLOSE_S
            self.record_response(is_error=False, is_timed=is_timed, is_client_error=has_timed_out)
        traffic.in_flight -= 1
        traffic.completions += 1
        traffic.time_sum += self._time.now
        self._traffic = None

    def _find_version_counts(self, target: BackendTarget) -> OutcomeCounts | None:
        versions = self._traffic.versions if self._traffic is not None and self._is_compared else None
        return None if versions is None else versions.by_version[target.is_canary]
