"""Keeps a deployment from silently removing a port's access controls, or the base of a percentage target.

Invariant: without an explicit option, a stack file can't remove a control, or revert a known manual change.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.languages.scaling_syntax import format_target_value
from swarmbus.kit.model.networking.ingress import effective_port, list_hostnames
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.scaling_specs import ScaleTarget
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.scaling import get_percentage_base
from swarmbus.operations.context import Context
from swarmbus.operations.stack.drift import fetch_deployed_spec
from swarmbus.operations.stack.order import list_port_conflicts
from swarmbus.operations.stack.plan import ServiceStep


class _Route(NamedTuple):
    published: int
    target: int
    protocol: str
    hosts_and_paths: tuple[str, ...]


async def check_dropped_settings(context: Context, steps: Sequence[ServiceStep], *, is_allowed: bool) -> list[str]:
    """Return a warning for each such setting that changes. Raises FailedPrecondition if that needs ``is_allowed``."""
    warnings = []

    async def confirm(change: str, *, needs_option: bool, cause: str = "") -> None:
        # A viewer can only plan, and can't see which spec was deployed.
        if needs_option and not is_allowed and await context.get_role() is not UserRole.VIEWER:
            error = FailedPrecondition(f"the deployment {change}{cause}")
            error.add_note("put this value in the stack file, or confirm the change with --drop-settings")
            raise error
        warnings.append(f"the deployment {change}")

    for step in steps:
        for control, wanted in _find_controls_lost_in_move(step.old, (each.spec for each in steps if each.spec)):
            await confirm(f"removes or changes {control}", needs_option=not wanted)
        for target in find_orphaned_targets(step.old, step.spec) if step.old and step.spec else ():
            change = f"removes the {target.metric} reservation or limit of {step.name}"
            await confirm(f"{change}, to which its target of {format_target_value(target)} refers", needs_option=True)
        if not (step.old and step.spec and (dropped := sorted(set(find_dropped_controls(step.old, step.spec))))):
            continue
        # A generated stack file has copies of manual controls, but omits them when the driver changes.
        deployed = await fetch_deployed_spec(context, step) if step.old.task.driver == step.spec.task.driver else None
        in_file = {} if deployed is None else _get_controls_by_route(deployed)
        for route, name, value, wanted in dropped:
            last = in_file.get(route, {}).get(name)
            change = f"removes or changes {name}={value} on port {route.target} of {step.name}"
            is_manual = last != value and wanted in {"", last}
            cause = ", which may have been set outside the stack file" if is_manual else ""
            await confirm(change, needs_option=is_manual or not wanted, cause=cause)
    return warnings


def _find_controls_lost_in_move(old: ServiceSpec | None, specs: Iterable[ServiceSpec]) -> Iterator[tuple[str, str]]:
    """Yield each control that changes, with its new value, on a port that another service takes over."""
    if old is None or not any(_get_controls_by_route(old).values()):
        return
    for taker in (each for each in specs if each.annotations.name != old.annotations.name):
        for held, port in list_port_conflicts(old, taker):
            for name, value in format_access_options(held.ingress).items():
                if (wanted := format_access_options(port.ingress).get(name, "")) != value:
                    moved = f"which moves from {old.annotations.name} to {taker.annotations.name}"
                    yield f"{name}={value} on port {port.published_port}, {moved}", wanted


def describe_lost_controls(before: Iterable[ServiceSpec], after: Mapping[str, ServiceSpec]) -> Iterator[str]:
    """Yield each control, with its port, that the services in ``after`` lack or have with another value."""
    for old in before:
        service = old.annotations.name
        yield from (control for control, _ in _find_controls_lost_in_move(old, after.values()))
        for route, name, value, _ in sorted(set(find_dropped_controls(old, after.get(service, old)))):
            yield f"{name}={value} on port {route.target} of {service}"


def find_orphaned_targets(old: ServiceSpec, new: ServiceSpec) -> Iterator[ScaleTarget]:
    """Yield each percentage target that a new spec keeps without the reservation or limit that it refers to."""
    if old.autoscale is not None and new.autoscale is not None:
        for target in (each for each in new.autoscale.targets if each.is_percent and each in old.autoscale.targets):
            if get_percentage_base(old, target.metric) and not get_percentage_base(new, target.metric):
                yield target


def find_dropped_controls(old: ServiceSpec, new: ServiceSpec) -> Iterator[tuple[_Route, str, str, str]]:
    """Yield each control that a route's successor lacks, with its old and new value. Closing a port drops none."""
    before, after = _get_controls_by_route(old), _get_controls_by_route(new)
    for route, controls in before.items():
        successors = (
            [route]
            if route in after
            else [each for each in after if each not in before or each.published == route.published != 0]
        )
        for name, value in controls.items():
            for wanted in {after[each].get(name, "") for each in successors} - {value}:
                yield route, name, value, wanted


def _get_controls_by_route(spec: ServiceSpec) -> dict[_Route, dict[str, str]]:
    controls = {}
    for port in spec.endpoint.ports:
        ingress = effective_port(port, spec.annotations.labels).ingress
        names = (*list_hostnames(ingress), *(ingress.http.paths if ingress.http else ()))
        controls[_Route(port.published_port, port.target_port, port.protocol, names)] = format_access_options(ingress)
    return controls
