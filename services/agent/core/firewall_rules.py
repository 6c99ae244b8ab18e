"""Generates the nftables rules that keep clients from bypassing a published port (docs/internals/design/0037).

The rules drop connections to a task's endpoints unless they come from the task's own host, where its gateway runs. They
don't trust any source address, because masquerading gives a task the address of its node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import groupby

from swarmbus.kit.messages.routes import DIRECT_ACCESS_MARK
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.value import Value

_HOOKS = {"inet": "prerouting priority -155", "bridge": "forward priority -155"}
"""The ``inet`` chain runs after connection tracking, and before the DNAT rules of Docker and of ``plane=nft``."""


class TaskEndpoint(Value, frozen=True, kw_only=True, order=True):
    """A port of a task that clients must reach through a gateway."""

    protocol: Protocol
    port: int
    address: str = ""
    """A container's IP address, or a range that contains it. If empty, the port is on all of the host's addresses."""
    is_open_to_network: bool = False
    """Whether the other containers on the same bridge may connect."""


def get_table_name(node_id: str) -> str:
    return f"swarmbus_{node_id}_tasks"


def build_firewall_script(node_id: str, endpoints: Collection[TaskEndpoint]) -> str:
    """Return a script that replaces the node's tables in one transaction. A table without rules is only deleted."""
    ordered = sorted(endpoints)
    rules = {
        "inet": list(_build_host_rules(ordered)),
        "bridge": [
            f"{_match_container(each)} drop" for each in ordered if each.address and not each.is_open_to_network
        ],
    }
    lines: list[str] = []
    for family, hook in _HOOKS.items():
        table = f"{family} {get_table_name(node_id)}"
        lines += [f"add table {table}", f"delete table {table}"]
        if rules[family]:
            lines += [f"add table {table}", f"add chain {table} ports {{ type filter hook {hook}; }}"]
            lines.append(f"add rule {table} ports tcp flags & (syn | ack) != syn accept")
            lines += [f"add rule {table} ports {rule}" for rule in rules[family]]
    return "\n".join(lines) + "\n"


def _build_host_rules(ordered: Iterable[TaskEndpoint]) -> Iterator[str]:
    for protocol, group in groupby(ordered, lambda each: each.protocol):
        endpoints = list(group)
        # Track connections only for protocols without a SYN flag, because tracking slows down all of the host's traffic.
        drop = 'iif != "lo" drop' if protocol is Protocol.TCP else 'iif != "lo" ct state != established drop'
        if ports := ", ".join(str(each.port) for each in endpoints if not each.address):
            yield f"{protocol} dport {{ {ports} }} meta mark != {DIRECT_ACCESS_MARK} fib daddr type != unicast {drop}"
        for each in endpoints:
            if each.address:
                from_other_device = "fib daddr . iif oif missing " if each.is_open_to_network else ""
                yield f"{_match_container(each)} {from_other_device}{drop}"


def _match_container(endpoint: TaskEndpoint) -> str:
    family = "ip6" if ":" in endpoint.address else "ip"
    return f"{endpoint.protocol} dport {endpoint.port} {family} daddr {endpoint.address}"
