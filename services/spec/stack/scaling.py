"""Parses and renders the autoscaling and canary keys in the ``deploy`` section of a stack file."""

from __future__ import annotations

from collections.abc import Container
from functools import partial
from typing import Any

from msgspec.structs import replace

from swarmbus.kit.model import parsing
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStep, ScaleTarget
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax import scaling_syntax
from swarmbus.kit.model.syntax.value_parsing import format_duration
from swarmbus.kit.model.workloads.scaling import CPU, MEMORY
from swarmbus.spec.stack.scalars import parse_field
from swarmbus.spec.stack.yaml_nodes import YamlElement, dump_inline_yaml

AUTOSCALE_KEYS = ("min", "max", "target", "scale_down_delay")
_DEFAULTS = Autoscale(max_replicas=1)


def parse_autoscale(element: YamlElement | None) -> Autoscale | None:
    """Parse ``x-autoscale``: a mapping, or only a range such as ``0..1``."""
    if element is None or element.is_null:
        return None
    if not element.is_mapping and not element.is_list:
        minimum, maximum = element.parse_or_default(scaling_syntax.parse_replica_range, (1, 1))
        return Autoscale(min_replicas=minimum, max_replicas=maximum)
    fields = element.as_mapping(AUTOSCALE_KEYS)
    if "max" not in fields and element.is_mapping:
        element.add_error("must specify the maximum number of replicas", hint="add max: 10, for example")
    return Autoscale(
        min_replicas=parse_field(fields, "min", parsing.parse_int, _DEFAULTS.min_replicas),
        max_replicas=parse_field(fields, "max", parsing.parse_int, _DEFAULTS.max_replicas),
        targets=_parse_targets(fields["target"]) if "target" in fields else (),
        scale_down_delay_s=parse_field(
            fields, "scale_down_delay", parsing.parse_duration_s, _DEFAULTS.scale_down_delay_s
        ),
    )


def _parse_targets(element: YamlElement) -> tuple[ScaleTarget, ...]:
    """Parse targets that are written as a mapping, or as one or more ``NAME=VALUE`` strings."""
    if element.is_mapping or element.is_null:
        pairs = element.as_mapping().items()
        found = [
            value.parse_or_default(partial(scaling_syntax.parse_target_value, name), None) for name, value in pairs
        ]
    else:
        found = [each.parse_or_default(scaling_syntax.parse_target, None) for each in element.as_list()]
    return tuple(each for each in found if each is not None)


def parse_canary(element: YamlElement | None) -> tuple[CanaryStep, ...]:
    """Parse ``x-canary``: a list of steps, or one string as for ``--update-canary``."""
    if element is None or element.is_null:
        return ()
    steps: list[CanaryStep] = []
    for each in element.as_list():
        steps += each.parse_or_default(scaling_syntax.parse_canary_steps, ())
    return tuple(steps)


def resolve_target_references(spec: ServiceSpec, stack: str, services: Container[str]) -> ServiceSpec:
    """Replace the names of the file's services in ``SERVICE.METRIC`` targets with their names in the cluster."""
    if spec.autoscale is None:
        return spec
    targets = tuple(
        replace(each, metric=f"{stack}_{each.metric}") if each.metric.rpartition(".")[0] in services else each
        for each in spec.autoscale.targets
    )
    return replace(spec, autoscale=replace(spec.autoscale, targets=targets))


def render_scaling_keys(spec: ServiceSpec | None) -> dict[str, str]:
    """Return a spec's ``x-autoscale``, ``x-metrics``, and ``x-canary`` as YAML. A pin is omitted.

    If a target is a percentage, the result also has the ``resources`` that it refers to.
    """
    if spec is None:
        return {}
    values: dict[str, Any] = {}
    if (autoscale := spec.autoscale) is not None:
        values["x-autoscale"] = {
            "min": autoscale.min_replicas,
            "max": autoscale.max_replicas,
            "target": {each.metric: scaling_syntax.format_target_value(each) for each in autoscale.targets},
            "scale_down_delay": format_duration(autoscale.scale_down_delay_s),
        }
        percentages = {each.metric for each in autoscale.targets if each.is_percent}
        for key, amounts in ("reservations", spec.task.resources.reservations), ("limits", spec.task.resources.limits):
            if CPU in percentages and amounts.nano_cpus:
                values.setdefault("resources", {}).setdefault(key, {})["cpus"] = str(amounts.nano_cpus / 1e9)
            if MEMORY in percentages and amounts.memory_bytes:
                values.setdefault("resources", {}).setdefault(key, {})["memory"] = str(amounts.memory_bytes)
    if spec.metrics:
        values["x-metrics"] = {name: command.replace("$", "$$") for name, command in spec.metrics.items()}
    if spec.update.canary:
        values["x-canary"] = scaling_syntax.format_canary_steps(spec.update.canary).split(",")
    return {key: dump_inline_yaml(value) for key, value in values.items()}
