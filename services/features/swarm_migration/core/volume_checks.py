"""Checks that a service imported from Docker Swarm will run on its data and be its only writer.

Docker Swarm doesn't record where a volume's data is, so the check uses the host of each slot's latest task.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from swarmbus.dispatcher.core.local_volumes.affinity import (
    is_volume_unpinned,
)
from swarmbus.features.swarm_migration.core import templates
from swarmbus.features.swarm_migration.core.docker_objects import DockerTask, PlacedSlot, list_placed_slots
from swarmbus.kit.model.data_mounts import DataMount, list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL, VolumeKey, get_volume_key
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.constraints import Operator, parse_constraints
from swarmbus.kit.state.view import StoreView, get_node_name


class VolumeCheck(FrozenStruct):
    """One result of the check."""

    text: str
    rejects: bool = False
    """Whether the service must not be imported."""
    blocks: bool = False
    """Whether the imported service waits until the Docker Swarm service has stopped."""


def check_volumes(
    view: StoreView,
    spec: ServiceSpec,
    tasks: Collection[DockerTask],
    hosts: dict[str, str],
    stopped_slots: list[PlacedSlot] | None,
) -> Iterator[VolumeCheck]:
    """Check a service's local volumes. ``tasks`` are its tasks in Docker Swarm, and ``hosts`` maps node IDs to names."""
    slots = list_placed_slots(tasks) if stopped_slots is None else stopped_slots
    is_active = stopped_slots is None and any(each.is_active for each in tasks)
    if not slots:
        yield from _check_unused_volumes(view, spec, hosts.values())
    used_on: dict[VolumeKey, set[str]] = {}
    for slot, node_id in slots:
        for mounted in list_slot_volume_mounts(spec, "", slot):
            used_on.setdefault(mounted.key, set()).add(hosts.get(node_id) or node_id)
    for slot, node_id in slots:
        host = hosts.get(node_id) or node_id
        for mounted in list_slot_volume_mounts(spec, "", slot):
            if templates.find_differing_fields(spec, mounted.mount):
                continue  # The name that Docker Swarm used is unknown.
            is_writing = is_active and not mounted.mount.read_only
            if is_volume_unpinned(view, spec, mounted):
                yield from _check_reported(view, mounted, host)
            elif len(used_on[mounted.key]) == 1 or _find_pinned_host(view, mounted) == host:
                yield from _check_pinned_volume(view, spec, mounted, host, is_writing=is_writing)
            else:
                yield _check_separate_copy(view, mounted, host, used_on[mounted.key])


def _find_pinned_host(view: StoreView, mounted: DataMount) -> str:
    pinned = view.find_pinned_volume(mounted.key)
    node = None if pinned is None else view.nodes.get(pinned.node_id)
    return "" if node is None else node.description.hostname


def _check_separate_copy(view: StoreView, mounted: DataMount, host: str, hosts: set[str]) -> VolumeCheck:
    """Check a volume that replicas use on several hosts. The user must choose one copy, or a copy for each node."""
    volume, chosen = mounted.key.name, _find_pinned_host(view, mounted)
    if chosen in hosts:
        return VolumeCheck(
            text=f"all replicas use the pinned copy of volume {volume} on {chosen}, not the one on {host}"
        )
    text = (
        f"its replicas have separate copies of volume {volume} on {', '.join(sorted(hosts))}; to use one of them, run "
        f"`swarmctl volume pin docker/{volume} NODE`. To keep a copy on each, add `volume-label={PIN_LABEL}=no` to the mount"
    )
    return VolumeCheck(text=text, rejects=True)


def _list_copy_nodes(view: StoreView, mounted: DataMount) -> set[NodeId]:
    return {each.node_id for each in view.local_volumes.values() if get_volume_key(each.held) == mounted.key}


def _list_host_nodes(view: StoreView, host: str) -> set[NodeId]:
    return {node.id for node in view.nodes.values() if node.description.hostname == host}


def _check_unused_volumes(view: StoreView, spec: ServiceSpec, hosts: Collection[str]) -> Iterator[VolumeCheck]:
    """Check a service that has no task history, as after it was scaled to 0. Any of the ``hosts`` can have its data.

    Once they all report their volumes, the cluster uses the only copy, or waits for a user to choose one.
    """
    rules = parse_constraints(spec.task.placement.constraints)
    named = {each.value for each in rules if each.key.lower() == "node.hostname" and each.operator is Operator.EQUAL}
    joined = {each.description.hostname for each in view.nodes.values() if spec.task.driver in each.description.drivers}
    absent = (named or {*hosts}) - joined
    if absent and (mounted := next(list_slot_volume_mounts(spec, "", 1), None)):
        text = (
            f"Docker Swarm has no task that shows which host has volume {mounted.key.name}; "
            f"join {', '.join(sorted(absent))} to this cluster with Docker"
        )
        yield VolumeCheck(text=text if named else f"{text}, or {suggest_host_constraint(spec)}", rejects=True)


def suggest_host_constraint(spec: ServiceSpec) -> str:
    return f"run `docker service update --detach --constraint-add node.hostname==HOST {spec.annotations.name}`"


def _check_reported(view: StoreView, mounted: DataMount, host: str) -> Iterator[VolumeCheck]:
    """Check that a host that has joined reports the copy that Docker Swarm used."""
    nodes = _list_host_nodes(view, host)
    if nodes and not nodes & _list_copy_nodes(view, mounted):
        text = (
            f"the data of volume {mounted.key.name} is on host {host}, but that node does not report it yet; "
            "wait a minute, or check that it uses the same Docker engine"
        )
        yield VolumeCheck(text=text, rejects=True)


def describe_missing_volume(view: StoreView, pinned: LocalVolume) -> str:
    node = get_node_name(view, pinned.node_id)
    return (
        f"volume {pinned.name} is missing from node {node}; restore it, or run "
        f"`swarmctl volume pin --force docker/{pinned.name} {node}` to accept an empty or recreated volume"
    )


def _check_pinned_volume(
    view: StoreView, spec: ServiceSpec, mounted: DataMount, host: str, *, is_writing: bool
) -> Iterator[VolumeCheck]:
    """Verify that the cluster will choose the copy of a volume that Docker Swarm used."""
    volume, pinned = mounted.key.name, view.find_pinned_volume(mounted.key)
    nodes, copies = _list_host_nodes(view, host), _list_copy_nodes(view, mounted)
    where = f"the data of volume {volume} is on host {host}"
    scale = f"waits until you run `docker service scale {spec.annotations.name}=0`"
    if pinned is not None and pinned.missing:
        yield VolumeCheck(text=describe_missing_volume(view, pinned), rejects=True)
    elif not nodes:
        yield VolumeCheck(text=f"{where}, which has not joined this cluster", rejects=True)
    elif not nodes & copies:
        yield from _check_reported(view, mounted, host)
    elif not (copies if pinned is None else {pinned.node_id}) <= nodes:
        command = f"run `swarmctl volume pin docker/{volume} {get_node_name(view, min(nodes & copies))}`"
        text = f"{where}, but another node has a copy too; {command}"
        if pinned is not None:
            text = (
                f"{where}, but this cluster uses its copy on {get_node_name(view, pinned.node_id)}. A pin applies to every "
                f"service that mounts the name. If no other service needs that copy, {command}. Otherwise, add "
                f"`volume-label={PIN_LABEL}=no` to the mount, and constrain the service to {host}"
            )
        yield VolumeCheck(text=text, rejects=True)
    elif is_writing:
        text = f"Docker Swarm is using volume {volume} on host {host}, so the imported service {scale}"
        yield VolumeCheck(text=text, blocks=True)
