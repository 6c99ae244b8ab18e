"""Converts autoscaling settings, metric commands, and canary steps to and from service labels in Docker's JSON.

Docker's spec has no fields for these settings, but its clients preserve labels.

Invariants:

- A label that is parsed becomes a spec field and isn't stored, so validation and permission checks see the field.
- A stored label with one of these names, which an earlier release could have written, has no effect. It stays an
  ordinary label until a client changes its value.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.scaling_specs import METRIC_LABEL, Autoscale
from swarmbus.kit.model.spec_edits import without_keys
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.scaling_syntax import (
    NONE,
    format_canary_steps,
    format_replica_range,
    format_target_value,
    parse_canary_steps,
    parse_target_value,
)
from swarmbus.kit.model.syntax.value_parsing import format_duration, parse_duration_s, parse_int, reject_value
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, with_autoscale

AUTOSCALE: Final = "swarmbus.autoscale."
MIN: Final = f"{AUTOSCALE}min"
MAX: Final = f"{AUTOSCALE}max"
TARGET: Final = f"{AUTOSCALE}target."
DELAY: Final = f"{AUTOSCALE}scale-down-delay"
PINNED: Final = f"{AUTOSCALE}pinned"
METRIC: Final = METRIC_LABEL
CANARY: Final = "swarmbus.update.canary"
_DEFAULTS: Final = Autoscale(max_replicas=1)
_OPTIONAL: Final = (DELAY, PINNED, CANARY)
"""The labels that are omitted if they have their default value, unless ``ServiceSpec.spelled_out`` lists them."""


def is_scaling_label(name: str) -> bool:
    return name.startswith((AUTOSCALE, METRIC)) or name == CANARY


def build_docker_labels(spec: ServiceSpec) -> dict[str, str]:
    """Return a service's labels as Docker's clients see them."""
    return {**spec.annotations.labels, **_format_settings(spec)}


def _format_settings(spec: ServiceSpec) -> dict[str, str]:
    labels = {}
    if (autoscale := spec.autoscale) is not None:
        labels = {MIN: str(autoscale.min_replicas), MAX: str(autoscale.max_replicas)}
        labels |= {TARGET + target.metric: format_target_value(target) for target in autoscale.targets}
        if autoscale.scale_down_delay_s != _DEFAULTS.scale_down_delay_s or DELAY in spec.spelled_out:
            labels[DELAY] = format_duration(autoscale.scale_down_delay_s)
        if autoscale.is_pinned or PINNED in spec.spelled_out:
            labels[PINNED] = str(autoscale.is_pinned).lower()
    labels |= {METRIC + name: command for name, command in spec.metrics.items()}
    if spec.update.canary or CANARY in spec.spelled_out:
        labels[CANARY] = format_canary_steps(spec.update.canary)
    return labels


def apply_scaling_labels(spec: ServiceSpec, old: ServiceSpec) -> ServiceSpec:
    """Return the spec with its scaling labels converted to fields. A missing label removes its setting.

    Raises InvalidArgument if a label can't be parsed.
    """
    written, stored, returned = spec.annotations.labels, old.annotations.labels, _format_settings(old)
    settings = {
        name: value
        for name, value in written.items()
        if is_scaling_label(name) and (name in returned or stored.get(name) != value)
    }
    labels = without_keys(written, *settings)
    labels |= {name: stored[name] for name in settings if name in returned and name in stored}
    changed = {name for name, value in settings.items() if returned.get(name) != value}
    # An unchanged label keeps its stored value, which can be more precise than its text.
    steps = old.update.canary if CANARY in settings else ()
    if CANARY in changed:
        steps = parse_canary_steps(settings[CANARY].strip() or NONE, _describe_label(CANARY))
    spec = replace(
        spec,
        annotations=replace(spec.annotations, labels=labels),
        update=replace(spec.update, canary=steps),
        metrics={name.removeprefix(METRIC): value for name, value in settings.items() if name.startswith(METRIC)},
        autoscale=None,
    )
    if (autoscale := _parse_autoscale(settings, changed, old.autoscale)) is not None:
        spec = with_autoscale(spec, autoscale)
    formatted, optional = _format_settings(spec), (CANARY,) if autoscale is None else _OPTIONAL
    defaulted = (name for name in optional if name in settings and name not in formatted)
    return replace(spec, spelled_out=(*spec.spelled_out, *defaulted))


def _parse_autoscale(settings: Mapping[str, str], changed: set[str], old: Autoscale | None) -> Autoscale | None:
    names = [name for name in settings if name.startswith(AUTOSCALE)]
    for name in names:
        if name not in {MIN, MAX, DELAY, PINNED} and not name.startswith(TARGET):
            hint = f"after {AUTOSCALE}, use min, max, target.NAME, scale-down-delay, or pinned"
            reject_value("Labels", "is not an autoscaling label", name, hint)
    if MAX not in settings:
        # Removing only the maximum turns autoscaling off, so that one ``--label-rm`` is enough.
        for name in changed.intersection(names):
            reject_value("Labels", f"needs the label {MAX}", name, f"add the most replicas to run, as in {MAX}=10")
        return None
    pinned = settings.get(PINNED, "false").strip().lower()
    if pinned not in {"true", "false"}:
        reject_value(_describe_label(PINNED), "must be true or false", settings[PINNED], "")
    delay_s = (old if old is not None and DELAY in settings else _DEFAULTS).scale_down_delay_s
    targets = [
        parse_target_value(name.removeprefix(TARGET), settings[name], _describe_label(name))
        for name in sorted(names)
        if name.startswith(TARGET)
    ]
    # Labels have no order, so existing targets keep theirs. Otherwise, writing a spec back would change it.
    order = {target.metric: index for index, target in enumerate(() if old is None else old.targets)}
    return Autoscale(
        min_replicas=parse_int(settings[MIN], _describe_label(MIN)) if MIN in settings else _DEFAULTS.min_replicas,
        max_replicas=parse_int(settings[MAX], _describe_label(MAX)),
        targets=tuple(sorted(targets, key=lambda target: order.get(target.metric, len(order)))),
        scale_down_delay_s=parse_duration_s(settings[DELAY], _describe_label(DELAY)) if DELAY in changed else delay_s,
        is_pinned=pinned == "true",
    )


def _describe_label(name: str) -> str:
    return f"Labels[{name}]"


def iter_scaling_warnings(
    old: ServiceSpec | None, new: ServiceSpec, *, written_replicas: int | None, current_replicas: int | None
) -> Iterator[str]:
    """Yield warnings about an ignored number of replicas, and about settings that a missing label removed.

    ``written_replicas`` is the number in the request, if any. ``current_replicas`` is None for a new service.
    """
    name = new.annotations.name
    if (autoscale := get_active_autoscale(new)) is not None:
        current = autoscale.min_replicas or 1 if current_replicas is None else current_replicas
        if written_replicas not in {None, current}:
            yield (
                f"the replica count {written_replicas} is ignored, because {name} autoscales in the range "
                f"{format_replica_range(autoscale)}; to run a fixed number, also set the label {PINNED}=true"
            )
    if old is None:
        return
    if old.autoscale is not None and new.autoscale is None:
        yield f"{name} no longer autoscales, because it has no label {MAX}"
    if old.update.canary and CANARY not in _format_settings(new):
        yield f"{name} no longer uses canary releases, because it has no label {CANARY}"
    for metric in sorted(old.metrics.keys() - new.metrics.keys()):
        yield f"{name} no longer reports the metric {metric}, because it has no label {METRIC}{metric}"
