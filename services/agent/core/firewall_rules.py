"""Generates the nftables rules that keep clients from bypassing a published port (docs/internals/design/0037).

The rules drop connections to a task's endpoints unless they come from the task's own host, where its gateway runs. They
don't trust any source address, because masquerading gives a task the address of its node.

In a rehearsal, further rules reject the connections that tasks open to hosts outside the cluster.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from swarmbus.kit.messages.routes import DIRECT_ACCESS_MARK
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.value import Value

_HOOKS = {"inet": "prerouting priority -155", "bridge": "forward priority -155"}
"""The ``inet`` chain runs after connection tracking, and before the DNAT rules of Docker and of ``plane=nft``."""
CGROUP_ROOT = "/sys/fs/cgroup/"
"""nft resolves the path of a cgroup in this directory."""
_CGROUP_LEVELS_MAX = 16


class TaskEndpoint(Value):
    """A port of a task that clients must reach through a gateway."""

    protocol: Protocol
    port: int
    address: str = ""
    """A container's IP address, or a range that contains it. If empty, the port is on all of the host's addresses."""
    is_open_to_network: bool = False
    """Whether the other containers on the same bridge may connect."""


class TaskSource(Value):
    """Identifies the packets that a task sends."""

    cgroups: tuple[str, ...] = ()
    """The directories in the v2 hierarchy that contain its processes, if it uses the host's network."""
    addresses: tuple[str, ...] = ()
    """The IP addresses, or ranges that contain them, with which its packets arrive from another network namespace."""


class BlockedTask(Value):
    source: TaskSource
    allowed_hosts: tuple[str, ...]


def get_table_name(node_id: str) -> str:
    return f"swarmbus_{node_id}_tasks"


def build_firewall_script(
    node_id: str, endpoints: Collection[TaskEndpoint], blocked: Collection[BlockedTask] = ()
) -> str:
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
    if blocked:
        lines += _build_outbound_chains(f"inet {get_table_name(node_id)}", blocked)
    return "\n".join(lines) + "\n"


def _build_outbound_chains(table: str, blocked: Collection[BlockedTask]) -> list[str]:
    hosts = sorted({*each.allowed_hosts for each in blocked})
    addresses = sorted({*each.source.addresses for each in blocked})
    cgroups = sorted({f'"{path.removeprefix(CGROUP_ROOT)}"' for each in blocked for path in each.source.cgroups})
    # A cgroup namespace hides the depth of a cgroup, which nft compares by its unique ID.
    levels = range(1, _CGROUP_LEVELS_MAX + 1) if cgroups else ()
    chains = {
        "outbound": [
            "ct direction reply accept",
            "fib daddr type local accept",
            *(f"{_get_family(host)} daddr {host} accept" for host in hosts),
            "meta l4proto ipv6-icmp icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
            "meta l4proto tcp reject with tcp reset",
            "reject with icmpx type admin-prohibited",
        ],
        "processes": [f"socket cgroupv2 level {level} {{ {', '.join(cgroups)} }} goto outbound" for level in levels],
        # A destination that is routed back to the same interface is on the task's own network.
        "namespaces": [f"{_get_family(x)} saddr {x} fib daddr . iif oif missing goto outbound" for x in addresses],
    }
    lines = [
        f"add table {table}",
        f"add chain {table} outbound",
        f"add chain {table} processes {{ type filter hook output priority -155; }}",
        f"add chain {table} namespaces {{ type filter hook {_HOOKS['inet']}; }}",
    ]
    return lines + [f"add rule {table} {chain} {rule}" for chain, rules in chains.items() for rule in rules]


def _get_family(address: str) -> str:
    return "ip6" if ":" in address else "ip"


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
            match = f"{_get_family(address)} daddr {address} {match}"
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
