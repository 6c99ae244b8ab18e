"""Plans the migration of a Docker Swarm stack to this cluster. ``workflows/migration.py`` applies the plan.

Invariant: a service with data on its hosts starts only on those hosts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import is_volume_unpinned
from swarmbus.features.swarm_migration.core import templates
from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.data_locations import (
    find_unusable_host,
    list_recorded_hosts,
    list_volumes,
    list_written,
    restrict_to_hosts,
)
from swarmbus.features.swarm_migration.core.docker_objects import DockerContainer, DockerSwarmState, DockerTaskState
from swarmbus.features.swarm_migration.core.docker_specs import DockerSpec
from swarmbus.features.swarm_migration.core.import_plan import plan_import
from swarmbus.features.swarm_migration.core.standby import OldService, list_old_services
from swarmbus.features.swarm_migration.core.steps import Action, ImportStep, Kind, Obstacle
from swarmbus.features.swarm_migration.core.tasks import find_running_tasks, has_finished, list_live_tasks
from swarmbus.features.swarm_migration.core.writers import DUPLICATE, find_swarmbus_writer, find_writer
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, get_stack_name
from swarmbus.kit.model.specs import ServiceSpec, is_global
from swarmbus.kit.model.stacks import MIGRATED_LABEL_PREFIX
from swarmbus.kit.model.states import Availability, MountType, RestartCondition
from swarmbus.kit.model.storage.local_volumes import SLOT
from swarmbus.kit.model.workloads.constraints import is_on_standby, parse_constraints, satisfies_all_constraints

DISCARD_FLAG: Final = "--discard-anonymous-volumes"


def plan_migration(docker: DockerSwarmState, cluster: Cluster, stack: str) -> list[ImportStep]:
    """Return the steps that migrate a stack. The migration must not start if one of them is blocked."""
    olds = {each.name: each for each in list_old_services(docker, stack)}
    own = {name for name in olds.keys() & cluster.services if get_stack_name(cluster.services[name]) == stack}
    replaceable = {(Kind.SERVICE, name) for name in own if is_on_standby(cluster.services[name].spec)}
    marker, services = {f"{MIGRATED_LABEL_PREFIX}{stack}": ""}, {each.id: each for each in docker.services}
    source = replace(
        docker,
        nodes=[replace(each, labels={**each.labels, **marker}) for each in docker.nodes],
        services=[replace(services[each.id], spec=each.spec) for each in olds.values()],
        stopped_slots={each.id: each.record.slots for each in olds.values()},
    )
    ids = {key: value for key, value in cluster.ids.items() if key not in replaceable}
    imported = plan_import(source, ids, cluster.view, olds)
    labels = {step.name: step.labels for step in imported if step.action is Action.LABEL}
    nodes = [_add_labels(node, labels.get(node.description.hostname, {})) for node in cluster.view.nodes.values()]
    steps = []
    for step in imported:
        if step.kind is Kind.NODE and step.is_blocked:
            continue  # A host that hasn't joined blocks only the services whose data it has.
        if step.kind is Kind.NETWORK:
            step = step.warn(*_warn_about_network(docker, step.name, olds))
        elif step.kind is Kind.SERVICE and step.action is Action.CREATE:
            step = _plan_start(step, olds[step.name], docker, cluster, nodes=nodes, migrated=olds)
        elif step.kind is Kind.SERVICE and step.action is Action.SKIP:
            old = olds[step.name]
            if not (step.name in own and (old.is_standby or old.record.replicas == 0)):
                step = step.block(DUPLICATE)
            elif old.is_standby and (writer := find_writer(old, docker, cluster, olds)):
                step = step.block(writer)
        steps.append(step)
    jobs = (each.name for each in docker.services if each.spec.stack == stack and each.name not in olds)
    return [*steps, *(ImportStep(action=Action.SKIP, kind=Kind.JOB, name=x, why="it would run again") for x in jobs)]


def _plan_start(
    step: ImportStep,
    old: OldService,
    docker: DockerSwarmState,
    cluster: Cluster,
    *,
    nodes: Iterable[Node],
    migrated: Collection[str],
) -> ImportStep:
    """Check that a service can start where its data is, and keep it from starting anywhere else."""
    service = _replace_node_ids(old.spec, docker.hosts)
    spec = service.convert(cluster.ids, docker.network_names)
    hosts, eligible = list_recorded_hosts(old, docker), _list_eligible_hosts(service, spec.task.driver, nodes)
    if obstacle := find_writer(old, docker, cluster, migrated):
        return step.block(obstacle)
    if obstacle := _find_placement_obstacle(old, spec, docker, hosts=hosts, eligible=eligible):
        return step.block(obstacle)
    if obstacle := _find_unrepeatable_start(old, docker, cluster):
        return step.block(obstacle)
    step = replace(step, action=Action.MIGRATE, service=service, hosts=tuple(sorted(hosts or eligible)))
    if all(is_volume_unpinned(cluster.view, spec, each) for each in list_slot_volume_mounts(spec, "", 1)):
        step = restrict_to_hosts(step, hosts, eligible)
    written = list_written(spec, cluster) & list_volumes(old, cluster)
    if writer := find_swarmbus_writer(cluster, spec, migrated, written):
        step = step.warn(f"{writer.why}, or the stack cannot return to Docker Swarm")
    if unusable := find_unusable_host(docker, hosts):
        step = step.warn(f"it cannot return to Docker Swarm if its verification fails: {unusable.why}")
    return step


def _replace_node_ids(service: DockerSpec, hosts: Mapping[str, str]) -> DockerSpec:
    """Select nodes by hostname instead, because each cluster has its own node IDs."""
    constraints = service.constraints
    for node_id, host in hosts.items():
        constraints = tuple(
            each.replace("node.id", "node.hostname").replace(node_id, host) if each.endswith(node_id) else each
            for each in constraints
        )
    return service.with_constraints(constraints)


def _list_eligible_hosts(service: DockerSpec, driver: str, nodes: Iterable[Node]) -> set[str]:
    return {
        each.description.hostname
        for each in nodes
        if is_node_ready(each)
        and driver in each.description.drivers
        and each.spec.availability is Availability.ACTIVE
        and satisfies_all_constraints(each, parse_constraints(service.constraints))
    }


def _find_placement_obstacle(
    old: OldService, spec: ServiceSpec, docker: DockerSwarmState, *, hosts: set[str], eligible: set[str]
) -> Obstacle | None:
    """Check that the tasks can stop on the ``hosts`` of their data, and start there in this cluster."""
    if hosts - eligible or (not eligible and old.record.slots):
        wanted = f"host {min(hosts - eligible)}, which has its data," if hosts else "one of its hosts"
        return Obstacle(
            f"{wanted} must be an active node of this cluster that has Docker and satisfies the service's constraints"
        )
    if len(hosts) > 1 and not is_global(spec) and any(x.is_slots_own for x in list_slot_volume_mounts(spec, "", 1)):
        return Obstacle(
            "Docker Swarm could not return each replica to its volume's host; import this service by name first"
        )
    if len(hosts) > 1 and SLOT in templates.list_host_fields(spec):
        return templates.SCATTERED_SLOTS
    if down := {each.node_id for each in list_live_tasks(docker, old)} & docker.down_node_ids:
        return Obstacle(
            f"it may still run on a node that is down; start that node, or run `docker node rm {min(down)}`"
        )
    return None


def _find_unrepeatable_start(old: OldService, docker: DockerSwarmState, cluster: Cluster) -> Obstacle | None:
    """Check that starting a service's spec would reproduce its current tasks."""
    if old.is_standby:
        return None
    if has_finished(docker, old):
        return Obstacle("a task has exited with code 0, and would run again; scale the service to 0, or remove it")
    is_updating = any(each.has_unfinished_update for each in docker.services if each.id == old.id)
    if is_updating and not all(x.template.has_same_container(old.spec.template) for x in list_live_tasks(docker, old)):
        return Obstacle(
            "its update is unfinished, and stopped tasks would lose their version; complete or roll back the update"
        )
    # After a failed return, another migration may be the only way to start the service.
    is_returned = old.name in cluster.services and old.convert().task.restart.condition is not RestartCondition.NONE
    if not is_returned and find_running_tasks(docker, old) is None:
        return Obstacle(
            f"not all of its tasks are running; see `docker service ps {old.name}`, and fix, scale down, or remove it"
        )
    return None


def _warn_about_network(docker: DockerSwarmState, network: str, migrated: Collection[str]) -> Iterator[str]:
    ids = {each.id for each in docker.networks if each.name == network}
    for each in docker.services:
        if each.name not in migrated and ids.intersection(each.spec.network_ids):
            yield f"{each.name} and this stack can reach each other on it only while they are in the same cluster"


def _add_labels(node: Node, labels: Mapping[str, str]) -> Node:
    annotations = replace(node.spec.annotations, labels={**labels, **node.spec.annotations.labels})
    return replace(node, spec=replace(node.spec, annotations=annotations))


def check_anonymous_volumes(
    step: ImportStep,
    old: OldService | None,
    containers: Iterable[DockerContainer],
    image_volumes: Mapping[str, Collection[str]],
    *,
    discards: bool,
) -> ImportStep:
    """Block a service whose stop would delete data, or may delete it.

    ``containers`` and ``image_volumes``, which has the paths that each image declares, cover only the manager's host.
    """
    if step.action is not Action.MIGRATE or old is None or old.is_standby or not old.record.slots:
        return step
    own, image = [each for each in containers if each.service_id == old.id], old.spec.template.image
    paths = {*each.anonymous_volume_paths for each in own} if own else {*image_volumes.get(image, ())}
    declared = old.convert().task.container.mounts
    paths -= {each.target for each in declared}  # Exited containers of an earlier spec still have their volumes.
    paths |= {each.target for each in declared if each.type is MountType.VOLUME and not each.source}
    if paths:
        text = f"Docker Swarm deletes the anonymous volumes at {', '.join(sorted(paths))} when it stops the service"
        remedy = "copy the data to a named volume"
    elif not own and image not in image_volumes:
        text = "its image is not on this host, and may declare anonymous volumes, which Docker Swarm would delete"
        remedy = f"run `docker pull {image}` here"
    else:
        return step
    return step.warn(text) if discards else step.block(Obstacle(f"{text}; {remedy}, or add {DISCARD_FLAG}"))


def list_abandoned_containers(
    docker: DockerSwarmState, containers: Iterable[DockerContainer], stack: str
) -> Iterator[ImportStep]:
    """Yield a blocked step for each container whose task was shut down before its start. Its node would wait for it."""
    ended = {each.container_id for each in docker.tasks if each.state is DockerTaskState.SHUTDOWN}
    for each in containers:
        if each.stack == stack and each.has_mounts and each.has_never_started and each.id in ended:
            name = each.id[:12]
            why = f"it never started, and new tasks on its data would wait for it; run `docker rm {name}`"
            yield ImportStep(action=Action.BLOCK, kind=Kind.CONTAINER, name=name, why=why)


def is_same_plan(before: Iterable[ImportStep], after: Iterable[ImportStep]) -> bool:
    """Return whether two plans start the same services on the same hosts. Their messages may differ."""
    first, second = ([(x.action, x.kind, x.name, x.service, x.hosts) for x in steps] for steps in (before, after))
    return first == second
