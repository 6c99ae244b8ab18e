"""Detects the published ports that the firewall of a node's host blocks."""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.firewall.blocked_ports import BlockedPort, depends_on_task_nodes, list_assigned_ports
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.remedy import suggest

PORTS_MAX = 20
"""The number of a service's blocked ports or ranges that are reported."""
_IF_DELIBERATE = "if the port is meant to be closed there, publish it with the option `address=127.0.0.1` or `node=`"


def find_firewall_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """A port that is open to some sources, or on another node, is no issue. No issue delays a deployment."""
    for each in filter(_is_unreachable, _list_blocked_ports(context, service)):
        remedy = each.remedy if depends_on_task_nodes(service.spec) else suggest(each.remedy, f"; {_IF_DELIBERATE}")
        name = "-".join(("firewall", each.ports, *each.block.tools)).replace(" ", "-")
        yield build_service_issue("port", service, WARN, f"service {service.name}: {each.text}", name, remedy=remedy)


def explain_limited_ports(context: IssueContext, service: Service) -> Iterator[str]:
    """Yield a note for each port that only some clients can reach, or only on some nodes."""
    found = _list_blocked_ports(context, service)
    return (f"{each.text}; {each.remedy}" for each in found if not _is_unreachable(each))


def _is_unreachable(port: BlockedPort) -> bool:
    return not (port.block.is_limited or port.is_served_elsewhere)


def _list_blocked_ports(context: IssueContext, service: Service) -> list[BlockedPort]:
    is_turned_off = service.spec.mode == Replicated(replicas=0) and service.spec.autoscale is None
    if not service.spec.endpoint.ports or is_turned_off or not context.firewalls.has_reports:
        return []
    task_nodes = None
    if depends_on_task_nodes(service.spec):
        tasks = filter(is_task_active, context.state.tasks.get_service_tasks(service.id).values())
        task_nodes = {each.node_id for each in tasks if each.node_id}
    found = context.firewalls.find_blocked_ports(service.spec, list_assigned_ports(service), task_nodes)
    return found[:PORTS_MAX]
