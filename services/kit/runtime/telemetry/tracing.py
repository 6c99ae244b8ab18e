"""Traces users' calls across the processes that handle them. This is the only module that uses OpenTelemetry.

A call carries its trace context in ``Meta.cause``, and the bus calls ``tracer()`` on both ends.

Invariants:

- Without a configured collector, OpenTelemetry isn't imported, and tracing costs one comparison per call.
- An unresponsive collector doesn't delay any call.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

EXPORT_TIMEOUT_S = 2.0
ROOT_METHOD_PREFIXES = ("control.",)
"""Calls of these methods come from users, so they start a trace if they don't carry one.

Other calls only continue a trace.
"""

_tracer: Tracer | None = None


class Tracer:
    """Creates the spans of one process, and exports them to the collector in the background."""

    def __init__(self, process: str, endpoint: str) -> None:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter  # noqa: PLC0415
        from opentelemetry.sdk.resources import Resource  # noqa: PLC0415
        from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator  # noqa: PLC0415

        self._provider = TracerProvider(
            resource=Resource.create({"service.namespace": "swarmbus", "service.name": process}),
            shutdown_on_exit=False,
        )
        self._provider.add_span_processor(
            BatchSpanProcessor(OTLPSpanExporter(endpoint=endpoint, timeout=EXPORT_TIMEOUT_S))
        )
        self._spans = self._provider.get_tracer("swarmbus")
        self._propagator = TraceContextTextMapPropagator()

    def current_traceparent(self) -> str:
        """Return the W3C ``traceparent`` for an outgoing call, or an empty string outside a trace."""
        carrier: dict[str, str] = {}
        self._propagator.inject(carrier)
        return carrier.get("traceparent", "")

    @contextmanager
    def server_span(self, method: str, traceparent: str, node: str) -> Iterator[None]:
        """Run the block as a span of the caller's trace."""
        if not traceparent and not method.startswith(ROOT_METHOD_PREFIXES):
            yield
            return
        with self._spans.start_as_current_span(
            method,
            context=self._propagator.extract({"traceparent": traceparent}),
            attributes={"rpc.system": "swarmbus", "rpc.method": method, "swarmbus.caller": node},
        ):
            yield

    @contextmanager
    def root_span(self, name: str) -> Iterator[None]:
        """Run the block as a new trace."""
        with self._spans.start_as_current_span(name):
            yield

    def close(self) -> None:
        """Flush the remaining spans, with a short timeout."""
        self._provider.shutdown()


def get_process_tracer() -> Tracer | None:
    """Return this process's tracer, or None if tracing is disabled."""
    return _tracer


def configure_tracing(process: str, endpoint: str) -> None:
    """Enable tracing if a collector endpoint is set."""
    global _tracer  # noqa: PLW0603 - each process has one global tracer
    _tracer = Tracer(process, endpoint) if endpoint else None


def shut_down_tracing() -> None:
    global _tracer  # noqa: PLW0603
    if _tracer is not None:
        _tracer.close()
        _tracer = None
