"""Formats metrics in the Prometheus text exposition format, version 0.0.4."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmbus.kit.messages.supervise import MetricFamily, MetricSample

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def format_prometheus_metrics(families: Iterable[MetricFamily]) -> str:
    return "".join(f"{line}\n" for family in families for line in _format_metric_family(family))


def _format_metric_family(family: MetricFamily) -> Iterator[str]:
    yield f"# HELP {family.name} {family.text}."
    yield f"# TYPE {family.name} {family.kind}"
    for sample in family.samples:
        yield f"{family.name}{sample.suffix}{_format_labels(family, sample)} {_format_number(sample.value)}"


def _format_labels(family: MetricFamily, sample: MetricSample) -> str:
    pairs = [*zip(family.labels, sample.labels, strict=True)]
    if sample.bound:
        pairs.append(("le", sample.bound))
    inside = ",".join(f'{name}="{_escape_label_value(value)}"' for name, value in pairs)
    return f"{{{inside}}}" if inside else ""


def _format_number(value: float) -> str:
    """Format a number with full precision, because counters can have many digits."""
    return str(int(value)) if value == int(value) else repr(float(value))


def _escape_label_value(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
