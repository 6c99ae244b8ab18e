"""Keeps an import from giving an admin-only service the objects that an operator has prepared under the same names."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.docker_specs import Ids
from swarmbus.features.swarm_migration.core.steps import ImportStep, Kind, Obstacle
from swarmbus.kit.errors import Conflict
from swarmbus.kit.model.security.admin_only import AdminOnly
from swarmbus.kit.model.security.claims import Claims
from swarmbus.kit.model.specs import ServiceSpec

TRUST_FLAG: Final = "--trust-existing"


def block_untrusted(
    steps: Sequence[ImportStep],
    cluster: Cluster,
    admin_only: AdminOnly,
    doubts: Mapping[tuple[str, str], str],
    *,
    trusts_existing: bool,
) -> list[ImportStep]:
    """Block each service that would rely on such an object. ``doubts`` describes them, by type and lowercase name."""
    specs = convert_services(steps)
    obstacles, warnings = {}, {}
    for name, spec in specs.items():
        keys = doubts.keys() & {(each.kind, each.name.lower()) for each in Claims(spec).references if each.is_trusted}
        if keys and (access := admin_only.describe(spec)):
            warnings[name] = [f"it uses the existing {doubts[key]}" for key in sorted(keys)]
            if not trusts_existing:
                remedy = f"remove them, or add {TRUST_FLAG} if an admin created all of them"
                obstacles[name] = Obstacle(f"it {access} and would use the existing objects below; {remedy}")
    for name in admin_only.find_promoted(specs.values(), {name: each.spec for name, each in cluster.services.items()}):
        obstacles[name] = Obstacle(
            f"it would replace a service that operators can change; run `swarmctl service rm {name}`"
        )
    checked = []
    for step in steps:
        if step.service is not None:
            step = replace(step, warnings=(*warnings.get(step.name, ()), *step.warnings))
            if step.name in obstacles:
                step = step.block(obstacles[step.name])
        checked.append(step)
    return checked


def convert_services(steps: Iterable[ImportStep]) -> dict[str, ServiceSpec]:
    """Return the specs of the steps' services by name, without the IDs of this cluster's objects."""
    return {each.name: each.service.convert() for each in steps if each.service is not None}


def check_not_rotated(planned: Ids, current: Ids, newly_trusted: Collection[tuple[str, str]]) -> None:
    """Raise Conflict if a secret or config that the import makes admin-only isn't the version that it checked."""
    rotated = [
        (kind, name)
        for (kind, name), found in current.items()
        if kind != Kind.SERVICE and (kind, name.lower()) in newly_trusted and planned.get((kind, name)) != found
    ]
    if rotated:
        conflict = Conflict(f"{' '.join(rotated[0])} was written by another client before it became admin-only")
        for kind, name in rotated:
            conflict.add_note(f"restore the data of {kind} {name} with `swarmctl {kind} rotate {name} FILE`")
        raise conflict
