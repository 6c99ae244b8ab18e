"""Separates a service's size, which ``service scale`` changes, from the rest of its spec.

The size is the number of replicas, the autoscaling range, and whether autoscaling is suspended by a pinned count.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.scaling_specs import Autoscale
from swarmbus.kit.model.specs import Replicated, ReplicatedJob, ServiceSpec
from swarmbus.kit.model.typed_data.keys import ServiceKey
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, with_autoscale

_NO_TARGETS = Autoscale(max_replicas=1)


class DeclaredSize(Value):
    """The size in a process's stack file, while a size that a user chose overrides it. This type is stored."""

    replicas: int
    autoscale: Autoscale | None = None


DECLARED_SIZE_LABEL: Final = "swarmbus.declared-size"
DECLARED_SIZE: Final = ServiceKey(DECLARED_SIZE_LABEL, msgspec.json.Decoder(DeclaredSize))


def with_declared_size(spec: ServiceSpec) -> ServiceSpec:
    """Return a spec with the size of its stack file, if that was overridden."""
    if (size := DECLARED_SIZE.read(spec)) is None or not isinstance(spec.mode, Replicated):
        return spec
    return DECLARED_SIZE.write(replace(spec, mode=Replicated(replicas=size.replicas), autoscale=size.autoscale), None)


def record_declared_size(spec: ServiceSpec, declared: ServiceSpec) -> ServiceSpec:
    """Return a spec whose size deployments retain for as long as their stack file has the size of ``declared``."""
    if is_same_size(spec, declared) or not isinstance(declared.mode, Replicated):
        return DECLARED_SIZE.write(spec, None)
    return DECLARED_SIZE.write(spec, DeclaredSize(replicas=declared.mode.replicas, autoscale=declared.autoscale))


def is_same_except_size(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs are equal, or differ only in their size."""
    return _without_size(old) == _without_size(new)


def is_same_size(old: ServiceSpec, new: ServiceSpec) -> bool:
    return _get_size(old) == _get_size(new)


def with_size_of(spec: ServiceSpec, source: ServiceSpec) -> ServiceSpec:
    """Return ``spec`` with the size of ``source``. It keeps its own autoscaling targets, if it has any."""
    own, wanted = spec.autoscale, get_active_autoscale(source)
    if isinstance(spec.mode, ReplicatedJob) and isinstance(source.mode, ReplicatedJob):
        return replace(spec, mode=replace(source.mode, schedule=spec.mode.schedule))
    if not isinstance(source.mode, Replicated):
        return spec
    spec = DECLARED_SIZE.write(spec, DECLARED_SIZE.read(source))
    if wanted is None:
        return replace(spec, mode=source.mode, autoscale=None if own is None else replace(own, is_pinned=True))
    if own is not None:
        wanted = replace(wanted, targets=own.targets or wanted.targets, scale_down_delay_s=own.scale_down_delay_s)
    return with_autoscale(spec, wanted)


def _get_size(spec: ServiceSpec) -> tuple[int, ...]:
    autoscale = get_active_autoscale(spec)
    match spec.mode:
        case Replicated(replicas=replicas):
            return (replicas,) if autoscale is None else (autoscale.min_replicas, autoscale.max_replicas)
        case ReplicatedJob(max_concurrent=concurrent, total_completions=total):
            return concurrent, total
        case _:
            return ()


def _without_size(spec: ServiceSpec) -> ServiceSpec:
    mode, autoscale = spec.mode, spec.autoscale or _NO_TARGETS
    if isinstance(mode, Replicated):
        mode = Replicated()
    elif isinstance(mode, ReplicatedJob):
        mode = ReplicatedJob(schedule=mode.schedule)
    autoscale = replace(autoscale, min_replicas=1, max_replicas=1, is_pinned=False)
    # Docker's CLI sends some defaults explicitly when it scales a service, which changes only ``spelled_out``.
    return replace(DECLARED_SIZE.write(spec, None), mode=mode, autoscale=autoscale, spelled_out=())
