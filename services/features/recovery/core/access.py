"""Decides which repositories each node may use through the state store. Does no I/O.

Invariants:

- A node may add to the repository of a volume that is pinned to it, and read one that it restores.
- Only a manager may read every repository.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.allocator.ports import PORT_COUNT, PORT_FIRST, compute_first_dynamic_port
from swarmbus.features.recovery.core.settings import find_settings, read_secret_text
from swarmbus.features.recovery.core.store_service import Grant, is_store_service
from swarmbus.features.recovery.records import derive_node_token
from swarmbus.features.volume_backups.core.cluster_location import ACCESS_SECRET, DATA_KEY_SECRET
from swarmbus.features.volume_backups.records import ClusterAccess
from swarmbus.features.volume_backups.system_tasks import Backup, Restore
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.liveness import is_task_on_node, is_task_serving
from swarmbus.kit.model.objects import Secret, Service
from swarmbus.kit.model.security.stored_logins import SYSTEM_SECRET_LABEL
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.ports import get_published_ports
from swarmbus.kit.state.view import StoreView


def has_access(task: TaskSpec) -> bool:
    return any(each.secret_name == ACCESS_SECRET for each in task.container.secrets)


def find_store(view: StoreView) -> Service | None:
    return next((each for each in view.services.values() if is_store_service(each.spec)), None)


def choose_store_port(view: StoreView) -> int:
    """Return the state store's port, also before it exists. That is the free one that the allocator reaches last."""
    if (store := find_store(view)) is not None and store.spec.endpoint.ports:
        return store.spec.endpoint.ports[0].published_port
    taken = {port.published_port for each in view.services.values() for port in get_published_ports(each)}
    first = compute_first_dynamic_port(view.cluster.id if view.cluster else "") - PORT_FIRST
    ports = (PORT_FIRST + (first - step) % PORT_COUNT for step in range(1, PORT_COUNT))
    return next((each for each in ports if each not in taken), 0)


def adapt_access_secret(view: StoreView, secret: Secret, node_id: NodeId) -> Secret:
    if secret.name != ACCESS_SECRET or SYSTEM_SECRET_LABEL not in secret.spec.annotations.labels:
        return secret
    token = derive_node_token(read_secret_text(view, DATA_KEY_SECRET), node_id)
    access = ClusterAccess(node_id=node_id, token=token, port=choose_store_port(view))
    return replace(secret, spec=replace(secret.spec, data=msgspec.json.encode(access)))


def plan_grants(view: StoreView) -> tuple[TaskId, tuple[Grant, ...]] | None:
    """Return the state store's task and the grants that it must have, or None if it serves no repositories."""
    store, settings = find_store(view), find_settings(view)
    if store is None or settings is None or not store.spec.endpoint.ports:
        return None
    task = next(filter(is_task_serving, view.tasks_of_service(store.id).values()), None)
    if task is None:
        return None
    services = (each for each in view.services.values() if has_access(each.spec.task))
    return task.id, tuple(*_iter_grants(view, each, settings.to) for each in services)


def _iter_grants(view: StoreView, service: Service, to: str) -> Iterator[Grant]:
    kind = classify_system_task(service.spec)
    if isinstance(kind, Backup):
        if (pinned := view.find_pinned_volume(kind.volume)) is not None:
            yield Grant(
                node_id=pinned.node_id, to=kind.destination[0], name=kind.repository, can_append=True, keep=kind.keep
            )
        return
    for task in filter(is_task_on_node, view.tasks_of_service(service.id).values()):
        if task.node_id is None or (node := view.nodes.get(task.node_id)) is None:
            continue
        if isinstance(kind, Restore):
            name, where = service.spec.task.container.command[-2:]
            yield Grant(node_id=node.id, to=where, name=name)
        elif node.role is Role.MANAGER:
            yield Grant(node_id=node.id, to=to.rstrip("/"))
