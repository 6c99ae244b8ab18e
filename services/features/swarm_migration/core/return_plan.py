"""Plans the return of a migrated stack to Docker Swarm. ``workflows/stack_return.py`` applies the plan.

Invariant: a service with data on its hosts starts only on those hosts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import is_volume_unpinned
from swarmbus.features.swarm_migration.core import templates
from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.data_locations import (
    find_unusable_host,
    list_recorded_hosts,
    list_written,
    restrict_to_hosts,
)
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.standby import OldService, list_old_services
from swarmbus.features.swarm_migration.core.steps import Action, ImportStep, Kind, Obstacle
from swarmbus.features.swarm_migration.core.volume_checks import describe_missing_volume
from swarmbus.features.swarm_migration.core.writers import DUPLICATE, find_successor, find_swarmbus_writer
from swarmbus.kit.model.data_mounts import DataMount, list_slot_volume_mounts
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.port_protections import DROP_FLAG, list_removed_protections
from swarmbus.kit.model.specs import ServiceSpec, is_global
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.workloads.constraints import is_on_standby
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off

_STAY_REASON: Final = "Docker Swarm has no suspended copy of it, so it stays in swarmbus"


def plan_return(docker: DockerSwarmState, cluster: Cluster, stack: str) -> list[ImportStep]:
    """Return the steps that return a stack to Docker Swarm. The return must not start if one of them is blocked."""
    olds = list_old_services(docker, stack)
    stopped = {each.name for each in olds if each.is_standby}
    steps = {old.name: _plan_restore(old, docker, cluster, stopped) for old in olds}
    running = {each.service_id for each in cluster.tasks if not each.status.state.terminal}
    for name, service in cluster.services.items():
        is_left = steps[name].action is Action.SKIP if name in steps else service.id in running
        if is_one_off(service.spec) and not list_written(service.spec):  # Such as the pull of an interrupted migration.
            continue
        if is_left and get_stack_name(service) == stack and not is_on_standby(service.spec):
            steps[name] = ImportStep(action=Action.STAY, kind=Kind.SERVICE, name=name, why=_STAY_REASON)
    return list(steps.values())


def _plan_restore(old: OldService, docker: DockerSwarmState, cluster: Cluster, stopped: Collection[str]) -> ImportStep:
    """Check that the old service can use the data as it is now, and keep it from starting anywhere else."""
    step = ImportStep(action=Action.RESTORE, kind=Kind.SERVICE, name=old.name, service=old.spec)
    view, new = cluster.view, cluster.services.get(old.name)
    if not old.is_standby:
        if new is None or is_on_standby(new.spec) or old.record.replicas == 0:
            return replace(step, action=Action.SKIP, why="it is not suspended in Docker Swarm")
        return step.block(DUPLICATE)
    spec = old.convert()
    names: dict[str | None, str] = {node.id: node.description.hostname for node in view.nodes.values()}
    volumes = [*list_slot_volume_mounts(spec, "", slot) for slot, _ in old.record.slots or [(1, "")]]
    pins = [view.find_pinned_volume(each.key) for each in volumes if not is_volume_unpinned(view, spec, each)]
    pinned = {names.get(each.node_id, each.node_id) for each in pins if each}
    hosts = set() if is_global(spec) else pinned or list_recorded_hosts(old, docker)
    used = {names.get(each.node_id, "") for each in cluster.live_tasks if new and each.service_id == new.id}
    down = {names[each.id] for each in view.nodes.values() if each.status.state is NodeState.DOWN}
    if new is not None and (obstacle := _find_changed_spec(spec, new)):
        return step.block(obstacle)
    if lost := next((each for each in pins if each and each.missing), None):
        return step.block(Obstacle(describe_missing_volume(view, lost)))  # Docker Swarm would create an empty one.
    if new is not None and (obstacle := _find_other_data(spec, new, cluster)):
        return step.block(obstacle)
    if obstacle := find_successor(old, cluster, stopped):
        return step.block(obstacle)
    if list_written(spec) and used & down:
        why = "it may still run on a node that is down; start that node, or remove it from this cluster"
        return step.block(Obstacle(why))
    if obstacle := find_unusable_host(docker, hosts):
        return step.block(obstacle)
    if len(pinned) > 1 or (hosts and used - hosts):
        why = f"its data is on several hosts ({', '.join(sorted(hosts | used))}), which Docker Swarm cannot track"
        return step.block(Obstacle(why))
    step = restrict_to_hosts(step, hosts, {*docker.hosts.values()})
    if writer := find_swarmbus_writer(cluster, spec, stopped, list_written(spec, cluster)):
        step = step.warn(f"{writer.why}, unless they can share it")
    return step


def _find_changed_spec(spec: ServiceSpec, new: Service) -> Obstacle | None:
    """Check that an old service has the image that last wrote the data, and the same mounts as ``new``."""
    written, image = list_written(new.spec), new.spec.task.container.image
    if written and image != spec.task.container.image:
        command = f"docker service update --detach --image {image} {new.name}"
        return Obstacle(f"its image has changed, and the old one may not be able to read the data; run `{command}`")
    if {*map(str, written)} != {*map(str, list_written(spec))}:
        return Obstacle("its mounts have changed; give it the same ones with `docker service update --detach`")
    return None


def _find_other_data(spec: ServiceSpec, new: Service, cluster: Cluster) -> Obstacle | None:
    """Check that an old service's templates would select the data of ``new``."""
    before, after = (templates.list_templates(*each.task.container.mounts) for each in (spec, new.spec))
    if before != after:
        return Obstacle(
            "the templates in its mounts have changed; give it the same ones with `docker service update --detach`"
        )
    if obstacle := templates.find_differing_template(spec):
        return obstacle
    if obstacle := templates.find_differing_template(new.spec):
        return obstacle
    count, wanted = map(templates.count_slots_with_data, (new.spec, spec))
    if not count:
        return None
    if count != wanted:
        command = f"swarmctl service scale {new.name}={wanted}"
        return Obstacle(
            f"each replica has its own data, and its replica count in Docker Swarm is {wanted}; run `{command}`"
        )
    tasks = (each for each in cluster.tasks if each.service_id == new.id)
    slots = {each.slot for each in tasks if each.desired_state <= TaskState.RUNNING}
    # A slot that failed without a restart must not prevent the return.
    return templates.find_slot_gap(spec, slots) if max(slots, default=0) > count else None


def check_volumes_exist(
    step: ImportStep, old: OldService | None, docker: DockerSwarmState, cluster: Cluster, manager_host: str
) -> ImportStep:
    """Block a return for which Docker Swarm would create an empty volume.

    The manager's engine is queried directly, because nodes report a deleted volume only after their next scan.
    """
    if step.action is not Action.RESTORE or old is None:
        return step
    view, spec = cluster.view, old.convert()
    others = {node.id for node in view.nodes.values() if node.description.hostname != manager_host}
    elsewhere = {get_volume_key(each.held) for each in view.local_volumes.values() if each.node_id in others}

    def exists(each: DataMount) -> bool:
        return (
            each.key.name in cluster.volume_options or each.key in elsewhere or bool(each.mount.volume_driver_options)
        )

    # After a return whose tasks never started, no slot is recorded, so any host can have the volumes.
    for slot, node in old.record.slots or [(slot + 1, "") for slot in range(old.record.replicas or 0)]:
        hosts = [docker.hosts[node]] if node in docker.hosts else docker.hosts.values()
        by_host = (list_slot_volume_mounts(spec, "", slot, {templates.HOSTNAME: host}) for host in hosts)
        for candidates in zip(*by_host, strict=False):
            if not any(map(exists, candidates)):
                name = candidates[0].key.name
                why = (
                    f"no host has its volume {name}; restore it, or run `docker volume create {name}` for an empty one"
                )
                return step.block(Obstacle(why))
    return step


def check_protections(step: ImportStep, cluster: Cluster) -> ImportStep:
    """Block a return that would publish a port without its protections. Docker Swarm ignores them in labels too."""
    if step.action is not Action.RESTORE or (new := cluster.services.get(step.name)) is None:
        return step
    removed = list_removed_protections(new.spec, step.get_service().with_labels({}).convert())
    if not removed:
        return step
    lost = ", ".join(sorted({each.describe() for each in removed}))
    remedy = f"to accept that, first deploy the stack here without those options, and add {DROP_FLAG}"
    return step.block(Obstacle(f"Docker Swarm would publish it without {lost}; {remedy}"))


def find_replaced_image(step: ImportStep, cluster: Cluster) -> str | None:
    """Return a restored service's image if it may have been pruned. An image with a digest can be pulled again."""
    if step.action is not Action.RESTORE or (new := cluster.services.get(step.name)) is None:
        return None
    image = step.get_service().template.image
    return None if image == new.spec.task.container.image or "@" in image else image


def block_pruned_image(step: ImportStep, image: str, cluster: Cluster) -> ImportStep:
    current = cluster.services[step.name].spec.task.container.image
    command = f"docker service update --detach --image {current} {step.name}"
    return step.block(Obstacle(f"its old image {image} is not on this host; pull it, or run `{command}`"))


def should_resume(failed: Collection[str], working: Collection[str], stopped: Mapping[str, Service]) -> bool:
    """Return whether to start a stack here again after a failed return: only if that broke a service that worked here.

    ``stopped`` has the services that the return stopped, as they were before.
    """
    if any(is_on_standby(each.spec) for each in stopped.values()):
        return False  # An interrupted run has left it on standby, and so has lost the replicas and ports that it had.
    return any(name in working and name in stopped for name in failed)
