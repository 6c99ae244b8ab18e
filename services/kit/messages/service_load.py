"""The measurements of each service that nodes report to the leader: traffic, CPU and memory usage, and custom metrics.

A report can have thousands of rows, so the rows are sent as one byte string. ``input_limits.py`` doesn't check byte
strings; the types here limit every value when the rows are decoded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.status.latency import BUCKETS
from swarmbus.kit.model.value import Value

ROWS_MAX = 4000
"""The maximum number of rows in one report."""
METRIC_COMMANDS_MAX = 2000
"""The maximum number of metric commands on one node. Further commands don't run."""

Count = Annotated[int, Meta(ge=0, le=1 << 32)]
Amount = Annotated[float, Meta(ge=0, le=1 << 53)]


class ResponseCounts(Value, array_like=True):
    """The outcomes of requests, or of connections on a TCP port."""

    total: Count = 0
    errors: Count = 0
    """The number of 5xx statuses, including the gateway's own, of gRPC server errors, and of failed connections."""
    latencies: dict[Annotated[int, Meta(ge=0, lt=BUCKETS)], Count] = {}
    """The time to the response head: the count in each nonempty bucket of ``kit/model/status/latency.py``."""
    gateway_errors: Count = 0
    """The part of ``errors`` for which no task accepted the connection."""
    client_errors: Count = 0
    """The number of 4xx statuses and client timeouts, only in ``CanaryCounts``."""


class CanaryCounts(Value, array_like=True):
    """The attempts that a gateway sent to each version, including failed attempts that it then retried.

    Requests that chose their version with a header aren't counted.
    """

    version: Count
    """The ``Route.canary_version`` that the gateway used."""
    percent: Annotated[float, Meta(ge=0, le=100)]
    """The ``Route.canary_percent`` that the gateway used."""
    stable: ResponseCounts
    canary: ResponseCounts


class ServiceTraffic(Value, array_like=True):
    """A service's traffic on all of its ports, at the gateway that the clients connected to, during one report.

    A WebSocket or a connection to a TCP port counts as one request. ``no-wake`` paths aren't counted.
    """

    service_id: ServiceId
    arrivals: Count = 0
    completions: Count = 0
    request_seconds: Amount = 0.0
    """The time integral of the requests in flight. Divided by the report's duration, it is their average number."""
    responses: ResponseCounts = ResponseCounts()
    """The responses that clients received."""
    versions: CanaryCounts | None = None
    """Set during a canary release."""


class ServiceUsage(Value, array_like=True):
    """The total resource usage of a service's running tasks on one node, since the previous heartbeat."""

    service_id: ServiceId
    tasks: Count = 0
    """The number of tasks that were measured."""
    cpu_cores: Amount = 0.0
    memory_bytes: Amount = 0.0
    young_tasks: Count = 0
    """How many of ``tasks`` started less than 30 seconds ago. Their CPU usage includes their startup."""
    young_cpu_cores: Amount = 0.0
    """The part of ``cpu_cores`` that young tasks used."""


class MetricCommand(Value):
    """A command that a node runs periodically in one of its tasks. The command prints a number."""

    task_id: TaskId
    name: str
    command: str


class MetricValue(Value):
    """The latest result of a ``MetricCommand``."""

    task_id: TaskId
    name: str
    value: float = 0.0
    error: str = ""
    """Why the command produced no value. Empty if it succeeded."""


_TRAFFIC = msgspec.msgpack.Decoder(Annotated[list[ServiceTraffic], Meta(max_length=ROWS_MAX)])
_USAGE = msgspec.msgpack.Decoder(Annotated[list[ServiceUsage], Meta(max_length=ROWS_MAX)])


def pack_rows(rows: Sequence[ServiceTraffic] | Sequence[ServiceUsage]) -> bytes:
    return msgspec.msgpack.encode(rows) if rows else b""


def unpack_traffic(data: bytes) -> list[ServiceTraffic]:
    """Decode the rows of a traffic report. Raises InvalidArgument if a value is invalid or out of range."""
    return _unpack_rows(_TRAFFIC, data)


def unpack_usage(data: bytes) -> list[ServiceUsage]:
    """Decode the usage rows of a heartbeat. Raises InvalidArgument if a value is invalid or out of range."""
    return _unpack_rows(_USAGE, data)


def _unpack_rows[RowT](decoder: msgspec.msgpack.Decoder[list[RowT]], data: bytes) -> list[RowT]:
    try:
        return decoder.decode(data) if data else []
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"the report has invalid rows: {error}") from None
