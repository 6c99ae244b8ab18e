"""The latest values of the services' metric commands, for ``SERVICE.METRIC`` targets.

Invariant: there is at most one reading for each metric that a service's spec defines.
"""

from __future__ import annotations

from math import inf
from typing import Final

from swarmbus.kit.messages.service_load import MetricValue
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.view import StoreView

ERROR_LENGTH_MAX: Final = 300


class MetricReading(FrozenStruct):
    value: float = 0.0
    problem: str = ""
    """Why the metric has no current value, as a clause that follows its name. Empty if ``value`` is valid."""
    at: float = -inf
    """When the latest result arrived."""
    valid_at: float = -inf
    """When the latest value arrived."""
    positive_at: float = -inf
    """When the latest value above 0 arrived."""


_NO_READING: Final = MetricReading()


class MetricReadings:
    def __init__(self) -> None:
        self._readings: dict[ServiceId, dict[str, MetricReading]] = {}

    def record_value(self, service_id: ServiceId, result: MetricValue, now: float) -> bool:
        """Record a command's result, and return whether the metric has just risen above 0."""
        readings = self._readings.setdefault(service_id, {})
        old = readings.get(result.name, _NO_READING)
        value = 0.0 if result.error else max(0.0, result.value)
        readings[result.name] = MetricReading(
            value=value,
            problem=f"failed: {result.error[:ERROR_LENGTH_MAX]}" if result.error else "",
            at=now,
            valid_at=old.valid_at if result.error else now,
            positive_at=now if value else old.positive_at,
        )
        return value > 0 and not old.value

    def remove_unused(self, service_id: ServiceId, service: Service | None) -> None:
        """Remove the readings of the metrics that a service no longer defines."""
        readings = self._readings.pop(service_id, None)
        if readings and service is not None and service.spec.metrics:
            self._readings[service_id] = {name: each for name, each in readings.items() if name in service.spec.metrics}

    def find_reading(self, view: StoreView, metric: str, timeout_s: float, now: float) -> MetricReading:
        """Return the state of ``SERVICE.METRIC``. A value that is older than ``timeout_s`` is invalid."""
        service_name, _, name = metric.rpartition(".")
        source = view.find_service_by_name(service_name)
        if source is None:
            return MetricReading(problem=f"has no value: there is no service {service_name}")
        if name not in source.spec.metrics:
            return MetricReading(problem=f"has no value: service {service_name} doesn't define it")
        reading = self._readings.get(source.id, {}).get(name, _NO_READING)
        if now - reading.at <= timeout_s:
            return reading
        problem = f"has no recent value: no running task of service {service_name} reports it"
        return MetricReading(problem=problem, valid_at=reading.valid_at, positive_at=reading.positive_at)
