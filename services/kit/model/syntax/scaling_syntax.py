"""Parses and formats replica ranges, autoscaling targets, and canary steps, as flags, files, and labels write them.

Each parser takes the text and the field path to report in an error, and raises InvalidArgument with one problem.
``validate_scaling.py`` checks the limits of the values.

Invariant: each parser accepts the output of the matching formatter.
"""

from __future__ import annotations

from collections.abc import Iterable
from decimal import Decimal
from typing import Final

from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStep, ScaleTarget
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily
from swarmbus.kit.model.syntax.value_parsing import (
    format_duration,
    parse_duration_s,
    parse_int,
    parse_size_bytes,
    reject_value,
)

NONE: Final = "none"
"""The value that removes all targets or all canary steps."""
MANUAL: Final = "manual"
_SIZE_TARGET: Final = "memory"
"""The only target whose value is a size."""
TARGET_HINT: Final = "use requests=20, rps=200, cpu=70%, memory=512m, or SERVICE.METRIC=100"
_CANARY_HINT: Final = "use steps such as 5%,25%:10m,50%:manual"
_NUMBER: Final = compile_lazily(r"[0-9]{1,20}(\.[0-9]{1,30})?|\.[0-9]{1,30}")
_DEFAULT_STEP: Final = CanaryStep(percent=0)


def is_replica_range(text: str) -> bool:
    return ".." in text


def parse_replica_range(text: str, path: str) -> tuple[int, int]:
    """Parse ``MIN..MAX``."""
    bounds = text.split("..")
    if len(bounds) != 2 or not all(each.strip().isdecimal() for each in bounds):
        reject_value(path, "is not a range of replicas", text, "use MIN..MAX, such as 2..10")
    minimum, maximum = (parse_int(each, path) for each in bounds)
    if minimum > maximum:
        reject_value(path, "has a minimum that is greater than its maximum", text, f"use {maximum}..{minimum}")
    return minimum, maximum


def format_replica_range(autoscale: Autoscale) -> str:
    return f"{autoscale.min_replicas}..{autoscale.max_replicas}"


def parse_target(text: str, path: str) -> ScaleTarget:
    """Parse ``NAME=VALUE``."""
    metric, equals, value = text.partition("=")
    if not equals or not metric.strip():
        reject_value(path, "must have the form NAME=VALUE", text, TARGET_HINT)
    return parse_target_value(metric.strip(), value, path)


def parse_target_value(metric: str, text: str, path: str) -> ScaleTarget:
    """Parse the value of the target with this name: a number, a percentage, or a size for ``memory``."""
    value = text.strip()
    if metric == _SIZE_TARGET and not value.endswith("%"):
        return ScaleTarget(metric=metric, value=float(parse_size_bytes(value, path)))
    number = value.removesuffix("%").rstrip()
    if not _NUMBER.fullmatch(number):
        reject_value(path, "must be a positive number", text, TARGET_HINT)
    return ScaleTarget(metric=metric, value=float(number), is_percent=value.endswith("%"))


def format_target(target: ScaleTarget) -> str:
    return f"{target.metric}={format_target_value(target)}"


def format_target_value(target: ScaleTarget) -> str:
    if target.metric == _SIZE_TARGET and not target.is_percent:
        for unit, shift in (("g", 30), ("m", 20), ("k", 10)):
            if target.value % (1 << shift) == 0:
                return _format_number(target.value / (1 << shift)) + unit
    return _format_number(target.value) + ("%" if target.is_percent else "")


def parse_canary_steps(text: str, path: str) -> tuple[CanaryStep, ...]:
    """Parse comma-separated steps of the form ``PERCENT[:DURATION or :manual]``, or ``none``."""
    if text.strip().lower() == NONE:
        return ()
    return tuple(_parse_canary_step(each.strip(), path) for each in text.split(","))


def _parse_canary_step(text: str, path: str) -> CanaryStep:
    share, colon, length = (part.strip() for part in text.partition(":"))
    number = share.removesuffix("%").rstrip()
    if not share.endswith("%") or not _NUMBER.fullmatch(number):
        reject_value(path, "has a step that doesn't start with a percentage", text, _CANARY_HINT)
    if length.lower() == MANUAL:
        return CanaryStep(percent=float(number), is_manual=True)
    duration_s = parse_duration_s(length, path) if colon else _DEFAULT_STEP.duration_s
    return CanaryStep(percent=float(number), duration_s=duration_s)


def format_canary_steps(steps: Iterable[CanaryStep], separator: str = ",") -> str:
    return separator.join(map(_format_canary_step, steps)) or NONE


def _format_canary_step(step: CanaryStep) -> str:
    share = f"{_format_number(step.percent)}%"
    if step.is_manual:
        return f"{share}:{MANUAL}"
    return share if step.duration_s == _DEFAULT_STEP.duration_s else f"{share}:{format_duration(step.duration_s)}"


def _format_number(value: float) -> str:
    """Format a number without an exponent and without losing digits."""
    return f"{Decimal(repr(float(value))):f}".removesuffix(".0")
