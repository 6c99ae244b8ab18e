"""Plans the import of a Docker Swarm cluster, without I/O. ``workflows/service_import.py`` applies the plan.

Invariants:

- Existing objects are unchanged, except that missing node labels are added.
- A service is created only if all its dependencies exist.
- A service isn't created if it could start without its data.
- Repeating an import changes nothing.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import is_volume_unpinned
from swarmbus.features.swarm_migration.core import templates
from swarmbus.features.swarm_migration.core.data_locations import list_written, restrict_to_hosts
from swarmbus.features.swarm_migration.core.docker_objects import (
    DockerConfig,
    DockerNetwork,
    DockerNode,
    DockerSecret,
    DockerService,
    DockerSwarmState,
    DockerTask,
    list_placed_slots,
)
from swarmbus.features.swarm_migration.core.docker_specs import DockerSpec, Ids
from swarmbus.features.swarm_migration.core.steps import Action, ImportStep, Kind, Obstacle
from swarmbus.features.swarm_migration.core.volume_checks import check_volumes, suggest_host_constraint
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.networking.network_rules import ENGINE_BUILTIN_NETWORKS
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Annotations, SecretSpec, ServiceSpec, is_global
from swarmbus.kit.model.storage.local_volumes import SLOT, find_local_volume_mounts
from swarmbus.kit.model.workloads.constraints import selects_nodes
from swarmbus.kit.state.view import StoreView
from swarmbus.spec.differences import find_differences

_EXISTING_REASON: Final = "it exists here and keeps its content, which may differ from Docker Swarm's"
_SKIPPED_JOB_REASON: Final = "this job would run again; to import it, specify its name"


def plan_import(
    docker: DockerSwarmState, existing: Ids, view: StoreView, names: Collection[str]
) -> tuple[ImportStep, ...]:
    """Return the import steps in order. ``names`` are the services to import; empty means all.

    ``view`` has this cluster's settings, nodes, and local volumes.
    """
    nodes = view.nodes.values()
    services = [each for each in docker.services if not names or each.name in names]
    used = find_dependencies((each.spec for each in services), docker.network_names)
    used -= {(Kind.NETWORK, each) for each in ENGINE_BUILTIN_NETWORKS}
    steps = [
        *_plan_node_label_imports(docker.nodes, nodes),
        *(_plan_network_import(x, existing, nodes) for x in docker.networks if (Kind.NETWORK, x.name) in used),
        *(_plan_config_import(x, existing) for x in docker.configs if (Kind.CONFIG, x.name) in used),
        *(_plan_secret_import(x, existing, docker) for x in docker.secrets if (Kind.SECRET, x.name) in used),
    ]
    missing = {(step.kind, step.name) for step in steps if step.is_blocked}
    jobs = [] if names else [each.name for each in services if each.spec.is_job]
    steps += (_plan_service_import(each, docker, existing, view, missing) for each in services if each.name not in jobs)
    steps += (ImportStep(action=Action.SKIP, kind=Kind.SERVICE, name=name, why=_SKIPPED_JOB_REASON) for name in jobs)
    return tuple(steps)


def find_dependencies(specs: Iterable[DockerSpec], network_names: Mapping[str, str]) -> set[tuple[Kind, str]]:
    """Return the type and name of each object that these service specs use."""
    found = set[tuple[Kind, str]]()
    for spec in specs:
        found |= {(Kind.NETWORK, network_names.get(each, each)) for each in spec.network_ids}
        found |= {(Kind.SECRET, each) for each in spec.template.secret_names}
        found |= {(Kind.CONFIG, each) for each in spec.template.config_names}
    return found


def _plan_node_label_imports(docker_nodes: Iterable[DockerNode], cluster_nodes: Iterable[Node]) -> Iterator[ImportStep]:
    by_name = {node.description.hostname: node for node in cluster_nodes}
    for each in docker_nodes:
        name, node = each.hostname, by_name.get(each.hostname)
        if node is None and each.labels:
            why = f"it has not joined this cluster; labels: {_format_labels(each.labels)}"
            yield ImportStep(action=Action.BLOCK, kind=Kind.NODE, name=name, why=why)
        elif node is not None:
            lacking = {key: text for key, text in each.labels.items() if key not in node.spec.annotations.labels}
            if lacking:
                why = _format_labels(lacking)
                yield ImportStep(action=Action.LABEL, kind=Kind.NODE, name=name, why=why, labels=lacking)


def _plan_network_import(network: DockerNetwork, existing: Ids, nodes: Collection[Node]) -> ImportStep:
    step = ImportStep(action=Action.CREATE, kind=Kind.NETWORK, name=network.name)
    if (step.kind, step.name) in existing:
        return replace(step, action=Action.SKIP)
    try:
        return replace(step, spec=network.convert(nodes))
    except SwarmError as error:
        return step.block(Obstacle(str(error)))


def _plan_config_import(config: DockerConfig, existing: Ids) -> ImportStep:
    step = ImportStep(action=Action.CREATE, kind=Kind.CONFIG, name=config.name)
    if (step.kind, step.name) in existing:
        return replace(step, action=Action.SKIP, why=_EXISTING_REASON)
    return replace(step, spec=config.convert())


def _plan_secret_import(secret: DockerSecret, existing: Ids, docker: DockerSwarmState) -> ImportStep:
    name, labels = secret.name, secret.labels
    step = ImportStep(action=Action.CREATE, kind=Kind.SECRET, name=name)
    if (step.kind, name) in existing:
        return replace(step, action=Action.SKIP, why=_EXISTING_REASON)
    if name in docker.secret_values:
        spec = SecretSpec(annotations=Annotations(name=name, labels=labels), data=docker.secret_values[name])
        return replace(step, why="read from a running container", spec=spec)
    for task, path in secret.iter_files(docker.tasks):
        if task.node_id != docker.node_id:
            host = docker.hosts.get(task.node_id, "HOST")
            # The remote shell parses the command again.
            read = f"ssh root@{host} docker exec --user 0 {task.container_id[:12]} cat {shlex.quote(shlex.quote(path))}"
            flags = "".join(f"--label {shlex.quote(f'{key}={text}')} " for key, text in sorted(labels.items()))
            command = f"{read} | swarmctl secret create {flags}{name} -"
            return step.block(Obstacle(f"it can be read only on another host, such as {host}; run `{command}`"))
    return step.block(Obstacle(f"Docker does not export secrets; run swarmctl secret create {name} FILE"))


def _plan_service_import(
    service: DockerService,
    docker: DockerSwarmState,
    existing: Ids,
    view: StoreView,
    missing: Collection[tuple[Kind, str]],
) -> ImportStep:
    step, networks = ImportStep(action=Action.CREATE, kind=Kind.SERVICE, name=service.name), docker.network_names
    if (step.kind, step.name) in existing:
        return replace(step, action=Action.SKIP)
    if lacking := sorted(" ".join(each) for each in find_dependencies([service.spec], networks) if each in missing):
        return step.block(Obstacle(f"it requires {', '.join(lacking)}"))
    try:
        spec = service.spec.convert(existing, networks)
    except SwarmError as error:
        return step.block(Obstacle(str(error)))
    tasks, stopped = docker.list_tasks(service.id), docker.stopped_slots.get(service.id)
    slots = list_placed_slots(tasks) if stopped is None else stopped
    if obstacle := _find_template_obstacle(spec, [slot for slot, _ in slots]):
        return step.block(obstacle)
    checks = dict.fromkeys(check_volumes(view, spec, tasks, docker.hosts, stopped))
    for check in checks:
        if check.rejects:
            return step.block(Obstacle(check.text))
    warnings = (*(each.text for each in checks), *find_differences([spec], ()))
    step = replace(step, service=service.spec, warnings=warnings, waits_for_docker=any(each.blocks for each in checks))
    if stopped is not None:
        return step  # A stack's migration places its services itself.
    return _keep_with_unpinned_data(step, _drop_pinned_mounts(view, spec), tasks, docker, view)


def _find_template_obstacle(spec: ServiceSpec, slots: Collection[int]) -> Obstacle | None:
    """Check that a service's templates select the same data here."""
    obstacle = templates.find_differing_template(spec) or templates.find_slot_gap(spec, slots)
    return obstacle or (templates.find_changed_identity(spec, slots) if list_written(spec) else None)


def _drop_pinned_mounts(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    pinned = [each.mount for each in list_slot_volume_mounts(spec, "", 1) if not is_volume_unpinned(view, spec, each)]
    mounts = tuple(each for each in spec.task.container.mounts if each not in pinned)
    return replace_container(spec, mounts=mounts)


def _keep_with_unpinned_data(
    step: ImportStep, spec: ServiceSpec, tasks: Collection[DockerTask], docker: DockerSwarmState, view: StoreView
) -> ImportStep:
    """Constrain a service to the hosts of its data. ``spec`` has only the mounts to which no pin leads its tasks."""
    written, fields = list_written(spec), templates.list_host_fields(spec)
    if not (fields or any(each.path for each in written) or any(find_local_volume_mounts(spec.task))):
        return step
    hosts = {docker.hosts.get(node, node) for _, node in list_placed_slots(tasks)}
    joined = {node.description.hostname for node in view.nodes.values()}
    if hosts - joined and not is_global(spec):
        return step.block(Obstacle(f"its data is on host {min(hosts - joined)}, which has not joined this cluster"))
    if len(hosts) > 1 and SLOT in fields:
        return step.block(templates.SCATTERED_SLOTS)
    is_placed = hosts or is_global(spec) or selects_nodes(spec.task.placement.constraints)
    if not is_placed and len(joined | {*docker.hosts.values()}) > 1:
        why = f"Docker Swarm has no task that shows which host has its data; {suggest_host_constraint(spec)}"
        return step.block(Obstacle(why))
    if written and any(task.is_active for task in tasks):
        step = replace(step, waits_for_docker=True)
    return restrict_to_hosts(step, hosts, joined)


def _format_labels(labels: Mapping[str, str]) -> str:
    return ", ".join(f"{key}={text}" if text else key for key, text in sorted(labels.items()))
