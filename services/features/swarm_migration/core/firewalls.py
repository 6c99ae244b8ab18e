"""Finds the published ports whose clients a migration would lock out. Does no I/O.

Docker Swarm's routing mesh bypasses a host's input rules, such as those of ufw. This cluster's gateway doesn't.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from swarmbus.features.swarm_migration.core.steps import Action, ImportStep, Kind
from swarmbus.kit.model.firewall.blocked_ports import BlockedPort, NodeFirewalls
from swarmbus.kit.model.firewall.report import find_container_block, find_firewall_block
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL

ALLOW_FLAG: Final = "--allow-blocked-ports"


def check_firewalls(
    specs: Iterable[ServiceSpec], nodes: Collection[Node], docker_hosts: Collection[str], *, is_allowed: bool
) -> Iterator[ImportStep]:
    """Yield a step for each blocked port. It blocks the move if Docker Swarm serves the port, unless ``is_allowed``."""
    firewalls = NodeFirewalls(nodes)
    for spec in specs:
        for each in firewalls.find_blocked_ports(spec):
            name, why = f"{each.ports} of {spec.annotations.name}", f"{each.text}; {each.remedy}"
            hosts = (node for node in each.nodes if node.description.hostname in docker_hosts)
            if is_allowed or not any(_was_served(spec, each, node) for node in hosts):
                yield ImportStep(action=Action.SKIP, kind=Kind.PORT, name=name, why=why)
            else:
                why = f"{each.text}, and only Docker Swarm bypasses it; {each.remedy}, or add {ALLOW_FLAG}"
                yield ImportStep(action=Action.BLOCK, kind=Kind.PORT, name=name, why=why)


def _was_served(spec: ServiceSpec, blocked: BlockedPort, node: Node) -> bool:
    """Return whether Docker Swarm admitted the clients. Both clusters publish a port in host mode in the same way."""
    ports = (x for x in spec.endpoint.ports if x.protocol is blocked.protocol and x.publish_mode is PublishMode.INGRESS)
    report, version = HOST_FIREWALL.read(node), 6 if ":" in node.status.addr else 4
    for port in (each.published_port for each in ports if blocked.first <= each.published_port <= blocked.last):
        # Only a rule for forwarded packets, which differs from the host's own, applies to the routing mesh.
        block = find_container_block(report, port, blocked.protocol, version)
        if block in {None, find_firewall_block(report, port, blocked.protocol, version)}:
            return spec.mode != Replicated(replicas=0)
    return False
