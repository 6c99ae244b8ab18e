"""Reads a service's error ratio from before its canary release from the metrics history."""

from __future__ import annotations

from swarmbus.dispatcher.core.canary.analysis import BASELINE_MIN
from swarmbus.dispatcher.core.metrics.history import MetricsHistory
from swarmbus.dispatcher.core.metrics.series import STEP_S
from swarmbus.kit.model.ids import ServiceId

WINDOWS_S = (60, 300)
"""The lowest ratio among these periods counts, so that a past outage doesn't excuse a canary's errors."""


def compute_baseline_error_ratio(history: MetricsHistory, service_id: ServiceId, before: float) -> float | None:
    """Return the share of errors among a service's responses before a time, or None if it had too few responses."""
    found = history.services.get(service_id)
    series = None if found is None else found.series.get("")
    if series is None:
        return None
    ratios = []
    for window_s in WINDOWS_S:
        points = [
            fields for _, fields in series.iter_points(0, int((before - window_s) // STEP_S), int(before // STEP_S))
        ]
        responses, errors = (STEP_S * sum(fields[index] or 0.0 for fields in points) for index in (0, 1))
        if responses >= BASELINE_MIN:
            ratios.append(errors / responses)
    return min(ratios, default=None)
