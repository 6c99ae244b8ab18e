"""Migrates a stack from Docker Swarm, and returns it there if it doesn't work here."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from swarmbus.features.swarm_migration.core import changes, firewalls, images, migration_plan, trust
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.docker_specs import Ids
from swarmbus.features.swarm_migration.core.nodes import compare_nodes
from swarmbus.features.swarm_migration.core.standby import list_old_services
from swarmbus.features.swarm_migration.core.steps import Action, Difference, Kind, check_not_blocked
from swarmbus.features.swarm_migration.workflows.clusters import (
    apply_step,
    fetch_clusters,
    fetch_object_ids,
    with_secret_values,
)
from swarmbus.features.swarm_migration.workflows.cutover import Cutover
from swarmbus.features.swarm_migration.workflows.pulls import pull_images
from swarmbus.features.swarm_migration.workflows.reporting import CheckSkipped, Outcome
from swarmbus.features.swarm_migration.workflows.stack_move import MovePlan, StackMove
from swarmbus.features.swarm_migration.workflows.stack_return import undo_migration
from swarmbus.features.swarm_migration.workflows.trust import reject_untrusted
from swarmbus.kit.errors import Conflict, SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.control_chars import replace_control_chars
from swarmbus.kit.model.security.registry_logins import get_login, is_same_registry, with_login
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.stacks import list_secrets_and_configs
from swarmbus.operations.stored.progress import ProgressRecorder
from swarmbus.releases.workflows.rollout.adoption import record_migration
from swarmbus.spec.registry import add_registry_auth


class _Prepared(FrozenStruct):
    """A stack whose services exist in this cluster, before any has stopped in Docker Swarm."""

    docker: DockerSwarmState
    ids: Ids
    """The objects that the plan has checked or created."""
    specs: Mapping[str, ServiceSpec]
    """The specs of the services to start."""
    services: Mapping[str, Service]
    """All of the stack's services, including those that an earlier run has started."""
    diverged: Collection[str]
    """The IDs of the secrets whose values Docker Swarm may lack."""


async def plan_migration(move: StackMove) -> MovePlan:
    context, source, options = move.context, move.source, move.options
    docker, cluster = await fetch_clusters(context, source)
    olds = {each.name: each for each in list_old_services(docker, options.stack)}
    steps = migration_plan.plan_migration(with_secret_values(source, docker, cluster, olds), cluster, options.stack)
    containers, discards = source.read_containers(), options.discards_anonymous_volumes
    declared = source.read_image_volumes({each.spec.template.image for each in olds.values() if each.record.slots})
    steps = [
        migration_plan.check_anonymous_volumes(each, olds.get(each.name), containers, declared, discards=discards)
        for each in steps
    ]
    steps += migration_plan.list_abandoned_containers(docker, containers, options.stack)
    steps, trusted = await reject_untrusted(context, steps, docker, cluster, trusts_existing=options.trusts_existing)
    specs = {}
    for name, spec in trust.convert_services(steps).items():
        existing = cluster.services.get(name)
        if existing is not None and is_same_registry(existing.spec, spec):  # It has the login of an earlier migration.
            spec = with_login(spec, get_login(existing.spec))
        specs[name] = await asyncio.to_thread(add_registry_auth, spec) if options.sends_registry_auth else spec
    # A repeated run checks the services that it has already started, too.
    skipped = (each.name for each in steps if each.action is Action.SKIP and each.kind is Kind.SERVICE)
    started = [cluster.services[name].spec for name in skipped if name in cluster.services]
    nodes, hosts = list(cluster.view.nodes.values()), {*docker.hosts.values()}
    steps += firewalls.check_firewalls(
        (*specs.values(), *started), nodes, hosts, is_allowed=options.allows_blocked_ports
    )
    return MovePlan(docker=docker, cluster=cluster, steps=steps, trusted=trusted, specs=specs)


async def compare_clusters(move: StackMove, plan: MovePlan) -> list[Difference]:
    """Return the nodes, settings, and registry logins that the stack would lose."""
    specs = plan.specs.values()
    logins = await move.context.client.registries.list()
    names = sorted({each.task.container.image for each in specs if images.may_need_login(each, logins)})
    results = await asyncio.gather(*(asyncio.to_thread(move.source.requires_login, each) for each in names))
    private = {image for image, is_private in zip(names, results, strict=True) if is_private}
    nodes = compare_nodes(plan.docker, list(plan.cluster.view.nodes.values()), specs)
    return [*nodes, *images.list_missing_logins(specs, private)]


async def apply_migration(move: StackMove, plan: MovePlan, progress: ProgressRecorder) -> Outcome:
    """Apply a migration's steps, and roll back if the services that it starts don't work."""
    await progress.start_step("pulling images")
    try:
        plan = await _pull_images(move, plan)
    except SwarmError as error:
        return _report_nothing_stopped(move, error)
    verification = await move.plan_verification(plan)
    cutover = Cutover(move.context, move.observer, move.source, verification)
    await progress.start_step("moving the services")
    with move.explain_abort():
        try:
            prepared = await _prepare(move, plan, cutover)
        except SwarmError as error:
            outcome = _report_nothing_stopped(move, error)
            if plan.trusted:
                await cutover.undo_preparation()
            return outcome
        try:
            await _cut_over(move, plan, cutover, prepared)
        except SwarmError as error:
            move.observer.on_error(error)
            # A stack that an earlier run started may have been in use for a long time, so the user decides about it.
            return await undo_migration(move, cutover) if prepared.specs else Outcome(is_ok=False)
        except CheckSkipped as skipped:
            move.observer.on_problem(
                f"stack {move.options.stack} runs in swarmbus, but the last check for other writers failed: {skipped}",
                "run the command again to repeat that check",
            )
            return Outcome(is_ok=False)
        await record_migration(
            move.context, verification, prepared.specs, stores_path=move.options.check_path is not None
        )
        return await _report_migration(move, prepared)


def _report_nothing_stopped(move: StackMove, error: SwarmError) -> Outcome:
    move.observer.on_error(error)
    move.context.output.print_to_stderr("no service was stopped")
    return Outcome(is_ok=False, cause=error)


async def _pull_images(move: StackMove, plan: MovePlan) -> MovePlan:
    """Pull a migration's images, and return its current plan. Raises Conflict if the plan has changed meanwhile."""
    stack, docker = move.options.stack, plan.docker
    olds = list_old_services(docker, stack)
    hosts = {old.name: {docker.hosts.get(node, node) for _, node in old.record.slots} for old in olds}
    pulls = images.plan_pulls(plan.steps, plan.specs, list(plan.cluster.view.nodes.values()), hosts)
    if not pulls:
        return plan
    missing = await pull_images(move.context, pulls, stack)
    current = await plan_migration(move)
    if blocked := [each for each in current.steps if each.is_blocked]:
        move.observer.on_plan(blocked)
        check_not_blocked(blocked)
    if not migration_plan.is_same_plan(plan.steps, current.steps):
        raise Conflict(f"stack {stack} or its hosts changed while the images were pulled", hint="run the command again")
    return replace(current, steps=[images.exclude_nodes(each, missing) for each in current.steps])


async def _prepare(move: StackMove, plan: MovePlan, cutover: Cutover) -> _Prepared:
    """Create the objects that the services use, and then the services, on standby."""
    context, ids = move.context, dict(plan.cluster.ids)
    for step in plan.steps:
        if step.is_addition:
            await apply_step(context, step, ids, {})
    docker, cluster = await fetch_clusters(context, move.source)
    trust.check_not_rotated(ids, cluster.ids, plan.trusted)
    specs = {}
    for step in plan.steps:
        if step.action is Action.MIGRATE:
            spec = step.get_service().convert(cluster.ids, docker.network_names)
            specs[step.name] = with_login(spec, get_login(plan.specs[step.name]))
    payloads = await list_secrets_and_configs(context.client)
    diverged = changes.list_diverged_secrets(move.options.stack, plan.cluster, payloads)
    names = (each.name for each in plan.steps if each.kind is Kind.SERVICE)
    services = {name: cluster.services[name] for name in names if name in cluster.services}
    services |= await cutover.prepare(specs, cluster.services)
    trust.check_not_rotated(ids, await fetch_object_ids(context), plan.trusted)
    return _Prepared(docker=docker, ids=ids, specs=specs, services=services, diverged=diverged)


async def _cut_over(move: StackMove, plan: MovePlan, cutover: Cutover, prepared: _Prepared) -> None:
    """Move the services. A rotated secret fails the migration even if the last check for writers was skipped."""
    skipped = None
    try:
        await cutover.migrate(prepared.specs, prepared.services, prepared.diverged)
    except CheckSkipped as error:
        skipped = error
    if plan.trusted:  # A standby service has no ports, so it didn't protect their secrets.
        trust.check_not_rotated(prepared.ids, await fetch_object_ids(move.context), plan.trusted)
    if skipped is not None:
        raise skipped


async def _report_migration(move: StackMove, prepared: _Prepared) -> Outcome:
    """Report a verified stack. A firewall can have changed since the plan, and the verification bypasses firewalls."""
    context, options = move.context, move.options
    specs = [prepared.specs.get(name, each.spec) for name, each in prepared.services.items()]
    nodes, hosts = await context.client.nodes.list(), {*prepared.docker.hosts.values()}
    ports = list(firewalls.check_firewalls(specs, nodes, hosts, is_allowed=options.allows_blocked_ports))
    for port in ports:
        context.output.print_to_stderr(replace_control_chars(f"warning: port {port.name}: {port.why}"))
    if any(each.is_blocked for each in ports):
        hint = "open the ports above, or add --rollback to return the stack to Docker Swarm"
        move.observer.on_problem(f"stack {options.stack} runs in swarmbus, but a firewall locks out its clients", hint)
        return Outcome(is_ok=False)
    move.observer.on_result(f"stack {options.stack} runs in swarmbus; to return it to Docker Swarm, add --rollback")
    return Outcome(is_ok=True)
