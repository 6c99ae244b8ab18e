"""Generates the ``nft`` scripts for the overlay namespace and the node's bridges.

The overlay namespace is the network namespace that has the node's overlay devices. Its rules translate virtual IPs to
task addresses, isolate networks from each other, and prevent source address spoofing.

On the node, one rule per network sends all traffic between tasks through the overlay namespace. A response that
bypassed the namespace wouldn't have its source address translated back to the virtual IP.

Each script is one transaction and can be reloaded at any time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_network

from swarmbus.kit.messages.overlay import NAMESPACE_ADDRESS_RANGE, OverlayNetwork
from swarmbus.kit.model.networking.subnets import Subnet, subnets_overlap
from swarmbus.overlay.core.forwarded_ports import ForwardedPort
from swarmbus.overlay.core.kernel_state import network_device_name

TABLE = "swarmbus"
FAMILIES = ("ip", "ip6")
_INWARD = "_inward"
"""The suffix of a network's chain for packets that the host routes into or out of the network."""
_UNREACHABLE = {"ip": "icmp type net-unreachable", "ip6": "icmpv6 type no-route"}
UPLINK = "uplink"
"""The overlay namespace's device that connects to the node.

It carries the traffic of tasks that run without a container engine.
"""


def get_address_family(text: str) -> str:
    """Return the nft family of an address or subnet."""
    return "ip6" if ":" in text else "ip"


_TCP_HEADERS_BYTES = {"ip": 40, "ip6": 60}
_SEGMENT_BYTES_MIN = 536


def build_namespace_rules(tunnel: str, plain: str, tcp_packet_bytes: int = 0) -> str:
    """Return the base rules of the overlay namespace.

    The arguments name its two devices that connect to other nodes. If ``tcp_packet_bytes`` is set, it limits the TCP
    packets on those devices further than their MTU does.
    """
    return "\n".join(
        _build_namespace_table(family, f"ipv{4 if family == 'ip' else 6}_addr", (tunnel, plain), tcp_packet_bytes)
        for family in FAMILIES
    )


_GATEWAY_RULES: Mapping[str, tuple[str, ...]] = {
    # Drop a packet from another node's gateway unless it is addressed to this overlay namespace itself, and arrives
    # from the node that owns its source address. The ``rooms`` set is the address range of the overlay namespaces,
    # which gateways use as source addresses.
    "honest": ("ip saddr @rooms ip daddr != @rooms drop",),
    "believed": ("ip saddr @rooms fib saddr . iif oif missing drop",),
    # Forward gateway connections to tasks by destination port. A connection to any other port is rejected immediately,
    # because nothing listens on the namespace's own address.
    "choose": ("ip saddr @rooms ip daddr @rooms fib daddr type local dnat to tcp dport map @entrances",),
    "hairpin": ("ip saddr @rooms ip daddr != @rooms snat to ip daddr map @routers",),
    "between": ("ip saddr @rooms ct status dnat accept", "ip saddr @rooms drop", "ip daddr @rooms drop"),
}
"""The rules, by chain, that let other nodes' gateways connect to local tasks."""
_FORWARDED_PORT_SETS = (
    # Don't rename the ``entrances`` map of forwarded ports: the kernel retains the map that an earlier release created.
    f"add set ip {TABLE} rooms {{ type ipv4_addr; flags interval; }}",
    f"add map ip {TABLE} entrances {{ type inet_service : ipv4_addr . inet_service; }}",
    f"add map ip {TABLE} routers {{ type ipv4_addr : ipv4_addr; }}",
)


def _build_namespace_table(family: str, kind: str, peer_devices: tuple[str, str], tcp_packet_bytes: int) -> str:
    table = f"{family} {TABLE}"
    segment_bytes = max(_SEGMENT_BYTES_MIN, tcp_packet_bytes - _TCP_HEADERS_BYTES[family])
    for_gateways = _GATEWAY_RULES if family == "ip" else dict.fromkeys(_GATEWAY_RULES, ())
    # Forward the routing mesh between sites. The receiver's tunnel accepts these packets only from the relay.
    relaying = (f'iifname "{peer_devices[0]}" oifname "{peer_devices[0]}" ip saddr @rooms ip daddr @rooms accept',)
    chains = {
        # Accept an overlay source address only from the device that routes to it.
        "honest": (
            "type filter hook prerouting priority raw; policy accept;",
            *for_gateways["honest"],
            # Accept a remote address on either the encrypted or the unencrypted device. When encryption is turned on or
            # off, another node may switch devices earlier or later than this one.
            *(
                f'iifname "{one}" fib saddr oifname "{other}" accept'
                for one, other in (peer_devices, peer_devices[::-1])
            ),
            f"{family} saddr @subnets fib saddr . iif oif missing drop",
            *for_gateways["believed"],
        ),
        "choose": (
            "type nat hook prerouting priority dstnat; policy accept;",
            *for_gateways["choose"],
            f"{family} daddr vmap @services",
        ),
        # Masquerade a connection that a task makes to itself through a virtual IP. Otherwise, the task would respond
        # directly, and the connection would hang.
        "hairpin": (
            "type nat hook postrouting priority srcnat; policy accept;",
            f"{family} saddr . {family} daddr @itself masquerade",
            f'oifname "{UPLINK}" masquerade',
            *for_gateways["hairpin"],
        ),
        # The rule that uses the ``turns`` set lets a packet leave on the network device that it arrived on. Responses
        # need this if the container engine's bridge passes packets through the node's firewall rules.
        "between": (
            "type filter hook forward priority filter; policy drop;",
            "ct state established,related accept",
            *(relaying if family == "ip" else ()),
            *for_gateways["between"],
            f"{family} saddr . {family} daddr @within accept",
            "iifname . oifname @turns accept",
            # Don't forward packets from other nodes to the uplink. Remote tasks use their own node's uplink, and
            # allowing them here would forward packets with spoofed addresses.
            f'iifname != {{ "{peer_devices[0]}", "{peer_devices[1]}" }} oifname "{UPLINK}" {family} saddr @outward accept',
            f'iifname "{UPLINK}" accept',
        ),
        "clamp": (
            "type filter hook forward priority mangle; policy accept;",
            "tcp flags syn tcp option maxseg size set rt mtu",
            *(
                f'{direction} "{device}" tcp flags syn tcp option maxseg size set {segment_bytes}'
                for direction in ("iifname", "oifname")
                for device in peer_devices
                if tcp_packet_bytes
            ),
        ),
    }
    lines = [
        f"add table {table}",
        f"add map {table} services {{ type {kind} : verdict; }}",
        f"add set {table} itself {{ type {kind} . {kind}; }}",
        f"add set {table} subnets {{ type {kind}; flags interval; }}",
        f"add set {table} outward {{ type {kind}; flags interval; }}",
        f"add set {table} within {{ type {kind} . {kind}; flags interval; }}",
        f"add set {table} turns {{ type ifname . ifname; }}",
    ]
    if family == "ip":
        lines += _FORWARDED_PORT_SETS
    for name, (hook, *rules) in chains.items():
        lines += [f"add chain {table} {name} {{ {hook} }}", f"flush chain {table} {name}"]
        lines += [f"add rule {table} {name} {rule}" for rule in rules]
    return "\n".join(lines)


def build_network_rules(networks: Iterable[OverlayNetwork]) -> str:
    """Return the overlay namespace's rules for the complete set of networks."""
    subnets: dict[str, list[str]] = {family: [] for family in FAMILIES}
    outward: dict[str, list[str]] = {family: [] for family in FAMILIES}
    turns: list[str] = []
    for network in networks:
        turns.append(f'"{network_device_name(network.id)}" . "{network_device_name(network.id)}"')
        for each in network.subnets:
            subnets[get_address_family(each.subnet)].append(each.subnet)
            if not network.internal:
                outward[get_address_family(each.subnet)].append(each.subnet)
    lines: list[str] = []
    for family in FAMILIES:
        lines += _build_set_replacement(family, "subnets", _drop_nested_subnets(subnets[family]))
        lines += _build_set_replacement(family, "outward", _drop_nested_subnets(outward[family]))
        lines += _build_set_replacement(
            family, "within", [f"{each} . {each}" for each in _drop_nested_subnets(subnets[family])]
        )
        lines += _build_set_replacement(family, "turns", turns)
    return "\n".join(lines)


def _drop_nested_subnets(subnets: Iterable[str]) -> list[str]:
    """Return the subnets that aren't contained in another one, because nft rejects overlapping intervals.

    Existing networks never overlap, but a new network can overlap a removed one whose tasks are still stopping.
    """
    found: list[Subnet] = []
    for subnet in sorted(map(ip_network, subnets)):
        if not found or not subnets_overlap(found[-1], subnet):
            found.append(subnet)
    return list(map(str, found))


def has_overlapping_subnets(one: OverlayNetwork, other: OverlayNetwork) -> bool:
    return any(
        subnets_overlap(ip_network(ours.subnet), ip_network(theirs.subnet))
        for ours in one.subnets
        for theirs in other.subnets
    )


def forwarded_port_rules(namespace_address: str, forwarded_ports: Mapping[int, ForwardedPort]) -> str:
    """Return the rules that forward connections from other nodes' gateways to the published ports of local tasks.

    If ``namespace_address`` is empty, no gateway is admitted.
    """
    ports = [f"{number} : {each.address} . {each.port}" for number, each in sorted(forwarded_ports.items())]
    routers = {each.address: each.router for each in forwarded_ports.values()}
    return "\n".join(
        (
            *_build_set_replacement("ip", "rooms", [NAMESPACE_ADDRESS_RANGE] if namespace_address else []),
            *_build_set_replacement("ip", "entrances", ports, kind="map"),
            *_build_set_replacement(
                "ip", "routers", [f"{one} : {other}" for one, other in sorted(routers.items())], kind="map"
            ),
        )
    )


def local_task_rules(addresses: Iterable[str]) -> str:
    """Return the overlay namespace's rules for the complete set of local task addresses."""
    own = sorted(addresses)
    lines = [
        *_build_set_replacement(
            family, "itself", [f"{each} . {each}" for each in own if get_address_family(each) == family]
        )
        for family in FAMILIES
    ]
    return "\n".join(lines)


def _build_set_replacement(family: str, name: str, elements: list[str], *, kind: str = "set") -> list[str]:
    lines = [f"flush {kind} {family} {TABLE} {name}"]
    if elements:
        lines.append(f"add element {family} {TABLE} {name} {{ {', '.join(elements)} }}")
    return lines


def build_load_balancing_rules(balanced: Mapping[str, tuple[str, ...]], gone: Iterable[str]) -> str:
    """Return the rules that translate virtual IPs to task addresses.

    A virtual IP without tasks rejects connections, like any unused address.
    """
    lines: list[str] = []
    for address, tasks in balanced.items():
        family, chain = get_address_family(address), _virtual_ip_chain_name(address)
        lines += [f"add chain {family} {TABLE} {chain}", f"flush chain {family} {TABLE} {chain}"]
        if tasks:
            backends = ", ".join(f"{index} : {task}" for index, task in enumerate(tasks))
            lines.append(
                f"add rule {family} {TABLE} {chain} dnat to numgen random mod {len(tasks)} map {{ {backends} }}"
            )
        lines.append(f"add element {family} {TABLE} services {{ {address} : goto {chain} }}")
    for address in gone:
        family, chain = get_address_family(address), _virtual_ip_chain_name(address)
        lines += [
            f"add chain {family} {TABLE} {chain}",
            f"add element {family} {TABLE} services {{ {address} : goto {chain} }}",
            f"delete element {family} {TABLE} services {{ {address} }}",
            f"flush chain {family} {TABLE} {chain}",
            f"delete chain {family} {TABLE} {chain}",
        ]
    return "\n".join(lines)


def _virtual_ip_chain_name(address: str) -> str:
    return "to_" + address.replace(".", "_").replace(":", "_")


def derive_mac_address(address: str) -> str:
    """Return the MAC address for a network's router or gateway IP address.

    Every node can use the same MAC address, because it never leaves the node.
    """
    last = ip_address(address).packed[-4:]
    return "02:5b:" + ":".join(f"{byte:02x}" for byte in last)


def build_bridge_rules(table: str, network: OverlayNetwork, bridge: str, plug: str) -> str:
    """Return the rules for a network's bridge on the node. ``plug`` is the bridge port to the overlay namespace."""
    chain, mac = network_device_name(network.id), derive_mac_address(network.subnets[0].router)
    lines = [
        *_declare_bridge_port_sets(table),
        f"add chain bridge {table} {chain} {{ type filter hook prerouting priority -300; }}",
        f"flush chain bridge {table} {chain}",
        f'add rule bridge {table} {chain} iifname "{plug}" accept',
        # Accept a task's address only on its own bridge port. Otherwise, a task with network privileges in its
        # container could spoof another local task's address.
        *(
            f"add rule bridge {table} {chain} {guard}"
            for each in network.subnets
            for guard in _build_anti_spoofing_rules(each.subnet)
        ),
        # A task must not impersonate the network's gateway either.
        *(
            f"add rule bridge {table} {chain} {source} {each.gateway} drop"
            for each in network.subnets
            if each.gateway
            for source in _source_address_expressions(each.subnet)
        ),
        # IPv6 neighbor discovery must stay on the bridge, because receivers discard forwarded messages as forged.
        f"add rule bridge {table} {chain} icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept",
    ]
    for each in network.subnets:
        family = get_address_family(each.subnet)
        lines.append(
            f"add rule bridge {table} {chain} {family} saddr {each.subnet} {family} daddr {each.subnet}"
            f" {family} daddr != {each.gateway} ether daddr set {mac}"
        )
    # Don't track packets that return from the overlay namespace. If the node also tracks bridged packets, it would
    # count them as a second connection.
    for family in sorted({get_address_family(each.subnet) for each in network.subnets}):
        lines += [
            f"add table {family} {table}",
            f"add chain {family} {table} {chain} {{ type filter hook prerouting priority raw; }}",
            f"flush chain {family} {table} {chain}",
            f"add rule {family} {table} {chain} ether saddr {mac} notrack",
            *_build_inbound_filter(f"{family} {table} {chain}{_INWARD}", f'oifname "{bridge}" iifname != "{bridge}"'),
        ]
        if network.internal:
            # Reject packets that try to leave an internal network. A container engine would drop them silently, and
            # clients would then wait for minutes.
            lines += [
                f'insert rule {family} {table} {chain}{_INWARD} iifname "{bridge}" oifname != "{bridge}" ct state new'
                f" reject with {_UNREACHABLE[family]}",
            ]
    return "\n".join(lines)


def _build_inbound_filter(chain: str, match: str) -> Iterator[str]:
    """Yield a chain that lets the host route only replies, and connections to published ports, to tasks' addresses."""
    yield f"add chain {chain} {{ type filter hook forward priority filter - 5; }}"
    yield f"flush chain {chain}"
    for rule in ("ct state established,related accept", "ct status dnat accept", "ct state new reject", "drop"):
        yield f"add rule {chain} {match} {rule}"


def _build_anti_spoofing_rules(subnet: str) -> Iterator[str]:
    """Yield the rules that drop packets that have a task's source address but arrive on a different bridge port.

    Each rule matches on the subnet, because every bridge chain receives the packets of all networks.
    """
    family = get_address_family(subnet)
    for source in _source_address_expressions(subnet):
        yield f"{source} {subnet} {source} @taken_{family} iifname . {source} != @owned_{family} drop"


def build_port_binding_rules(table: str, ports: Mapping[str, str]) -> str:
    """Return the rules that bind each local task's address to its bridge port."""
    lines = _declare_bridge_port_sets(table)
    for family in FAMILIES:
        own = {address: port for address, port in sorted(ports.items()) if get_address_family(address) == family}
        lines += [f"flush set bridge {table} {name}_{family}" for name in ("taken", "owned")]
        if own:
            pairs = ", ".join(f'"{port}" . {address}' for address, port in own.items())
            lines.append(f"add element bridge {table} owned_{family} {{ {pairs} }}")
            lines.append(f"add element bridge {table} taken_{family} {{ {', '.join(own)} }}")
    return "\n".join(lines)


def _declare_bridge_port_sets(table: str) -> list[str]:
    lines = [f"add table bridge {table}"]
    for family, kind in zip(FAMILIES, ("ipv4_addr", "ipv6_addr"), strict=True):
        lines.append(f"add set bridge {table} taken_{family} {{ type {kind}; }}")
        lines.append(f"add set bridge {table} owned_{family} {{ type ifname . {kind}; }}")
    return lines


def build_masquerade_rules(table: str, device: str) -> str:
    """Return the rules for tasks without a container engine: masquerade outbound traffic, and filter inbound."""
    return "\n".join(
        (
            f"add table ip {table}",
            f"add chain ip {table} outward {{ type nat hook postrouting priority srcnat; }}",
            f"flush chain ip {table} outward",
            f'add rule ip {table} outward ip saddr 169.254.0.0/16 oifname != "{device}" masquerade',
            *_build_inbound_filter(f"ip {table} inward", f'oifname "{device}"'),
        )
    )


FORWARDING, CLOSED = "swarmbus_forward", "closed"
"""The names of the host-wide nft table that blocks forwarding, and of its set of blocked devices.

All nodes on the host share the table.
"""


def blocked_forwarding_rules(devices: Iterable[str]) -> str:
    """Return the rules that block forwarding between these devices."""
    names = ", ".join(f'"{name}"' for name in devices)
    return "\n".join(
        (
            f"add table ip {FORWARDING}",
            f"add set ip {FORWARDING} {CLOSED} {{ type ifname; }}",
            f"add element ip {FORWARDING} {CLOSED} {{ {names} }}",
            f"add chain ip {FORWARDING} forward {{ type filter hook forward priority filter; }}",
            f"flush chain ip {FORWARDING} forward",
            f"add rule ip {FORWARDING} forward iifname @{CLOSED} oifname @{CLOSED} drop",
        )
    )


def build_bridge_cleanup_rules(table: str, network: OverlayNetwork) -> str:
    chain = network_device_name(network.id)
    families = sorted({get_address_family(each.subnet) for each in network.subnets})
    chains = [(family, chain) for family in ("bridge", *families)]
    chains += [(family, f"{chain}{_INWARD}") for family in families]
    return "\n".join(
        f"add table {family} {table}\nadd chain {family} {table} {name}\ndelete chain {family} {table} {name}"
        for family, name in chains
    )


def find_containing_subnet(subnets: Iterable[str], address: str) -> str | None:
    return next((each for each in subnets if ip_address(address) in ip_network(each)), None)


def _source_address_expressions(subnet: str) -> tuple[str, ...]:
    """Return the nft expressions that match the source address for a subnet's family."""
    return ("ip6 saddr",) if get_address_family(subnet) == "ip6" else ("ip saddr", "arp saddr ip")
