"""Generates nftables rules that forward new connections on published ports to local tasks in the kernel.

This module does no I/O: it converts the route table to a script for ``nft -f -``. A connection that matches no rule
reaches the gateway's own listener. The script also opens the task ports that other hosts connect to directly.

Invariants:

- No rule forwards to a draining task.
- A port has no rule during a canary release, because only the gateway's workers can split and count its connections.
- A node's whole nftables table is replaced in one transaction.
- Rules refer only to tasks on this node. The client's address is preserved, so replies from a task on another node
  would bypass this node.
- The only external input in the script is IP addresses, which this module formats itself.
- A rule forwards only traffic that the gateway's own listeners would receive. Other traffic for the same port may be
  meant for another process on this node, or for another host.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

from swarmbus.kit.messages.routes import DIRECT_ACCESS_MARK, Backend, Route
from swarmbus.kit.model.states import BalanceAlgorithm, DataPlane, Protocol

PRIORITY = -110
"""The priority of the nftables chain. It runs before other DNAT chains, which use priority -100."""
_V4, _V6 = 4, 6


def table_name(node_id: str) -> str:
    """Return the name of the node's table. Nodes that share a host have separate tables."""
    return "swarmbus_" + re.sub(r"[^a-zA-Z0-9]", "_", node_id)


def filter_nftables_routes(routes: Iterable[Route]) -> list[Route]:
    """Return the routes that use the nftables data plane."""
    found = [route for route in routes if route.ingress.plane is DataPlane.NFT and route.protocol is Protocol.TCP]
    return sorted(found, key=lambda route: route.published_port)


def has_canary(route: Route) -> bool:
    """Return whether a route treats its versions differently, which the kernel can't do."""
    has_versions = bool(route.canary_version or route.task_options)
    return has_versions or any(each.is_canary and not each.draining for each in route.backends)


def local_backends(route: Route, node_id: str) -> Sequence[Backend]:
    """Return a route's local tasks that the kernel can forward to. It can't forward to loopback addresses."""
    ours = [each for each in route.backends if each.node_id == node_id]
    return [each for each in ours if any(not address.is_loopback for address in _parse_rule_addresses((each.addr,)))]


def list_direct_ports(routes: Iterable[Route], node_id: str) -> list[str]:
    """Return the ports of local tasks that the unencrypted mesh or service discovery uses, as nftables set elements."""
    return [
        f"{route.protocol} . {each.port}"
        for route in routes
        for each in local_backends(route, node_id)
        if each.is_discoverable or not each.is_private
    ]


def build_nftables_script(routes: Sequence[Route], node_id: str, listen_addresses: Mapping[str, Sequence[str]]) -> str:
    """Return a script that replaces the node's table with the rules for these routes.

    ``listen_addresses`` maps each ``port/protocol`` key to the addresses that the gateway listens on.
    """
    name = table_name(node_id)
    rules = [
        *_build_route_rules(route, node_id, listen_addresses.get(route.port_key, ()))
        for route in filter_nftables_routes(routes)
    ]
    lines = [f"table inet {name}", f"delete table inet {name}"]
    if rules:
        lines += [
            f"table inet {name} {{",
            "  chain prerouting {",
            f"    type nat hook prerouting priority {PRIORITY}; policy accept;",
            *(f"    {rule}" for rule in rules),
            "  }",
            "}",
        ]
    if ports := ", ".join(list_direct_ports(routes, node_id)):
        lines += [
            f"add table inet {name}",
            f"add chain inet {name} direct {{ type filter hook prerouting priority -160; }}",
            f"add rule inet {name} direct meta l4proto . th dport {{ {ports} }} fib daddr type local "
            f"meta mark set {DIRECT_ACCESS_MARK}",
        ]
    return "\n".join(lines) + "\n"


def _build_route_rules(route: Route, node_id: str, hosts: Sequence[str]) -> Iterator[str]:
    """Yield a rule for each address family that has both a listener and tasks."""
    if has_canary(route):
        return
    open_tasks = [backend for backend in local_backends(route, node_id) if not backend.draining]
    for version, family in ((_V4, "ip"), (_V6, "ip6")):
        endpoints = [
            f"{ip} . {each.port}"
            for each in open_tasks
            for ip in _parse_rule_addresses((each.addr,))
            if ip.version == version
        ]
        # A rule for 127.0.0.1 would forward a neighbor's packets to that address before the kernel can drop them.
        addresses = [ip for ip in _parse_rule_addresses(hosts) if ip.version == version and not ip.is_loopback]
        if not endpoints or not addresses:
            continue
        is_everywhere = any(ip.is_unspecified for ip in addresses)
        named = "" if is_everywhere else f"{family} daddr {{ {', '.join(map(str, addresses))} }} "
        choice = _backend_selection_expression(route.ingress.algorithm, family, len(endpoints))
        entries = ", ".join(f"{index} : {endpoint}" for index, endpoint in enumerate(sorted(endpoints)))
        yield (
            f"meta nfproto ipv{version} {named}fib daddr type local tcp dport {route.published_port} "
            f"dnat {family} to {choice} map {{ {entries} }}"
        )


def _parse_rule_addresses(texts: Iterable[str]) -> Iterator[IPv4Address | IPv6Address]:
    """Parse addresses for use in a rule. Skip those with an IPv6 zone ID, which could inject arbitrary text."""
    return (ip for ip in map(ip_address, texts) if not getattr(ip, "scope_id", None))


def _backend_selection_expression(algorithm: BalanceAlgorithm, family: str, count: int) -> str:
    """Return the expression that selects a task.

    The kernel has no load data, so load-based algorithms become random.
    """
    match algorithm:
        case BalanceAlgorithm.MAGLEV:
            return f"jhash {family} saddr mod {count}"
        case BalanceAlgorithm.ROUND_ROBIN:
            return f"numgen inc mod {count}"
        case _:
            return f"numgen random mod {count}"
