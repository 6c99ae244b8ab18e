"""Keeps deployments and rollbacks from undoing the changes with which a recovery adapted or stopped a service.

Stack files and earlier releases still describe the lost hosts. Other clusters accept a placement without a node.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.paused_activities import is_rehearsal
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import Placement, Replicated, ServiceSpec
from swarmbus.kit.model.storage.local_volumes import can_mount_volume, get_volume_key
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.kit.model.workloads.service_size import with_size_of
from swarmbus.operations.context import Context
from swarmbus.releases.core.adapted_services import adapt_spec, is_recovered, with_placement
from swarmbus.releases.workflows.planning.plan import ServiceStep


async def list_lost_settings(context: Context, steps: Sequence[ServiceStep]) -> list[str]:
    """Describe the settings that a deployment adds to existing services, and that need the lost cluster's hosts."""
    updates = [(x.old, x.spec) for x in steps if x.verb is PlanAction.UPDATE and x.old and x.spec]
    if not updates or not is_recovered(await context.client.clusters.get()):
        return []
    return [
        f"gives {spec.annotations.name} {setting}, which the nodes of this recovered cluster cannot satisfy"
        for (old, spec), adapted in zip(updates, await _adapt(context, [x for _, x in updates]), strict=True)
        for setting in (*_iter_lost_rules(spec, adapted, old.task.placement), *_iter_lost_ports(spec, adapted, old))
    ]


async def keep_recovered_settings(
    context: Context, specs: Sequence[ServiceSpec], current: Mapping[str, ServiceSpec]
) -> Sequence[ServiceSpec]:
    """Return the specs that a rollback restores. Raises FailedPrecondition if a rehearsal would start a new service."""
    cluster, note = await context.client.clusters.get(), context.output.print_to_stderr
    if not is_recovered(cluster):
        return specs
    result = []
    for recorded, adapted in zip(specs, await _adapt(context, specs), strict=True):
        spec, name = recorded, recorded.annotations.name
        if is_rehearsal(cluster) and name not in current:
            raise FailedPrecondition(
                f"cannot roll back in this rehearsal, because that would start service {name}",
                hint="to start that version with its workers and jobs, deploy it",
            )
        old = current.get(name, adapted)
        rules = list(_iter_lost_rules(spec, adapted, old.task.placement))
        if rules or HELD in (*old.task.placement.constraints, *spec.task.placement.constraints):
            spec = with_placement(spec, replace(old.task.placement, platforms=spec.task.placement.platforms))
        # Only a port that the recovery has already opened may lose its restrictions.
        if ports := list(_iter_lost_ports(spec, adapted, old)) if name in current else []:
            spec = replace(spec, endpoint=adapted.endpoint, annotations=adapted.annotations)
        for setting in (*rules, *ports):
            note(f"warning: {name} does not get {setting}, which the nodes of this recovered cluster cannot satisfy")
            note("  hint: change that setting in the stack file, or add nodes that satisfy it, before you deploy")
        is_stopped = is_rehearsal(cluster) and isinstance(spec.mode, Replicated) and old.mode == Replicated(replicas=0)
        result.append(with_size_of(spec, old) if is_stopped else spec)
    return result


async def _adapt(context: Context, specs: Sequence[ServiceSpec]) -> list[ServiceSpec]:
    nodes = {each.id: each for each in await context.client.nodes.list() if each.backed_up_at is None}
    pins = {}
    with suppress(PermissionDenied):
        volumes = (each.volume for each in await context.client.volumes.list_local())
        pins = {get_volume_key(x.held): nodes[x.node_id] for x in volumes if x.kept and x.node_id in nodes}
    result = []
    for spec in specs:
        pinned = {node.id: node for key, node in pins.items() if can_mount_volume(spec.task, key)}
        adapted = adapt_spec(spec, [*nodes.values()], [*pinned.values()], [])
        placement, name = adapted.task.placement, spec.annotations.name.lower()
        if len(nodes) > 1:  # A recovery assumes a node for each replica, but two nodes can keep services apart.
            apart = (x for x in spec.task.placement.anti_affinity if x in placement.anti_affinity or x.lower() != name)
            adapted = with_placement(adapted, replace(placement, anti_affinity=tuple(apart)))
        result.append(adapted)
    return result


def _iter_lost_rules(spec: ServiceSpec, adapted: ServiceSpec, old: Placement) -> Iterator[str]:
    wanted, possible = spec.task.placement, adapted.task.placement
    # Of two constraints that exclude each other, the adaptation can drop the one that the service already has.
    if not set(wanted.constraints) <= set(old.constraints):
        yield from (f"the constraint {each}" for each in wanted.constraints if each not in possible.constraints)
    allowed = {*possible.anti_affinity, *old.anti_affinity}
    yield from (f"the anti-affinity to {each}" for each in wanted.anti_affinity if each not in allowed)
    if wanted.max_replicas not in {possible.max_replicas, old.max_replicas}:
        yield f"the limit of {wanted.max_replicas} per node"


def _iter_lost_ports(spec: ServiceSpec, adapted: ServiceSpec, old: ServiceSpec) -> Iterator[str]:
    """Yield the restrictions of ports that the recovery replaced. Any other address may exist on a host."""
    wanted, possible, current = (
        {(x.target_port, x.published_port, (*x.ingress.addresses, *x.ingress.nodes)) for x in get_effective_ports(each)}
        for each in (spec, adapted, old)
    )
    if possible - wanted <= current:
        for target, published, limits in sorted(wanted - possible):
            yield f"port {published or target} only on {', '.join(limits)}"
