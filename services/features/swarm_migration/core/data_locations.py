"""Finds a service's data and the hosts that have it, and keeps the service on those hosts."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from swarmbus.features.swarm_migration.core import templates
from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.standby import OldService
from swarmbus.features.swarm_migration.core.steps import ImportStep, Obstacle
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.mounted_data import DataLocation, locate_data


def list_written(spec: ServiceSpec | SpecVersion, cluster: Cluster | None = None) -> set[DataLocation]:
    """Return the named volumes and host paths that a service can write data to."""
    mounts = (each for each in spec.task.container.mounts if each.type in {MountType.VOLUME, MountType.BIND})
    written = (each for each in mounts if each.source and not each.read_only and not each.source.endswith(".sock"))
    return {locate(each.source, each.volume_driver_options, cluster) for each in written}


def list_volumes(old: OldService, cluster: Cluster) -> set[DataLocation]:
    """Return the local volumes of all of a service's slots."""
    spec, slots = old.convert(), old.record.slots or [(1, "")]
    volumes = (*list_slot_volume_mounts(spec, "", slot) for slot, _ in slots)
    return {locate(each.key.name, each.mount.volume_driver_options, cluster) for each in volumes}


def locate(source: str, options: Mapping[str, str] | None, cluster: Cluster | None) -> DataLocation:
    return locate_data(source, options or (cluster.volume_options.get(source) if cluster else None))


def list_recorded_hosts(old: OldService, docker: DockerSwarmState) -> set[str]:
    """Return the hosts that have a service's data, which is in local volumes or in host paths that it writes to."""
    spec = old.convert()
    is_host_specific = templates.list_host_fields(spec)
    has_data = [*list_slot_volume_mounts(spec, "", 1)] or any(each.path for each in list_written(spec))
    return {docker.hosts.get(node, node) for _, node in old.record.slots if has_data or is_host_specific}


def find_unusable_host(docker: DockerSwarmState, hosts: set[str]) -> Obstacle | None:
    """Check that Docker Swarm can start a service whose data is on ``hosts``."""
    usable = {each.hostname for each in docker.nodes if each.is_active and each.is_ready}
    if missing := hosts - usable:
        return Obstacle(
            f"its data is on host {min(missing)}, which is not a ready Docker Swarm node with the availability active"
        )
    if not usable:
        return Obstacle("no Docker Swarm node accepts tasks; run `docker node update --availability active NODE`")
    return None


def restrict_to_hosts(step: ImportStep, hosts: set[str], eligible: set[str]) -> ImportStep:
    """Add constraints that keep a service on ``hosts``, if it has any, and a warning for each."""
    service, others = step.get_service(), sorted(eligible - hosts) if hosts else []
    wanted = [f"node.hostname=={min(hosts)}" if len(hosts) == 1 else f"node.hostname!={each}" for each in others]
    added = [each for each in dict.fromkeys(wanted) if each not in service.constraints]
    step = replace(step, service=service.with_constraints((*service.constraints, *added)))
    return step.warn(*(f"it gets the constraint {each}, so that it stays with its data" for each in added))
