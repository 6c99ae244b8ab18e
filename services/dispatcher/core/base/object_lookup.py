"""Resolves a user's reference to an object: by exact ID, then by exact name, then by unique ID prefix."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TypeVar, cast

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    Extension,
    Network,
    Node,
    Resource,
    Secret,
    Service,
    Task,
    Volume,
)
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.view import StoreView

PREFIX_MIN = 1
LISTED_MAX = 5
HINTS_MAX = 1000
"""With more objects than this, "did you mean" suggestions are skipped, because they would block other requests."""
LENGTH_MAX = 1000
"""The maximum length of a reference. No name or ID is longer.

Longer references are rejected early, because comparing them with every name would be slow.
"""

NamedT = TypeVar("NamedT", Service, Secret, Config, Network, Volume, Extension, Resource)


def find_service(view: StoreView, ref: str) -> Service:
    """Return the service that ``ref`` names. Raises NotFound, or FailedPrecondition if ``ref`` is ambiguous."""
    check_reference_length("service", ref)
    found = view.services.get(ServiceId(ref)) or view.find_service_by_name(ref)
    if found is not None:
        return found
    return _find_by_id_prefix("service", view.services, ref, lambda service: service.name)


def find_by_name[NamedT: (Service, Secret, Config, Network, Volume, Extension, Resource)](
    objects: Iterable[NamedT], name: str
) -> NamedT | None:
    """Return the object with this name, ignoring case."""
    return next((each for each in objects if each.name.lower() == name.lower()), None)


def find_by_id_or_name[KeyT: str, NamedT: (Service, Secret, Config, Network, Volume, Extension, Resource)](
    object_type: str, objects: Mapping[KeyT, NamedT], ref: str, current: Iterable[NamedT] | None = None
) -> NamedT:
    """Return an object by ID, name, or ID prefix. If ``current`` is given, names are looked up only there."""
    check_reference_length(object_type, ref)
    found = objects.get(cast("KeyT", ref)) or find_by_name(objects.values() if current is None else current, ref)
    return found if found is not None else _find_by_id_prefix(object_type, objects, ref, lambda each: each.name)


def find_version[KeyT: str, VersionedT: (Secret, Config)](
    object_type: str, versions: Mapping[KeyT, VersionedT], ref: str
) -> VersionedT:
    """Return a secret or config by ID, name (the current version), or ID prefix."""
    current = (each for each in versions.values() if each.superseded_by is None)
    return find_by_id_or_name(object_type, versions, ref, current)


def format_node_reference(view: StoreView, node_id: NodeId) -> str:
    """Return a node's name for use in a command, or its ID if the name is ambiguous or would need quoting."""
    node = view.nodes.get(node_id)
    if node is not None and re.fullmatch(r"\w[\w.-]*", node.name):
        with suppress(NotFound, FailedPrecondition):
            if find_node(view, node.name).id == node_id:
                return node.name
    return node_id


def find_node(view: StoreView, ref: str) -> Node:
    """Return a node by ID, name, hostname, or ID prefix. Nodes that aren't archived take precedence.

    Names are matched case-insensitively. If several nodes match, an exact match takes precedence.
    """
    check_reference_length("node", ref)
    found = view.nodes.get(NodeId(ref))
    if found is not None:
        return found
    named = [node for node in view.nodes.values() if node.name.lower() == ref.lower()]
    # Fall back to the hostname even if the node has its own name, because Docker uses only hostnames.
    named = named or [node for node in view.nodes.values() if node.description.hostname.lower() == ref.lower()]
    named = [node for node in named if ref in {node.name, node.description.hostname}] or named
    named = [node for node in named if not node.status.archived] or named
    if len(named) == 1:
        return named[0]
    if named:
        raise _ambiguous_reference_error("node", ref, (node.id for node in named))
    return _find_by_id_prefix("node", view.nodes, ref, lambda node: node.name)


def find_task(view: StoreView, ref: str) -> Task:
    """Return a task by ID, name (``service.slot`` or ``service.slot.id``), or ID prefix."""
    check_reference_length("task", ref)
    found = view.tasks.get(TaskId(ref))
    if found is not None:
        return found
    service_name, _, rest = ref.rpartition(".") if ref.count(".") == 1 else ref.partition(".")
    service = view.find_service_by_name(service_name) if rest else None
    if service is not None:
        slot, _, task_id = rest.partition(".")
        tasks = [
            task
            for task in view.tasks_of_service(service.id).values()
            if slot in {str(task.slot), task.node_id} and task_id in {"", task.id}
        ]
        if tasks:
            return max(tasks, key=lambda t: (t.desired_state <= TaskState.RUNNING, t.meta.created_at, t.id))
    return _find_by_id_prefix("task", view.tasks, ref, lambda task: format_full_task_name(view, task))


def check_reference_length(object_type: str, ref: str) -> None:
    """Raise NotFound if a reference is too long to be a name or ID."""
    if len(ref) > LENGTH_MAX:
        raise NotFound(f"there is no {object_type} with a name of {len(ref)} characters that starts with {ref[:60]!r}")


def find_cluster(view: StoreView, ref: str) -> Cluster:
    """Return the cluster. ``ref`` must be empty, the cluster's name, or a prefix of its ID."""
    cluster = view.cluster
    if cluster is None:
        raise FailedPrecondition("the cluster has not been created yet")
    name = cluster.spec.annotations.name
    if ref and ref != name and not cluster.id.startswith(ref):
        raise NotFound(f"there is no cluster {ref!r}; this cluster is named {name!r}")
    return cluster


def format_full_task_name(view: StoreView, task: Task) -> str:
    """Return a task's full name, ``service.slot.id``. For a global service, the node ID replaces the slot."""
    service = view.services.get(task.service_id)
    prefix = task.service_id if service is None else service.name
    return f"{prefix}.{task.slot or task.node_id or 0}.{task.id}"


def _find_by_id_prefix[KeyT: str, ObjectT: (Node, Service, Task, Secret, Config, Network, Volume, Extension, Resource)](
    object_type: str, objects: Mapping[KeyT, ObjectT], ref: str, name: Callable[[ObjectT], str]
) -> ObjectT:
    matches = [obj for key, obj in objects.items() if len(ref) >= PREFIX_MIN and key.startswith(ref)]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise _ambiguous_reference_error(object_type, ref, (obj.id for obj in matches))
    names = {name(obj).lower(): name(obj) for obj in (objects.values() if len(objects) <= HINTS_MAX else ())}
    import difflib  # noqa: PLC0415 - only needed for errors

    close = difflib.get_close_matches(ref.lower(), names, n=1)
    hint = f"; did you mean {names[close[0]]!r}?" if close else ""
    raise NotFound(f"there is no {object_type} {ref!r}{hint}")


def _ambiguous_reference_error(object_type: str, ref: str, ids: Iterable[str]) -> FailedPrecondition:
    return FailedPrecondition(f"{object_type} {ref!r} is ambiguous: it matches {format_name_list(ids)}")


def format_name_list(names: Iterable[str]) -> str:
    """Format the first few names as a sorted, comma-separated list."""
    found = sorted(names)
    return ", ".join(found[:LISTED_MAX]) + (", …" if len(found) > LISTED_MAX else "")
