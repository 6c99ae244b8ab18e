"""Generates the nftables rules that keep clients from bypassing a published port (docs/internals/design/0037).

The rules drop connections to a task's endpoints unless they come from the task's own host, where its gateway runs. They
don't trust any source address, because masquerading gives a task the address of its node.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from swarmbus.kit.messages.routes import DIRECT_ACCESS_MARK
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.value import Value

_HOOKS = {"inet": "prerouting priority -155", "bridge": "forward priority -155"}
"""The ``inet`` chain runs after connection tracking, and before the DNAT rules of Docker and of ``plane=nft``."""


class TaskEndpoint(Value, frozen=True, kw_only=True):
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
    rules = _build_drop_rules(endpoints)
    lines: list[str] = []
    for family, hook in _HOOKS.items():
        table = f"{family} {get_table_name(node_id)}"
        lines += [f"add table {table}", f"delete table {table}"]
        if rules[family]:
            lines += [f"add table {table}", f"add chain {table} ports {{ type filter hook {hook}; }}"]
            lines.append(f"add rule {table} ports tcp flags & (syn | ack) != syn accept")
            lines += [f"add rule {table} ports {rule}" for rule in rules[family]]
    return "\n".join(lines) + "\n"


def _build_drop_rules(endpoints: Iterable[TaskEndpoint]) -> dict[str, list[str]]:
    """Return the rules by table family. An address's ports share a rule, because a task can have thousands."""
    groups: dict[tuple[Protocol, str, bool], set[int]] = defaultdict(set)
    for each in endpoints:
        groups[each.protocol, each.address, each.is_open_to_network].add(each.port)
    rules: dict[str, list[str]] = {family: [] for family in _HOOKS}
    for (protocol, address, is_open_to_network), ports in sorted(groups.items()):
        # With the protocol in the key, the kernel uses a hash set. A set of bare ports takes much longer to load.
        elements = ", ".join(f"{protocol} . {port}" for port in sorted(ports))
        match = f"meta l4proto . th dport {{ {elements} }}"
        if address:
            match = f"{'ip6' if ':' in address else 'ip'} daddr {address} {match}"
            if is_open_to_network:
                match += " fib daddr . iif oif missing"
            else:
                rules["bridge"].append(f"{match} drop")
        else:
            match += f" meta mark != {DIRECT_ACCESS_MARK} fib daddr type != unicast"
        # Track connections only for protocols without a SYN flag, because tracking slows down all of the host's traffic.
        conditions = ("",) if protocol is Protocol.TCP else ("ct state != established ", "ct direction original ")
        rules["inet"] += (f'{match} iif != "lo" {condition}drop' for condition in conditions)
    return rules
