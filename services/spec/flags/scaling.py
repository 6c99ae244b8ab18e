"""Applies the autoscaling flags to a spec: ``--replicas MIN..MAX``, ``--target``, and ``--scale-down-delay``."""

from __future__ import annotations

import argparse

from msgspec.structs import replace

from swarmbus.kit.model import parsing
from swarmbus.kit.model.specs import (
    ServiceSpec,
)
from swarmbus.kit.model.syntax.scaling_syntax import (
    NONE,
    is_replica_range,
    parse_replica_range,
    parse_target,
)
from swarmbus.kit.model.workloads.scaling import with_autoscale, with_replica_range
from swarmbus.spec.error_collector import ErrorCollector


def apply_autoscale_flags(reading: ErrorCollector, spec: ServiceSpec, flags: argparse.Namespace) -> ServiceSpec:
    """Return the spec with the flags applied. A fixed number of replicas turns autoscaling off."""
    if flags.replicas is not None and is_replica_range(flags.replicas):
        bounds = reading.parse_or_default(parse_replica_range, flags.replicas, "--replicas", None)
        if bounds is None:
            return spec
        spec = with_replica_range(spec, *bounds)
    elif flags.replicas is not None:
        spec = replace(spec, autoscale=None)
    if spec.autoscale is None:
        for flag, value in (("--target", flags.target), ("--scale-down-delay", flags.scale_down_delay)):
            if value:
                reading.add_error(flag, "requires a range of replicas", hint="use --replicas MIN..MAX, such as 2..10")
        return spec
    targets = spec.autoscale.targets
    if flags.target:
        given = reading.parse_each(parse_target, () if flags.target == [NONE] else flags.target, "--target")
        targets = tuple({each.metric: each for each in given}.values())
        if not targets and flags.target != [NONE]:
            reading.raise_if_errors()  # Validation would add that the range has no target, which is misleading.
    delay_s = reading.parse_or_default(
        parsing.parse_duration_s, flags.scale_down_delay, "--scale-down-delay", spec.autoscale.scale_down_delay_s
    )
    return with_autoscale(spec, replace(spec.autoscale, targets=targets, scale_down_delay_s=delay_s))
