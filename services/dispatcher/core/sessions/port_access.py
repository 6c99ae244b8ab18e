"""Decides which of a task's ports are bound to loopback on a node without a firewall for task ports."""

from __future__ import annotations

from swarmbus.kit.messages.session import PortAccess
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_policies import can_bind_to_loopback, is_restricted
from swarmbus.kit.model.networking.route_costs import is_listed_for_discovery
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.states import PublishMode, Role
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES, has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView, get_task_node, get_task_spec


def find_port_access(view: StoreView, task: Task) -> dict[str, PortAccess]:
    """Return who may connect to each of a task's ports. Other hosts may connect to a port that isn't listed."""
    spec, service = get_task_spec(view, task), view.services.get(task.service_id)
    node = get_task_node(view, task)
    if spec is None or service is None or node is None or not spec.endpoint.ports:
        return {}
    if has_capability(node, NodeCapability.TASK_FIREWALL) or not can_bind_to_loopback(node, view.nodes.values()):
        return {}
    routed = (each for each in service.spec.endpoint.ports if each.publish_mode is PublishMode.INGRESS)
    current = [effective_port(each, service.spec.annotations.labels) for each in routed]
    is_encrypted = view.cluster is None or view.cluster.spec.ingress.encrypted
    found: dict[str, PortAccess] = {}
    for port in spec.endpoint.ports:
        key = f"{port.target_port}/{port.protocol.value}"
        published = [each for each in current if (each.target_port, each.protocol) == (port.target_port, port.protocol)]
        if any(is_restricted(each.ingress) for each in published):
            found[key] = PortAccess.RESTRICTED
        elif published and is_listed_for_discovery(service.spec):
            found[key] = PortAccess.LISTED
        # The controls of an earlier version's target are unknown.
        elif is_encrypted or not published or spec.task.driver == "process":
            found[key] = PortAccess.MESH
    return found


def list_tasks_after_node_change(view: StoreView, event: ObjectChangeEvent) -> list[Task]:
    """Return the tasks whose port access can change with a node's role or capabilities."""
    versions = [each for each in (event.old, event.new) if isinstance(each, Node)]
    if len(versions) == 2 and len({(each.role, CAPABILITIES.read(each)) for each in versions}) == 1:
        return []
    is_manager = any(each.role is Role.MANAGER for each in versions)
    nodes = view.nodes.values() if is_manager else versions[-1:]
    exposed = (each for each in nodes if not has_capability(each, NodeCapability.TASK_FIREWALL))
    return [task for node in exposed for task in view.tasks_of_node(node.id).values() if find_port_access(view, task)]
