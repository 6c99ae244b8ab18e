"""Checks the size of a service's spec before it's stored, and reports errors by spec field."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.specs import ServiceSpec

SPEC_BYTES_MAX = 780_000
"""The maximum encoded size of a service's spec.

The limit leaves space for a new service to be written twice in one transaction: as the service and as its task
template. After the ports are allocated, they appear three times in the service, with all of their hosts and paths.
"""

_encode = msgspec.msgpack.Encoder().encode


def spec_size_problems(spec: ServiceSpec) -> tuple[Problem, ...]:
    """Return a problem if a spec is too large. The problem identifies the largest field."""
    size = len(_encode(spec)) + estimate_endpoint_bytes(spec)
    return (
        ()
        if size <= SPEC_BYTES_MAX
        else (build_spec_too_large_problem(spec, f"{size:,} bytes, but the limit is {SPEC_BYTES_MAX:,}"),)
    )


def estimate_endpoint_bytes(spec: ServiceSpec, allocated: object = None) -> int:
    """Return the number of bytes by which a service grows when its ports are allocated."""
    return max(0, 2 * len(_encode(spec.endpoint)) - len(_encode(allocated)))


def build_spec_too_large_problem(spec: ServiceSpec, why: str) -> Problem:
    share, path = max((len(_encode(value)), path) for path, value in _list_spec_fields(spec))
    reason = f"is the largest part of service {spec.annotations.name!r}, which is too large ({why})"
    return Problem(path=path, reason=reason, value=f"{share:,} bytes", hint="pass large values as configs or secrets")


def _list_spec_fields(spec: ServiceSpec) -> Iterator[tuple[str, object]]:
    yield "annotations.labels", spec.annotations.labels
    for prefix, value in (("task.container", spec.task.container), ("task", spec.task), ("", spec)):
        for field in value.__struct_fields__:
            if field not in {"container", "task", "annotations"}:
                yield f"{prefix}.{field}".removeprefix("."), getattr(value, field)
