"""Derives the service of a one-off task from one of an application's services. Does no I/O.

Invariants:

- The task has the source service's image, variables, secrets, configs, networks, and volumes.
- The task receives no traffic. It has no ports, network aliases, hostname, or labels that a proxy could route by.
- The task follows a pinned volume to its node, and never causes a volume to be pinned.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model import specs
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume, Service
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL, get_requested_pinning, get_volume_key
from swarmbus.kit.model.validation.secret_variables import select_secret_variables_label
from swarmbus.kit.model.workloads.one_off_tasks import IDLE_COMMAND, ONE_OFF_LABEL
from swarmbus.kit.model.workloads.persistent_paths import with_directory
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL

_PORT_TEMPLATE: Final = re.compile(r'\{\{-?\s*\.Task\.Port(?:\s+"([^"]*)")?\s*-?\}\}')


def build_one_off_spec(
    source: Service, name: str, volumes: Sequence[LocalVolume], active_nodes: Collection[NodeId]
) -> specs.ServiceSpec:
    """Return the spec of a one-off service. ``active_nodes`` are the nodes that run the source service's tasks."""
    spec, placement = source.spec, source.spec.task.placement
    mounts, node = _resolve_volumes(source, volumes, active_nodes)
    container = replace(
        spec.task.container,
        command=IDLE_COMMAND,
        args=(),
        env=tuple(_replace_port_templates(entry, spec.endpoint.ports) for entry in spec.task.container.env),
        mounts=mounts,
        labels=select_secret_variables_label(spec.task.container.labels),
        hostname="",
        health_check=specs.HealthCheck(test=("NONE",)),
        tty=False,
        open_stdin=False,
        # Stop the task with SIGKILL. Its main process is `sleep`, which ignores other signals when it runs as PID 1.
        stop_signal="SIGKILL",
    )
    constraints = (*placement.constraints, *((f"node.id=={node}",) if node else ()))
    task = replace(
        spec.task,
        container=container,
        restart=specs.RestartPolicy(condition=RestartCondition.NONE),
        placement=replace(placement, constraints=constraints, anti_affinity=(), priority=min(0, placement.priority)),
        networks=tuple(
            specs.NetworkAttachmentConfig(target=each.target, driver_options=each.driver_options)
            for each in spec.task.networks
        ),
        force_update=0,
    )
    # Copy the expiry label, because a service without it would make a preview environment permanent.
    labels = {key: value for key, value in spec.annotations.labels.items() if key in {STACK_LABEL, EXPIRY_LABEL}}
    annotations = specs.Annotations(name=name, labels={**labels, ONE_OFF_LABEL: source.name})
    one_off = specs.ServiceSpec(annotations=annotations, task=task, mode=specs.ReplicatedJob())
    return with_directory(one_off, get_app_directory(spec.task))


def _resolve_volumes(
    source: Service, volumes: Sequence[LocalVolume], active_nodes: Collection[NodeId]
) -> tuple[tuple[specs.Mount, ...], NodeId | None]:
    """Return the mounts of the service's first replica, and the node to use if no pinned volume determines one."""
    resolved: dict[str, specs.Mount] = {}
    candidates: list[NodeId] = []
    has_pinned = False
    for mounted in list_slot_volume_mounts(source.spec, source.id, 1):
        copies = [each for each in volumes if get_volume_key(each.held) == mounted.key]
        if mounted.is_optional and not copies:
            continue
        mount = replace(mounted.mount, source=mounted.key.name)
        if any(each.kept for each in copies) and get_requested_pinning(mount) is not False:
            has_pinned = True
        else:
            mount = replace(mount, labels={**mount.labels, PIN_LABEL: "no"})
            candidates += (each.node_id for each in copies if not each.missing)
        resolved[mount.target] = mount
    mounts = tuple(resolved.get(each.target, each) for each in source.spec.task.container.mounts)
    if has_pinned or not resolved:
        return mounts, None
    return mounts, min(active_nodes or candidates, default=None)


def _replace_port_templates(entry: str, ports: Sequence[specs.PortConfig]) -> str:
    """Replace references to the task's ports with the target port numbers, because a one-off task has no ports."""

    def find_number(match: re.Match[str]) -> str:
        return next((str(port.target_port) for port in ports if match[1] in {None, port.name}), match[0])

    return _PORT_TEMPLATE.sub(find_number, entry)
