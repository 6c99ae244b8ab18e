"""Imports services with their dependencies, and leaves Docker Swarm unchanged."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from swarmbus.features.swarm_migration.core import trust
from swarmbus.features.swarm_migration.core.docker_specs import Ids
from swarmbus.features.swarm_migration.core.import_plan import plan_import
from swarmbus.features.swarm_migration.core.steps import ImportStep, Kind
from swarmbus.features.swarm_migration.workflows.clusters import (
    apply_step,
    fetch_clusters,
    fetch_object_ids,
    with_secret_values,
)
from swarmbus.features.swarm_migration.workflows.reporting import ImportObserver, Outcome
from swarmbus.features.swarm_migration.workflows.source import DockerSwarm
from swarmbus.features.swarm_migration.workflows.trust import reject_untrusted
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.context import Context


class ServiceImport(FrozenStruct):
    """The plan of an import, with the state that it is based on."""

    steps: Sequence[ImportStep]
    ids: Ids
    network_names: dict[str, str]
    trusted: Collection[tuple[str, str]]
    """The type and lowercase name of each object that the import makes admin-only."""


async def plan_service_import(
    context: Context, source: DockerSwarm, names: Collection[str], *, trusts_existing: bool
) -> ServiceImport:
    """Plan the import of the named services, or else of all services."""
    docker, cluster = await fetch_clusters(context, source, with_volumes=False)
    if unknown := set(names) - {each.name for each in docker.services}:
        raise NotFound(f"the Docker Swarm cluster has no service {', '.join(sorted(unknown))}")
    docker = with_secret_values(source, docker, cluster, names)
    planned = plan_import(docker, cluster.ids, cluster.view, names)
    steps, trusted = await reject_untrusted(context, planned, docker, cluster, trusts_existing=trusts_existing)
    return ServiceImport(steps=steps, ids=cluster.ids, network_names=docker.network_names, trusted=trusted)


async def apply_service_import(
    context: Context, observer: ImportObserver, plan: ServiceImport
) -> tuple[Outcome, list[str]]:
    """Apply a plan, and skip the steps that fail. Return the outcome, and the new services that are worth waiting for."""
    errors, created, ids = list[SwarmError](), list[ImportStep](), dict(plan.ids)
    for step in (each for each in plan.steps if each.is_addition):
        try:
            if plan.trusted and step.kind is Kind.SERVICE:
                await _create_unless_rotated(context, step, ids, plan)
            else:
                await apply_step(context, step, ids, plan.network_names)
        except SwarmError as error:
            context.output.print_to_stderr(f"{step.kind} {step.name} was skipped:")
            observer.on_error(error)
            errors.append(error)
        else:
            if step.kind is Kind.SERVICE:
                created.append(step)
    if blocked := [step.name for step in plan.steps if step.is_blocked and step.kind is Kind.SERVICE]:
        observer.on_problem(f"not imported: {', '.join(blocked)}", "fix the problems above, and import again")
    waiting = [step for step in created if step.waits_for_docker]
    for step in waiting:
        name = step.name
        stop = f"rm {name}" if step.get_service().replicas is None else f"scale {name}=0"
        observer.on_problem(
            f"service {name} was imported, but cannot start while Docker Swarm uses its data",
            f"run `docker service {stop}`; the task then starts automatically: see `swarmctl why {name}`",
        )
    outcome = Outcome(is_ok=not (errors or blocked or waiting), cause=errors[0] if errors else None)
    # The other services may depend on one that can't start.
    return outcome, [] if waiting else [step.name for step in created]


async def _create_unless_rotated(
    context: Context, step: ImportStep, ids: dict[tuple[str, str], str], plan: ServiceImport
) -> None:
    """Create a service. An operator can rotate its secrets and configs until it exists, so check them afterward too."""
    trust.check_not_rotated(ids, await fetch_object_ids(context), plan.trusted)
    await apply_step(context, step, ids, plan.network_names)
    try:
        trust.check_not_rotated(ids, await fetch_object_ids(context), plan.trusted)
    except SwarmError:
        await context.client.services.remove(step.name)
        raise
