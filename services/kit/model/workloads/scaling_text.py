"""Describes a service's autoscaling and canary release for lists, plans, and error messages."""

from __future__ import annotations

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.scaling_syntax import format_canary_steps, format_replica_range, format_target
from swarmbus.kit.model.syntax.value_parsing import format_duration
from swarmbus.kit.model.workloads.scaling import get_canary_status, is_asleep


def list_replica_notes(service: Service, canary_tasks: int) -> list[str]:
    """Return the notes that follow a replica count, such as ``auto 2..10`` and ``+1 canary at 5%``."""
    autoscale, canary, notes = service.spec.autoscale, get_canary_status(service), []
    if autoscale is not None:
        active = "asleep" if is_asleep(service) else f"auto {format_replica_range(autoscale)}"
        notes.append("pinned" if autoscale.is_pinned else active)
    if canary is not None:
        notes.append(f"+{canary_tasks} canary at {canary.percent:g}%")
    return notes


def list_autoscale_fields(service: Service) -> list[tuple[str, object]]:
    """Return the labels and values of a service's autoscaling settings and status."""
    autoscale = service.spec.autoscale
    if autoscale is None:
        return []
    return [
        ("State", "pinned" if autoscale.is_pinned else "asleep" if is_asleep(service) else "active"),
        ("Range", format_replica_range(autoscale)),
        ("Targets", ", ".join(map(format_target, autoscale.targets))),
        ("Scale-down delay", format_duration(autoscale.scale_down_delay_s)),
        ("Last decision", "" if service.scale is None else service.scale.reason),
    ]


def describe_canary_plan(spec: ServiceSpec) -> str:
    from swarmbus.kit.model.workloads.canary import count_peak_canary_tasks  # noqa: PLC0415 - slow to import

    extra = count_peak_canary_tasks(spec)
    return f"canary {format_canary_steps(spec.update.canary, ', ')}, up to {extra} extra task{'s' * (extra != 1)}"


def describe_promotion(name: str) -> str:
    """Return the notice for a wait that stopped at a manual canary step."""
    return (
        f"the update of {name} is not complete: run `swarmctl service promote {name}` to continue, "
        f"or `swarmctl service abort {name}` to roll back"
    )
