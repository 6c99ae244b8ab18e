"""Decides which hosts a task may connect to in a rehearsal, whose tasks have the credentials of production."""

from __future__ import annotations

from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import Cluster, Node, Object, SpecVersion
from swarmbus.kit.model.paused_activities import Activity, is_paused
from swarmbus.kit.model.workloads.one_off_tasks import is_reader
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView


def list_allowed_hosts(view: StoreView, spec: SpecVersion) -> tuple[str, ...] | None:
    """Return the addresses of the nodes, or None if the task may connect to any host."""
    if not is_paused(view.cluster, Activity.CONNECTIONS) or classify_system_task(spec.task) or is_reader(spec):
        return None
    return tuple(sorted(filter(None, map(_get_address, view.nodes.values()))))


def changes_allowed_hosts(view: StoreView, event: ObjectChangeEvent) -> bool:
    if isinstance(event.old, Cluster) and isinstance(event.new, Cluster):
        return is_paused(event.old, Activity.CONNECTIONS) != is_paused(event.new, Activity.CONNECTIONS)
    return _get_address(event.old) != _get_address(event.new) and is_paused(view.cluster, Activity.CONNECTIONS)


def _get_address(node: Object | None) -> str:
    """Return a node's address, unless it belongs to the original cluster or to a router, which others are behind too."""
    return node.status.addr if isinstance(node, Node) and node.backed_up_at is None and not get_site(node) else ""
