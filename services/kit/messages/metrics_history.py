"""Messages for the history of each service's traffic, resource usage, replicas, and custom metrics.

Part of the control API. Managers retain the history outside of the cluster store.
"""

from __future__ import annotations

from swarmbus.kit.messages.method import MANAGERS, Part, declare_leader_stream, declare_user_list
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.value import Value

HISTORY_MAX_S = 7 * 86_400.0
"""How long the history is retained."""
ALL_SERVICES_MAX_S = 300.0
"""The longest period that a request for all services can cover. This and the next limit bound a reply's size."""
NAMED_SERVICES_MAX = 100


class MetricsPoint(Value):
    """A service's averages over one step. A value of None wasn't measured, which is different from 0."""

    at: float
    """The start of the step, in seconds since the epoch."""
    requests_per_s: float | None = None
    """The rate of responses, or of connections on a TCP port."""
    errors_per_s: float | None = None
    """The rate of 5xx statuses and failed connections. They are included in ``requests_per_s``."""
    p50_s: float | None = None
    """The median time to the response head."""
    p95_s: float | None = None
    p99_s: float | None = None
    cpu_cores: float | None = None
    """The total of all tasks."""
    memory_bytes: float | None = None
    """The total of all tasks."""
    replicas: float | None = None
    """The number of running tasks."""
    metrics: dict[str, float] = {}
    """The values of the service's metric commands, by name."""


class MetricsMark(Value):
    """A change to a service that can explain a change in its metrics."""

    at: float
    kind: str
    """One of deploy, rollback, canary, or scale. Later releases can add others."""
    text: str = ""


class ServiceMetrics(Value):
    """The history of one service, oldest first."""

    service_id: ServiceId
    name: str
    step_s: float
    """The length of each point: 10 seconds for up to an hour, 5 minutes for up to a day, and otherwise an hour."""
    points: tuple[MetricsPoint, ...] = ()
    """Steps in which nothing was measured are omitted. The newest point can cover only a part of its step."""
    marks: tuple[MetricsMark, ...] = ()
    notice: str = ""
    """Why the history is missing or incomplete, if the cluster has reached its limit of series."""


class MetricsRequest(Value):
    """Request the recent history of services."""

    services: tuple[str, ...] = ()
    """IDs, names, or ID prefixes. Empty means all services, for a period of up to ``ALL_SERVICES_MAX_S``."""
    since_s: float = 3600.0
    """How far back the history starts, up to ``HISTORY_MAX_S``."""
    stale: bool = False


class MetricsReply(Value):
    """The history of each requested service."""

    services: tuple[ServiceMetrics, ...] = ()
    until: float = 0.0
    """The end of the requested period. It trails the current time by up to 22 seconds, while reports still arrive."""


class SeriesCopy(Value):
    """The newest points of one series, packed as in ``dispatcher/core/metrics/series.py``."""

    service_id: ServiceId
    metric: str = ""
    """The name of a custom metric, or empty for the service's own series."""
    end: int = 0
    """The first 10-second step since the epoch that the series doesn't cover."""
    rings: tuple[bytes, ...] = ()
    totals: tuple[bytes, ...] = ()
    marks: bytes = b""


class WatchHistory(Value):
    """Subscribe another manager to the leader's metrics history."""

    since: float = 0.0
    """The ``until`` of the last complete copy, or 0 for the whole history."""


class HistoryCopy(Part):
    """The points that the history has gained since the previous copy."""

    series: tuple[SeriesCopy, ...] = ()
    until: float = 0.0
    version: int = 0
    """In the last part, the version of the leader's store."""


METRICS = declare_user_list("control.metrics", MetricsRequest, MetricsReply)
WATCH_HISTORY = declare_leader_stream("metrics.watch", WatchHistory, HistoryCopy, MANAGERS)
