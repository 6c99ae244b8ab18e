"""Detects the reasons that other nodes can't reach a worker behind NAT.

A fault is an issue of the node that needs the fix. The workers that it cuts off, and their services, repeat its text.
Invariant: no text from a node's tunnel report appears in an issue.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_name_list, format_node_reference
from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.firewall.blocked_ports import BlockedPort
from swarmbus.kit.model.firewall.report import find_firewall_block
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready, is_task_active
from swarmbus.kit.model.networking.sites import find_relay, get_site, supports_sites
from swarmbus.kit.model.objects import Node, Service, format_node_name
from swarmbus.kit.model.states import Protocol, Role
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, get_remedy, host_command, suggest, swarmctl
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL, TUNNEL

START_S: Final = 20.0
"""The time that a node has to start its tunnel."""
ISSUES_PER_NODE_MAX: Final = 3
_VPN: Final = "; or use a VPN: see docs/reference/ports.md#connect-hosts-behind-nat-with-a-vpn"
_Fault = tuple[Issue, Sequence[Node]]
"""An issue, and the workers that it cuts off."""


def find_site_issues(context: IssueContext, node: Node) -> Iterator[Issue]:
    faults = context.compute_once(_index_faults).get(node.id, {}).values()
    for each in sorted(faults, key=lambda each: each.object_id != node.id)[:ISSUES_PER_NODE_MAX]:
        effect = replace(each, id=f"{node.id}:site-{each.id}", name=format_node_name(node), caused_by=each.key)
        yield each if each.object_id == node.id else effect


def find_service_site_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    if not (service.spec.endpoint.ports or service.spec.task.networks) or not context.compute_once(_index_faults):
        return
    tasks = filter(is_task_active, context.state.tasks.get_service_tasks(service.id).values())
    nodes = filter(None, map(context.state.nodes.get, sorted({each.node_id for each in tasks if each.node_id})))
    if cause := next((*find_site_issues(context, node) for node in nodes if get_site(node)), None):
        text = f"service {service.name} has tasks that some nodes cannot reach: {cause.text}"
        issue = build_service_issue("service", service, WARN, text, "site", remedy=get_remedy(cause))
        yield replace(issue, caused_by=cause.caused_by or cause.key)


def _index_faults(context: IssueContext) -> Mapping[str, Mapping[str, Issue]]:
    found: dict[str, dict[str, Issue]] = {}
    for issue, workers in _find_faults(context) if any(map(get_site, context.state.nodes.values())) else ():
        for node_id in (issue.object_id, *(each.id for each in workers)):
            found.setdefault(node_id, {}).setdefault(issue.key, issue)
    return found


def _find_faults(context: IssueContext) -> Iterator[_Fault]:
    nodes = sorted(context.state.nodes.values(), key=lambda each: each.id)
    ready = [each for each in nodes if is_node_ready(each) and not expected_by(each)]
    workers = [each for each in ready if get_site(each) and supports_sites(each)]
    behind = f"{format_name_list(map(format_node_name, workers))} behind NAT"
    has_relay = any(each.role is Role.MANAGER and supports_sites(each) for each in nodes)
    usable: dict[NodeId, Node] = {}
    for node in ready:
        cause, remedy = _explain_missing_tunnel(context, node, workers)
        if not cause:
            usable[node.id] = node
        elif get_site(node):
            yield _build_issue(node, "tunnel", f"is behind NAT and unreachable, because {cause}", remedy), ()
        elif workers:
            relaying = ", and no manager can relay" * (node.role is Role.MANAGER and not has_relay)
            yield _build_issue(node, "tunnel", f"cannot reach {behind}{relaying}, because {cause}", remedy), workers
    yield from _find_silent_peers(context, {key: node for key, node in usable.items() if TUNNEL.read(node).port})


def _explain_missing_tunnel(context: IssueContext, node: Node, workers: Sequence[Node]) -> tuple[str, Remedy]:
    """Return the reason that a node has no usable tunnel, which is empty if it has one, and the remedy."""
    report = TUNNEL.read(node)
    if not supports_sites(node):
        return "it lacks root, WireGuard, or nftables", suggest("run the node as root, and ", _suggest_doctor(node))
    if report.has_address_conflict:
        remedy = suggest("remove any network in 240.0.0.0/5, or else remove the node and add it again")
        return "its tunnel address conflicts with another node or a network", remedy
    is_overdue = not report.port and context.now - max(node.meta.updated_at, node.status.since) > START_S
    if is_overdue and (get_site(node) or any(node.id in TUNNEL.read(each).unreachable for each in workers)):
        return "its tunnel isn't running", _suggest_doctor(node)
    return "", suggest()


def _find_silent_peers(context: IssueContext, nodes: Mapping[NodeId, Node]) -> Iterator[_Fault]:
    """Find the faults between nodes whose tunnels run."""
    silent = {key: set(TUNNEL.read(node).unreachable) for key, node in nodes.items() if get_site(node)}
    relay, public = find_relay(nodes.values()), nodes.keys() - silent.keys()
    for worker in (nodes[key] for key in silent):
        name, peers = (
            format_node_name(worker),
            (node for key, node in nodes.items() if key in silent[worker.id] - {worker.id}),
        )
        for peer in (each for each in peers if context.now - each.status.since > START_S):
            other, port = format_node_name(peer), TUNNEL.read(peer).port
            text = f"is behind NAT and gets no response through the tunnel from {other} on port {port}/udp"
            inbound = f"allow inbound {port}/udp in each firewall in front of {other}"
            block = find_firewall_block(
                HOST_FIREWALL.read(peer), port, Protocol.UDP, 6 if ":" in peer.status.addr else 4
            )
            if get_site(peer) == get_site(worker):
                reference = format_node_reference(context.view, worker.id)
                command = swarmctl("node update --site", Placeholder("NAME"), reference)
                remedy = suggest(f"{inbound}; if they are in different networks, choose a new site with ", command)
                if worker.id < peer.id or worker.id not in silent[peer.id]:
                    yield _build_issue(worker, "local", f"{text}, although they share a site", remedy), (peer,)
            elif get_site(peer):
                if relay and relay.id not in silent[worker.id] | silent[peer.id]:
                    text = f"doesn't relay packets between {name} and {other} behind NAT"
                    yield _build_issue(relay, "relay", text, _suggest_doctor(relay)), (worker, peer)
            elif block or public - silent[worker.id]:
                remedy = BlockedPort(Protocol.UDP, port, port, block, (peer,)).remedy if block else suggest(inbound)
                text = f"doesn't respond to {name} behind NAT on port {port}/udp"
                yield (
                    _build_issue(peer, "port", text + ", which its firewall restricts" * bool(block), remedy),
                    (worker,),
                )
            else:
                is_open = any(
                    peer.id not in x and TUNNEL.read(nodes[key]).last_handshake_at for key, x in silent.items()
                )
                outbound = f"allow outbound {port}/udp in the firewall and router of {name}"
                yield _build_issue(worker, "port", text, suggest(f"{inbound}, and " * (not is_open), outbound)), ()


def _build_issue(node: Node, fault: str, predicate: str, remedy: Remedy) -> Issue:
    name, fields = format_node_name(node), suggest(remedy, _VPN).fields
    text = f"node {name} {predicate}"
    return Issue(kind="node", id=f"{node.id}:site-{fault}", name=name, severity=WARN, text=text, **fields)


def _suggest_doctor(node: Node) -> Remedy:
    return suggest("run ", host_command("supervisor doctor"), f" on {format_node_name(node)}")
