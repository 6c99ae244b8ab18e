"""Finds autoscaling settings that are valid, but probably don't do what the user expects. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from swarmbus.kit.model.scaling_specs import Autoscale, ScaleTarget
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.scaling_syntax import format_target
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.workloads.scaling import CPU, MEMORY
from swarmbus.spec.docker.scaling_labels import is_scaling_label

_LISTED_MAX = 3


def find_scaling_warnings(specs: Iterable[ServiceSpec], services: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield the warnings about specs that are about to be stored.

    ``services`` are the specs of all services at that time. Of several with one name, the last one is used.
    """
    by_name = {each.annotations.name.lower(): each for each in services}
    for spec in specs:
        name, autoscale = spec.annotations.name, spec.autoscale
        if labels := sorted(filter(is_scaling_label, spec.annotations.labels)):
            yield (
                f"{name} has labels that have no effect ({format_names(labels, _LISTED_MAX)}): they apply only when they are added "
                "through Docker's API; use --replicas MIN..MAX, --metric, and --update-canary, or x-autoscale, "
                "x-metrics, and x-canary in a stack file"
            )
        if autoscale is None:
            continue
        for target in autoscale.targets:
            if problem := _describe_missing_metric(target, by_name) or _describe_unreachable_target(target, spec):
                yield f"{name} can't scale on its target {format_target(target)}: {problem}"
        yield from _warn_about_shared_networks(spec, autoscale, by_name)


def _describe_missing_metric(target: ScaleTarget, services: Mapping[str, ServiceSpec]) -> str:
    name, dot, metric = target.metric.rpartition(".")
    if not dot:
        return ""
    source = services.get(name.lower())
    if source is None:
        return f"there is no service {name}"
    if metric not in source.metrics:
        return f"service {name} has no metric {metric}; define it with --metric, or with x-metrics in a stack file"
    return ""


def _describe_unreachable_target(target: ScaleTarget, spec: ServiceSpec) -> str:
    if target.metric not in {CPU, MEMORY}:
        return ""
    field, unit = ("nano_cpus", 1e9) if target.metric == CPU else ("memory_bytes", 1.0)
    limit, reserved = (getattr(each, field) for each in (spec.task.resources.limits, spec.task.resources.reservations))
    amount = target.value / 100 * (reserved or limit) if target.is_percent else target.value * unit
    return f"a task can't exceed it, because of its {target.metric} limit" if 0 < limit <= amount else ""


def _warn_about_shared_networks(
    spec: ServiceSpec, autoscale: Autoscale, services: Mapping[str, ServiceSpec]
) -> Iterator[str]:
    """Warn if other services can call a service by name while it sleeps. A queue's workers expect no calls."""
    if autoscale.min_replicas or not spec.endpoint.ports:
        return
    name, networks = spec.annotations.name, {each.target for each in spec.task.networks}
    others = sorted(
        each.annotations.name
        for each in services.values()
        if each.annotations.name != name and any(use.target in networks for use in each.task.networks)
    )
    if others:
        yield (
            f"{name} can scale to zero and shares a network with {format_names(others, _LISTED_MAX)}: connections over that network "
            "neither wake it nor count as load; use its published port, or a minimum of 1"
        )
