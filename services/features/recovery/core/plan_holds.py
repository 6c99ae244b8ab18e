"""Keeps a recovery from repeating work, and a rehearsal from using the original's storage. Does no I/O.

Invariant: a job counts as done in the new cluster only if it finished in the lost one. Otherwise, it waits for the user.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256

from msgspec.structs import replace

from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.specs import Replicated, ReplicatedJob, ServiceSpec, is_global, is_job
from swarmbus.kit.model.states import DependencyCondition, MountType, RestartCondition, TaskState
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.kit.model.storage.databases import recognize_database
from swarmbus.kit.model.storage.local_volumes import get_volume_key, get_volume_reference_names, is_stored_on_node
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.kit.model.workloads.scaling import with_fixed_replicas
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.releases.core.adapted_services import (
    Note,
    change_specs,
    filter_nodes,
    format_scale_command,
    with_placement,
)


def hold_service(service: Service) -> tuple[Service, Remedy]:
    """Return a service that no node runs, and the command that starts it."""

    def hold(spec: ServiceSpec) -> ServiceSpec:
        placement = spec.task.placement
        return with_placement(spec, replace(placement, constraints=(*dict.fromkeys((*placement.constraints, HELD)),)))

    command = swarmctl("service update --constraint-rm", HELD, service.name)
    if copy := service.spec.task.copies:
        command = swarmctl("volume backup", get_volume_reference_names(get_volume_key(copy))[1])
    return change_specs(service, hold), command


def stop_service(service: Service, reason: str) -> tuple[Service, Note]:
    """Return a service that a rehearsal doesn't start. An autoscaled one is pinned, so that nothing wakes it."""
    if isinstance(service.spec.mode, Replicated):
        stopped = replace(change_specs(service, lambda spec: with_fixed_replicas(spec, 0)), scale=None)
        command = format_scale_command(service.spec)
    else:
        stopped, command = hold_service(service)
    text = f"service {service.name} is not started in a rehearsal, because {reason}"
    return stopped, Note(
        text=text, remedy=suggest("to start it, run ", command, "; a deployment of its stack can start it too")
    )


def find_external_volume(spec: ServiceSpec) -> str:
    """Return a mounted volume that is stored outside the nodes, where the original cluster may be using it.

    A read-only mount counts too, because a driver can detach a disk from the original host to attach it here.
    """
    for mount in spec.task.container.mounts:
        is_remote = not is_stored_on_node(mount.volume_driver, mount.volume_driver_options)
        is_remote = is_remote and mount.volume_driver_options.get("type") not in {"tmpfs", "ramfs"}
        if mount.type is MountType.CLUSTER or is_remote:
            return mount.source or mount.target
    return ""


def list_one_shot_services(services: Sequence[Service]) -> set[str]:
    """Return the lowercase names of the services that others expect to complete, or that must never be restarted."""
    single = (each for each in services if each.spec.task.restart.condition is RestartCondition.NONE)
    names = {each.name.lower() for each in single if not _is_server(each.spec)}
    dependencies = (*service.spec.depends_on for service in services)
    return names | {each.service.lower() for each in dependencies if each.condition is DependencyCondition.COMPLETED}


def is_unfinished(service: Service, tasks: Sequence[Task], *, is_one_shot: bool) -> bool:
    """Return whether a job or one-shot service would run again, given its saved tasks."""
    spec = service.spec
    if not (is_unscheduled_job(spec) or (is_one_shot and not is_job(spec))):
        return False
    if not isinstance(spec.mode, ReplicatedJob | Replicated):
        return not tasks
    is_final = spec.task.restart.condition is RestartCondition.NONE
    done = {task.slot for task in tasks if is_final or task.status.state is TaskState.COMPLETE}
    return len(done) < (spec.mode.total_completions if isinstance(spec.mode, ReplicatedJob) else spec.mode.replicas)


def carry_over_tasks(service: Service, tasks: Sequence[Task], nodes: Sequence[Node]) -> list[Task]:
    """Return the finished tasks to store with a service. A global one has done its work on each of the new nodes."""
    current = [replace(task, spec_version=service.spec_version, generic=(), volumes=()) for task in tasks]
    if not is_global(service.spec):
        return current
    return [
        replace(task, id=TaskId(sha256(f"{task.id}/{node.id}".encode()).hexdigest()[: len(task.id)]), node_id=node.id)
        for task in current[:1]
        for node in filter_nodes(nodes, service.spec.task.placement.constraints)
    ]


def _is_server(spec: ServiceSpec) -> bool:
    return bool(spec.endpoint.ports) or is_system_service(spec) or recognize_database(spec.task) is not None
