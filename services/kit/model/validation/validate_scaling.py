"""Validates a service's autoscaling settings, metric commands, and canary steps."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from swarmbus.kit.model.networking.port_coverage import list_written_ports
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleTarget
from swarmbus.kit.model.specs import Global, PortConfig, Replicated, ServiceSpec
from swarmbus.kit.model.states import DataPlane, Protocol, PublishMode, RestartCondition, UpdateOrder
from swarmbus.kit.model.storage.local_volumes import (
    NO_PIN_OPTION,
    SLOT,
    SLOT_SUFFIX,
    find_local_volume_mounts,
    get_requested_pinning,
    is_directory_mount,
)
from swarmbus.kit.model.syntax.scaling_syntax import TARGET_HINT, format_replica_range
from swarmbus.kit.model.workloads.scaling import CPU, MEMORY, REQUEST_RATE, REQUESTS, list_target_services

METRIC_COMMAND_LENGTH_MAX: Final = 4096
DURATION_S_MIN: Final = 1.0
DURATION_S_MAX: Final = 7 * 86400.0
"""The longest scale-down delay or canary step."""
TARGET_MIN: Final = 0.001
TARGET_MAX: Final = float(1 << 50)
MEMORY_TARGET_BYTES_MIN: Final = 1 << 20
PERCENT_MAX: Final = 10_000.0
"""The highest ``cpu`` or ``memory`` percentage. It exceeds 100, because a task can use more than its reservation."""
CANARY_VOLUME_HINT: Final = f"remove the canary steps, or set {NO_PIN_OPTION} on the mount if the volume is a cache"
_METRIC_NAME: Final = re.compile(r"[a-zA-Z][a-zA-Z0-9_-]{0,62}")
_SERVICE_METRIC: Final = re.compile(rf"[a-zA-Z0-9][a-zA-Z0-9_-]{{0,62}}\.{_METRIC_NAME.pattern}")
_NO_PORT: Final = "needs a published TCP port that the gateways serve"
_PORT_HINT: Final = "publish a TCP port without mode=host or plane=nft"


def check_scaling_settings(problems: Problems, spec: ServiceSpec, replicas_max: int) -> None:
    if spec.autoscale is not None:
        _check_autoscale(problems, spec, spec.autoscale, replicas_max)
    _check_metrics(problems, spec)
    if spec.update.canary:
        _check_canary(problems, spec)
    if spec.rollback.canary:
        problems.add("rollback.canary", "a rollback cannot have canary steps", hint="move them to the update settings")


def describe_canary_volume_conflict(volume: str) -> str:
    return f"a canary runs two tasks in a slot, but volume {volume} allows only one"


def _check_autoscale(problems: Problems, spec: ServiceSpec, autoscale: Autoscale, replicas_max: int) -> None:
    formatted = format_replica_range(autoscale)
    if not isinstance(spec.mode, Replicated) or spec.task.restart.condition is RestartCondition.NONE:
        hint = "use a fixed number of replicas, or the replicated mode with the restart condition any or on-failure"
        problems.add("autoscale", "only replicated services that restart can autoscale", formatted, hint)
        return
    problems.check_range("autoscale.max_replicas", autoscale.max_replicas, 1, replicas_max)
    problems.check_range("autoscale.min_replicas", autoscale.min_replicas, 0, max(autoscale.max_replicas, 0))
    _check_duration(problems, "autoscale.scale_down_delay_s", autoscale.scale_down_delay_s)
    targets = autoscale.targets
    if not targets and autoscale.max_replicas > 1:
        hint = "add --target requests=20 or --target cpu=70%; in a stack file, add target: {requests: 20}"
        problems.add("autoscale", "a range of replicas needs a target", formatted, hint)
    for index, target in enumerate(targets):
        path = f"autoscale.targets[{index}]"
        _check_target(problems, path, spec, target)
        if any(each.metric.lower() == target.metric.lower() for each in targets[:index]):
            problems.add(path, "repeats a target", target.metric, "remove one of them")
    # A service's own metrics can't wake it, because it has no task to run their commands in.
    sources = {name.lower() for name in list_target_services(spec)}
    if autoscale.min_replicas == 0 and not sources - {spec.annotations.name.lower()} and not list_counted_ports(spec):
        reason = f"nothing can wake the service: scaling to zero {_NO_PORT}"
        problems.add("autoscale", reason, formatted, f"{_PORT_HINT}, or add a target on another service's metric")


def _check_target(problems: Problems, path: str, spec: ServiceSpec, target: ScaleTarget) -> None:
    metric, resources = target.metric, spec.task.resources
    if metric not in {REQUESTS, REQUEST_RATE, CPU, MEMORY} and not _SERVICE_METRIC.fullmatch(metric):
        problems.add(path, "is not a known target", metric, TARGET_HINT)
        return
    formatted = f"{metric}={target.value:g}{'%' if target.is_percent else ''}"
    most = PERCENT_MAX if target.is_percent else TARGET_MAX
    if target.is_percent and metric not in {CPU, MEMORY}:
        problems.add(path, "only cpu and memory targets can be percentages", formatted, "remove the percent sign")
    elif not TARGET_MIN <= target.value <= most:
        problems.add(path, f"must be between {TARGET_MIN:g} and {most:.0f}", formatted)
    elif metric in {REQUESTS, REQUEST_RATE} and not list_counted_ports(spec):
        problems.add(path, _NO_PORT, formatted, f"{_PORT_HINT}, or use a cpu target")
    elif metric == MEMORY and not target.is_percent and target.value < MEMORY_TARGET_BYTES_MIN:
        problems.add(path, "is less than 1 MiB", formatted, "add a unit, as in memory=512m or memory=70%")
    elif (
        metric == MEMORY
        and target.is_percent
        and not (resources.reservations.memory_bytes or resources.limits.memory_bytes)
    ):
        hint = "reserve or limit memory, or use a size such as memory=512m"
        problems.add(path, "a percentage needs a memory reservation or limit", formatted, hint)


def list_counted_ports(spec: ServiceSpec) -> list[PortConfig]:
    """Return a service's ports whose requests gateways can count and hold."""
    return [
        port
        for port in list_written_ports(spec)
        if port.protocol is Protocol.TCP
        and port.publish_mode is PublishMode.INGRESS
        and port.ingress.plane is not DataPlane.NFT
    ]


def _check_duration(problems: Problems, path: str, duration_s: float) -> None:
    if not DURATION_S_MIN <= duration_s <= DURATION_S_MAX:
        problems.add(path, "must be between 1s and 7d", f"{duration_s:g}s")


def _check_metrics(problems: Problems, spec: ServiceSpec) -> None:
    """Validate metric commands. The problems never quote a command, which can contain a credential."""
    if spec.metrics and not isinstance(spec.mode, Replicated | Global):
        problems.add("metrics", "a job cannot have metrics", hint="add the metric to a service that keeps running")
    for name, command in spec.metrics.items():
        if not _METRIC_NAME.fullmatch(name):
            hint = "use at most 63 letters, digits, - and _, and start with a letter"
            problems.add("metrics", "is not a valid metric name", name, hint)
        elif not command.strip():
            problems.add(f"metrics[{name}]", "needs a command", hint="use a shell command that prints a number")
        elif len(command) > METRIC_COMMAND_LENGTH_MAX or "\0" in command:
            reason = f"must have at most {METRIC_COMMAND_LENGTH_MAX} characters, and no null character"
            problems.add(f"metrics[{name}]", reason)


def _check_canary(problems: Problems, spec: ServiceSpec) -> None:
    path, steps = "update.canary", spec.update.canary
    if not isinstance(spec.mode, Replicated):
        problems.add(path, "only replicated services can have canary releases", hint="remove the canary steps")
        return
    for index, step in enumerate(steps):
        if not (step.percent == 0 or TARGET_MIN <= step.percent <= 100):
            problems.add(f"{path}[{index}]", f"must be 0%, or between {TARGET_MIN:g}% and 100%", f"{step.percent:g}%")
        _check_duration(problems, f"{path}[{index}].duration_s", step.duration_s)
    if len(steps) == 1 and steps[0].percent == 0 and not steps[0].is_manual:
        problems.add(path, "sends no requests to the canary", "0%", "add a higher step, or use 0%:manual")
    for index, (before, step) in enumerate(pairwise(steps), 1):
        if step.percent <= before.percent:
            reason = f"must be greater than the previous step ({before.percent:g}%)"
            problems.add(f"{path}[{index}]", reason, f"{step.percent:g}%", "list the steps in rising order")
    _check_canary_volumes(problems, path, spec, spec.mode.replicas)


def _check_canary_volumes(problems: Problems, path: str, spec: ServiceSpec, replicas: int) -> None:
    for mount in find_local_volume_mounts(spec.task):
        is_pinned = get_requested_pinning(mount)
        if is_pinned is None:  # These are the conditions under which the dispatcher pins a volume automatically.
            has_one_writer = SLOT in mount.source or replicas == 1
            has_one_writer = has_one_writer and not is_directory_mount(spec.task, mount)
            is_pinned = has_one_writer and spec.update.order is not UpdateOrder.START_FIRST
        if is_pinned:
            problems.add(path, describe_canary_volume_conflict(mount.source), hint=CANARY_VOLUME_HINT)


def check_slot_suffix(problems: Problems, spec: ServiceSpec) -> None:
    """Reject ``SLOT_SUFFIX`` if a service can have a slot other than 1 to 3, which would get the volume of slot 1."""
    autoscaled = 0 if spec.autoscale is None else spec.autoscale.max_replicas
    if isinstance(spec.mode, Replicated) and max(spec.mode.replicas, autoscaled) <= 3:
        return
    for index, mount in enumerate(spec.task.container.mounts):
        if mount.source.endswith(SLOT_SUFFIX):
            reason = "has separate volumes only for a replicated service with at most 3 replicas"
            hint = f"use at most 3 replicas, or end the name with -{{{{{SLOT}}}}}"
            problems.add(f"task.container.mounts[{index}].source", reason, mount.source, hint)
