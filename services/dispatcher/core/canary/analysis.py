"""Decides from the gateways' response counts whether a canary is worse than the stable version.

Gateways assign requests to a version at random. If the versions are equally good, a bad response therefore comes from
the canary with a probability equal to its share of the traffic, regardless of load and shared dependencies. Each check
sums the log-likelihood ratio of "the canary has ``FACTOR`` times as many bad responses" to "the versions are equal". A
score never falls below zero (a CUSUM test), so a late regression is detected as quickly as an early one.

The canary analysis design record explains the constants.
"""

from __future__ import annotations

from bisect import bisect_left
from enum import Enum
from math import log, sqrt

from swarmbus.kit.messages.service_load import ResponseCounts, ServiceTraffic
from swarmbus.kit.model.status.latency import BOUNDS_S, BUCKETS, estimate_quantile

FACTOR = 4.0
FAILURE_SCORE = 7.0
DOUBT_SCORE = 1.5
"""A step doesn't finish while a score is above this."""
GAIN_MAX = 1.5
"""The most that a score rises in one evaluation, so that a stall counts as one incident regardless of the load."""
ERROR_MARGIN = 0.0025
"""Added to the stable version's error ratio, so that smaller differences are ignored."""
CLIENT_ERROR_MARGIN, STABLE_MARGIN = 0.05, 0.01
"""The margins for 4xx responses, and for the stable version's errors compared with those before the release."""
RESPONSES_MIN = 300
"""The last step waits for this many canary responses. With fewer, the totals are judged in addition to the scores."""
SLOW_FACTOR, SLOW_MIN_S = 1.5, 0.025
"""A response is slow if it takes this multiple of the stable version's quantile, and at least this long."""
BASELINE_MIN = 50
"""The number of stable responses that are needed to judge latency."""
ALONE_SHARE = 0.9
"""Above this share, too little traffic reaches the stable version, so its earlier responses are the baseline."""
ASSUMED_LATENCY_S = 5.0
"""The p99 that is assumed for a stable version that has had no responses."""
ASSUMED_RESPONSES = 20
"""With no stable traffic to compare with, the stable version is assumed to have had 1 error in this many responses."""
MISSING_RATIO, MISSING_WEIGHT = 0.05, 1 / 3
"""A hanging canary returns this part of its expected responses. Every response affects this check, and not only rare
bad ones, so the check needs three times the evidence to avoid false alarms."""
SHARE_WINDOW = 200
"""The approximate number of recent responses from which the canary's actual share is estimated."""


class Check(Enum):
    ERRORS = "errors"
    P50 = "p50"
    P99 = "p99"
    MISSING = "missing"
    CLIENT_ERRORS = "4xx"
    STABLE = "stable"


_LATENCY_CHECKS = ((Check.P50, 0.5, 0.05), (Check.P99, 0.99, 0.005))
"""Each latency check's quantile and margin."""
_SMALL_SAMPLE_MARGINS = ((Check.ERRORS, 2 * ERROR_MARGIN), (Check.CLIENT_ERRORS, 0.5))


class ResponseTotals:
    """The sum of one version's response counts."""

    def __init__(self) -> None:
        self.total = self.errors = self.client_errors = 0
        self.latencies = [0] * BUCKETS

    def add_counts(self, counts: ResponseCounts) -> None:
        self.total += counts.total
        self.errors += min(counts.errors, counts.total)
        self.client_errors += min(counts.client_errors, counts.total)
        for bucket, count in counts.latencies.items():
            self.latencies[bucket] += count

    def add_totals(self, other: ResponseTotals) -> None:
        self.total += other.total
        self.errors += other.errors
        self.client_errors += other.client_errors
        self.latencies = [own + more for own, more in zip(self.latencies, other.latencies, strict=True)]

    def count_bad(self, check: Check) -> int:
        return self.client_errors if check is Check.CLIENT_ERRORS else self.errors

    def format_errors(self) -> str:
        percent = 100 * self.errors / max(1, self.total)
        return "<0.1%" if 0 < percent < 0.05 else f"{round(percent, 1):g}%"

    def format_quantile(self, quantile: float) -> str:
        if not any(self.latencies):
            return "unknown"
        seconds = estimate_quantile(self.latencies, quantile)
        return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1000:.0f} ms"


class _Sample:
    """The responses of both versions during one period."""

    def __init__(self) -> None:
        self.stable, self.canary = ResponseTotals(), ResponseTotals()
        self.arrivals = 0
        self.responses = 0
        """The responses that clients received, including those that aren't attributed to a version."""
        self.weighted_share = 0.0
        """The sum of each row's configured share times its weight."""
        self.weight = 0


class CanaryAnalysis:
    """The evidence about one canary. Add rows as they arrive, and call ``evaluate`` once per report interval."""

    def __init__(self, *, is_sticky: bool, baseline_error_ratio: float | None) -> None:
        """``is_sticky`` means that clients keep their version. ``baseline_error_ratio`` is from before the release."""
        self.is_sticky = is_sticky
        self._baseline_error_ratio = baseline_error_ratio
        self.stable, self.canary = ResponseTotals(), ResponseTotals()
        self.scores = dict.fromkeys(Check, 0.0)
        self._evidence = {check: _Sample() for check in Check}
        """The responses since each score was last zero. Messages quote them, because totals hide a late regression."""
        self._pending = _Sample()
        self._accepted = dict.fromkeys((Check.CLIENT_ERRORS, Check.STABLE), 0.0)
        """The ratios of bad responses with which a user has continued the release."""
        self._recent_total = self._recent_canary = self._recent_expected = 0.0
        self._percent = 0.0
        self._stable_at_share = ResponseTotals()
        """The stable responses since the share last changed, which is when sticky clients change their version."""

    @property
    def is_in_doubt(self) -> bool:
        return self.find_doubt() is not None

    def find_doubt(self) -> Check | None:
        """Return a check that has evidence of harm, even if that isn't enough for a rollback."""
        if 0 < self.canary.total < RESPONSES_MIN:
            for check, margin in _SMALL_SAMPLE_MARGINS:
                before = self._accepted.get(check, self._baseline_error_ratio) or 0.0
                expected = self.canary.total * max(before, self.stable.count_bad(check) / max(1, self.stable.total))
                if (
                    self.canary.count_bad(check)
                    > expected + max(expected, 2 * sqrt(expected)) + margin * self.canary.total
                ):
                    return check
        # One burst of stable errors counts, because a service with little traffic may provide no second one.
        burst = Check.STABLE if self.scores[Check.STABLE] >= GAIN_MAX else None
        return next((check for check, score in self.scores.items() if score > DOUBT_SCORE), burst)

    def add_row(self, row: ServiceTraffic) -> None:
        versions, pending = row.versions, self._pending
        assert versions is not None, "the caller passes only rows of this canary"
        if versions.percent != self._percent:
            self._percent, self._stable_at_share = versions.percent, ResponseTotals()
            # The responses at a lower share would make the canary's normal part of the bad responses look excessive.
            self._recent_total = self._recent_canary = self._recent_expected = 0.0
        if self.is_sticky:
            self._stable_at_share.add_counts(versions.stable)
        pending.stable.add_counts(versions.stable)
        if versions.percent == 0:
            return
        pending.canary.add_counts(versions.canary)
        pending.arrivals += row.arrivals
        pending.responses += row.responses.total
        weight = max(1, versions.stable.total + versions.canary.total)
        pending.weighted_share += versions.percent / 100 * weight
        pending.weight += weight

    def discard_evidence(self, *, is_accepted: bool = False) -> None:
        """Reset the scores, because a node may have caused the bad responses, or because a user has accepted them."""
        if is_accepted:
            for check in self._accepted:
                if self.scores[check] > DOUBT_SCORE or check is self.find_doubt():
                    bad = self._get_evidence(check)[check is Check.STABLE]
                    self._accepted[check] = bad.count_bad(check) / max(1, bad.total)
        self.canary = ResponseTotals()
        self.scores = dict.fromkeys(Check, 0.0)
        self._evidence = {check: _Sample() for check in Check}
        self._pending = _Sample()

    def evaluate(self, *, warm_s: float, periods: int = 1) -> Check | None:
        """Score the rows that were added since the last call, and return the check that failed, if any.

        ``warm_s`` is the time since the canary tasks finished warming up, and is negative until then. ``periods`` is
        the number of report intervals that the rows cover.
        """
        sample, self._pending = self._pending, _Sample()
        gains = self._compute_gains(sample, warm_s) if sample.weight else {}
        for check, gain in (gains | {Check.STABLE: self._compute_stable_gain(sample)}).items():
            self.scores[check] = max(0.0, self.scores[check] + min(gain, GAIN_MAX * periods))
            if self.scores[check] == 0:
                self._evidence[check] = _Sample()
            else:
                self._evidence[check].stable.add_totals(sample.stable)
                self._evidence[check].canary.add_totals(sample.canary)
                self._evidence[check].arrivals += sample.arrivals
        self.stable.add_totals(sample.stable)
        self.canary.add_totals(sample.canary)
        return next((check for check in gains if self.scores[check] >= FAILURE_SCORE), None)

    def _compute_stable_gain(self, sample: _Sample) -> float:
        """Compare the stable version's errors with those before the release. This check causes doubt, but never fails."""
        before = 1 / ASSUMED_RESPONSES if self._baseline_error_ratio is None else self._baseline_error_ratio
        total = sample.stable.total + self.is_sticky * sample.canary.total  # A failing client stays with its version.
        expected = total * (STABLE_MARGIN + max(before, self._accepted[Check.STABLE]))
        gain = sample.stable.errors * log(FACTOR) - (FACTOR - 1) * expected
        return min(gain, FAILURE_SCORE - self.scores[Check.STABLE])  # The doubt ends soon after a shared outage.

    def _compute_gains(self, sample: _Sample, warm_s: float) -> dict[Check, float]:
        stable, canary = sample.stable, sample.canary
        configured = sample.weighted_share / sample.weight
        share = self._estimate_share(configured, sample)
        is_alone = share > ALONE_SHARE
        if is_alone:
            share = 0.5  # The canary's responses are compared with the same number of earlier stable responses.
            stable_bad = canary.total * (ERROR_MARGIN + self._estimate_stable_error_ratio())
            stable_4xx = canary.total * (self.stable.client_errors + 1) / (self.stable.total + ASSUMED_RESPONSES)
        else:
            stable_bad = stable.errors + ERROR_MARGIN * stable.total + self._count_moved_errors(sample, share)
            stable_4xx = stable.client_errors
        gains = {Check.ERRORS: _compute_gain(canary.errors, stable_bad, share)}
        compared = canary if is_alone else stable
        stable_4xx += (CLIENT_ERROR_MARGIN + self._accepted[Check.CLIENT_ERRORS]) * compared.total
        gains[Check.CLIENT_ERRORS] = _compute_gain(canary.client_errors, stable_4xx, share)
        if warm_s < 0:
            return gains
        measured = sum(self.stable.latencies)
        if measured >= BASELINE_MIN:
            for check, quantile, margin in _LATENCY_CHECKS:
                slow_s = max(SLOW_MIN_S, SLOW_FACTOR * estimate_quantile(self.stable.latencies, quantile))
                first = bisect_left(BOUNDS_S, slow_s) + 1
                if is_alone:
                    stable_bad = canary.total * (margin + (sum(self.stable.latencies[first:]) + 1) / measured)
                else:
                    stable_bad = sum(stable.latencies[first:]) + margin * stable.total
                gains[check] = _compute_gain(sum(canary.latencies[first:]), stable_bad, share)
        # Responses lag behind requests, so wait until even slow ones are due, as with long polling.
        slowest_s = estimate_quantile(self.stable.latencies, 0.99) if measured else ASSUMED_LATENCY_S
        if warm_s < slowest_s:
            return gains
        if is_alone:
            gain = sample.responses * log(MISSING_RATIO) + sample.arrivals * (1 - MISSING_RATIO)
            # Without stable responses to compare with, rising load looks like a hang until the first responses are due.
            gains[Check.MISSING] = min(MISSING_WEIGHT * gain, GAIN_MAX / max(1.0, slowest_s))
        elif not self.is_sticky:
            total = stable.total + canary.total
            gain = canary.total * log(MISSING_RATIO) - total * log(1 - configured * (1 - MISSING_RATIO))
            gains[Check.MISSING] = MISSING_WEIGHT * gain
        return gains

    def _estimate_share(self, configured: float, sample: _Sample) -> float:
        """Return the canary's share of the responses.

        It differs from the configured share if clients keep their version, or if the stable tasks are unavailable.
        """
        total = sample.stable.total + sample.canary.total
        decay = SHARE_WINDOW / (SHARE_WINDOW + total)
        self._recent_total = self._recent_total * decay + total
        self._recent_canary = self._recent_canary * decay + sample.canary.total
        self._recent_expected = self._recent_expected * decay + configured * total
        excess = self._recent_canary - self._recent_expected
        noise = 3 * sqrt(self._recent_expected * (1 - configured))
        is_explained = -noise <= excess <= 0 if self.is_sticky else excess <= noise + 3
        return configured if is_explained or not self._recent_total else self._recent_canary / self._recent_total

    def _estimate_stable_error_ratio(self) -> float:
        if self.stable.total < BASELINE_MIN and self._baseline_error_ratio is not None:
            return self._baseline_error_ratio
        return (self.stable.errors + 1) / (self.stable.total + ASSUMED_RESPONSES)

    def _count_moved_errors(self, sample: _Sample, share: float) -> float:
        """Return the stable errors that would offset the errors that sticky clients took with them to the canary.

        A client that repeats a failing request makes its version look worse, but the service as a whole has no more
        errors than before the release.
        """
        if not self.is_sticky or not self._baseline_error_ratio or share == 0:
            return 0.0
        total = sample.stable.total + sample.canary.total
        stable_ratio = self._stable_at_share.errors / max(1, self._stable_at_share.total)
        return max(0.0, self._baseline_error_ratio - stable_ratio) * total * (1 - share) / share

    # -- descriptions

    def _get_evidence(self, check: Check) -> tuple[ResponseTotals, ResponseTotals]:
        """Return the canary's and the stable version's responses on which a check's result is based."""
        evidence = self._evidence[check]
        if self.scores[check] <= DOUBT_SCORE:
            return self.canary, self.stable
        return evidence.canary, evidence.stable if evidence.stable.total else self.stable

    def describe_failure(self, check: Check) -> str:
        evidence, (canary, stable) = self._evidence[check], self._get_evidence(check)
        if check is Check.MISSING:
            among = f"while stable returned {stable.total:,}" if evidence.stable.total else None
            return f"it returned {canary.total:,} responses {among or f'to {evidence.arrivals:,} requests'}"
        if check is Check.STABLE:
            return f"{stable.errors:,} of {stable.total:,} requests to the stable version failed during the release"
        if quantile := next((quantile for each, quantile, _ in _LATENCY_CHECKS if each is check), None):
            own = f"{check.value} {canary.format_quantile(quantile)} in {canary.total:,} responses"
            other = f"{stable.format_quantile(quantile)} in {stable.total:,}"
        else:
            how = " with a 4xx status or timed out" if check is Check.CLIENT_ERRORS else ""
            own = f"{canary.count_bad(check):,} of {canary.total:,} requests failed{how}"
            other = f"{stable.count_bad(check):,} of {stable.total:,}"
        return f"{own}, stable {other}" if stable.total else own

    def describe_totals(self) -> str:
        canary, stable = self.canary, self.stable
        if not canary.total:
            return "the canary has had no responses yet"
        own = f"canary {canary.format_errors()} errors"
        other = f"stable {stable.format_errors()}"
        if any(canary.latencies):
            own += f", p50 {canary.format_quantile(0.5)}, p99 {canary.format_quantile(0.99)}"
            other += f", {stable.format_quantile(0.5)}, {stable.format_quantile(0.99)}"
        return f"{own} in {canary.total:,} responses; {other if stable.total else 'stable has had no responses'}"


def _compute_gain(canary_bad: float, stable_bad: float, share: float) -> float:
    """Return the log-likelihood ratio that bad responses add to a score."""
    return canary_bad * log(FACTOR) - (canary_bad + stable_bad) * log(1 + (FACTOR - 1) * share)
