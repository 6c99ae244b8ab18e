"""Keeps a deployment from silently removing a port's access controls.

Invariant: a stack file can remove only controls that the previous deployment set, and can't revert a known manual change.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking.ingress import effective_port, list_hostnames
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.context import Context
from swarmbus.operations.stack.drift import fetch_deployed_spec
from swarmbus.operations.stack.plan import ServiceStep


class _Route(NamedTuple):
    published: int
    target: int
    protocol: str
    hosts_and_paths: tuple[str, ...]


async def check_access_controls(context: Context, steps: Iterable[ServiceStep]) -> list[str]:
    """Return a warning for each control that is dropped. Raises FailedPrecondition if one was set manually."""
    warnings = []
    for step in steps:
        if not (step.old and step.spec and (dropped := sorted(set(_find_dropped_controls(step.old, step.spec))))):
            continue
        # A generated stack file has copies of manual controls, but omits them when the driver changes.
        deployed = await fetch_deployed_spec(context, step) if step.old.task.driver == step.spec.task.driver else None
        in_file = {} if deployed is None else _get_controls_by_route(deployed)
        for route, name, value, wanted in dropped:
            last = in_file.get(route, {}).get(name)
            change = f"removes or changes {name}={value} on port {route.target} of {step.name}"
            # A viewer can only plan, and can't see which spec was deployed.
            if last != value and wanted in {"", last} and await context.get_role() is not UserRole.VIEWER:
                error = FailedPrecondition(f"the deployment {change}, which may have been set outside the stack file")
                error.add_note("put this value in the stack file, or first change it with `swarmctl service update`")
                raise error
            warnings.append(f"the deployment {change}")
    return warnings


def _find_dropped_controls(old: ServiceSpec, new: ServiceSpec) -> Iterator[tuple[_Route, str, str, str]]:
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
