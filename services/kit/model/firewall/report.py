"""A node's report of the ports that its host's firewall blocks, and the commands that open them.

The report covers all ports, published or not, so it changes only when the rules do. A node reports nothing about
ports that are open, or whose rules it can't read or interpret.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from swarmbus.kit.model.firewall.rules import (
    ALL_PORTS,
    BaseChain,
    Client,
    Rule,
    Verdict,
    find_admitted_ports,
    parse_port_range,
)
from swarmbus.kit.model.networking.route_costs import TASK_PORTS
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.typed_data.report_types import (
    RANGES_MAX,
    BlockedRanges,
    BlockKind,
    FirewallReport,
    is_valid_tool,
)

_UFW_CHAIN: Final = re.compile(r"ufw6?-user-input")
_FIREWALLD_CHAIN: Final = re.compile(r"(?:filter_)?IN_(?!policy_|allow-host-ipv6_)(\w[\w.-]*)_(allow|pre)")
"""Matches the chains of a zone, but not those of a policy."""
_TASK_PORTS: Final = parse_port_range(f"{TASK_PORTS[0]}-{TASK_PORTS[-1]}")
_ACCEPT: Final = Rule((), Verdict.ACCEPT)


class FirewallBlock(NamedTuple):
    """How a host's firewall blocks a port."""

    is_limited: bool
    """Whether some sources or interfaces may be admitted. Otherwise, none is."""
    tools: tuple[str, ...]
    """The programs that block the port, for ``format_open_command``."""
    is_broad: bool = False
    """Whether the admitted sources can reach most ports, as with ``ufw allow from PEER`` or a VPN's interface."""

    @property
    def is_deliberate(self) -> bool:
        """Whether a rule was written to admit some clients to this port."""
        return self.is_limited and not self.is_broad


def build_firewall_report(chains: Iterable[BaseChain], device: str, docker_nat: Collection[int]) -> FirewallReport:
    """Return the ports that a host's rules block. ``device`` is the interface on which ordinary clients arrive."""
    blocks = frozenset(
        BlockedRanges(version, protocol, kind, _to_ranges(ports), tool)
        for base in chains
        for version in base.versions
        if version in docker_nat or not base.is_forward
        for protocol in (Protocol.TCP, Protocol.UDP)
        for kind, ports, tool in _list_blocks(base, Client(version, protocol.value, device, base.is_forward))
        if ports and is_valid_tool(tool)
    )
    return FirewallReport(blocks=blocks, docker_nat=tuple(sorted(docker_nat)) if blocks else ())


def _list_blocks(base: BaseChain, client: Client) -> Iterator[tuple[BlockKind, int, str]]:
    if not (blocked := ALL_PORTS ^ find_admitted_ports(base, client)):
        return
    limited = find_admitted_ports(base, client._replace(device=None))
    if base.is_forward:
        yield BlockKind.FORWARD, blocked & ~limited, base.tool
        return
    redirected = client._replace(device=None, is_redirected=True)
    if (base.hook, client.protocol) == ("input", "tcp") and not find_admitted_ports(base, redirected) & _TASK_PORTS:
        yield BlockKind.REDIRECT, ALL_PORTS, base.tool
    for tool, ports in _assign_tools(base, client, blocked):
        yield from ((BlockKind.CLOSED, ports & ~limited, tool), (BlockKind.LIMITED, ports & limited, tool))


def _assign_tools(base: BaseChain, client: Client, blocked: int) -> Iterator[tuple[str, int]]:
    """Yield each tool with the ports that it opens, by trying the rule that its command would add."""
    edits: list[tuple[bool, str, str]] = []
    for name in base.chains:
        if _UFW_CHAIN.fullmatch(name):
            edits += (False, "ufw allow", name), (True, "ufw prepend", name)
        elif zone := _FIREWALLD_CHAIN.fullmatch(name):
            edits.append((zone[2] == "pre", f"firewalld {zone[1]} {zone[2]}", name))
    for is_first, tool, name in sorted(edits):
        rules = (_ACCEPT,) if is_first else (*base.chains[name], _ACCEPT)
        if blocked:
            opened = blocked & find_admitted_ports(base._replace(chains={**base.chains, name: rules}), client)
            blocked ^= opened
            yield tool, opened
    yield base.tool, blocked


def _to_ranges(ports: int) -> tuple[tuple[int, int], ...]:
    runs = islice(re.finditer("1+", f"{ports:b}"[::-1]), RANGES_MAX)
    return tuple((each.start(), each.end() - 1) for each in runs)


def find_firewall_block(
    report: FirewallReport, port: int, protocol: Protocol, version: int = 4
) -> FirewallBlock | None:
    """Return the block for a port on which the host listens, or None if the port is open or unknown."""
    blocks = _select_blocks(report, port, protocol, version)
    found = [each for each in blocks if each.kind in {BlockKind.CLOSED, BlockKind.LIMITED}]
    if not found:
        return None
    is_limited = all(each.kind is BlockKind.LIMITED for each in found)
    is_broad = is_limited and any(each.port_count > ALL_PORTS.bit_count() // 2 for each in found)
    return FirewallBlock(is_limited, tuple(sorted({each.tool for each in found})), is_broad)


def find_container_block(report: FirewallReport, port: int, protocol: Protocol, version: int) -> FirewallBlock | None:
    """Return the same for a port that Docker publishes. Without DNAT, Docker's proxy listens on the host."""
    if version not in report.docker_nat:
        return find_firewall_block(report, port, protocol, version)
    return _find_dnat_block(_select_blocks(report, port, protocol, version), BlockKind.FORWARD)


def find_redirect_block(report: FirewallReport, port: int, protocol: Protocol, version: int) -> FirewallBlock | None:
    """Return the same for a port whose connections the kernel redirects to a local task."""
    return _find_dnat_block(_select_blocks(report, port, protocol, version), BlockKind.REDIRECT)


def _find_dnat_block(blocks: Iterable[BlockedRanges], kind: BlockKind) -> FirewallBlock | None:
    tools = {f"{each.tool} {kind}" for each in blocks if each.kind is kind}
    return FirewallBlock(is_limited=False, tools=tuple(sorted(tools))) if tools else None


def _select_blocks(report: FirewallReport, port: int, protocol: Protocol, version: int) -> Iterator[BlockedRanges]:
    blocks = (each for each in report.blocks if (each.version, each.protocol) == (version, protocol))
    return (each for each in blocks if any(first <= port <= last for first, last in each.ranges))


def format_open_command(tools: Sequence[str], protocol: Protocol, first: int, last: int = 0, source: str = "") -> str:
    """Return the shell command, for root, that opens a port or a range of ports to an IPv4 subnet or to everyone."""
    name, commands = protocol.name.lower(), []
    ports = str(first) if last <= first else f"{first}-{last}"
    for tool in tools:
        match tool.split():
            case ["ufw", verb]:
                rule = f"from {source} to any port {ports} proto {name}" if source else f"{ports}/{name}"
                commands.append(f"ufw {'prepend ' * (verb == 'prepend')}allow {rule.replace('-', ':')}")
            case ["firewalld", zone, chain]:
                only = source and f"family=ipv4 source address={source} "
                rich_rule = f"--add-rich-rule='rule priority=-32768 {only}port port={ports} protocol={name} accept'"
                option = f"--add-port={ports}/{name}" if chain == "allow" and not source else rich_rule
                commands += (f"firewall-cmd {each}--zone={zone} {option}" for each in ("", "--permanent "))
            case ["nft", family, table, chain, kind]:
                match = "ct status dnat" if kind == "forward" else f"meta l4proto {name} ct original proto-dst {ports}"
                commands.append(f"nft insert rule {family} {table} {chain} {match} accept")
            case ["nft", *path]:
                only = source and f"ip saddr {source} "
                commands.append(f"nft insert rule {' '.join(path)} {only}{name} dport {ports} accept")
            case [program, table, chain, *kind_of_dnat]:
                where = f"-I {chain}" if table == "filter" else f"-t {table} -I {chain}"
                where += source and f" -s {source}"
                option = "-m conntrack --ctorigdstport" if kind_of_dnat else "--dport"
                commands.append(f"{program} {where} -p {name} {option} {ports.replace('-', ':')} -j ACCEPT")
            case _:
                raise AssertionError("a report has only these tools")
    return " && ".join(commands)


def is_command_persistent(tools: Iterable[str]) -> bool:
    """Return whether the effect of ``format_open_command`` survives a reboot."""
    return all(each.startswith(("ufw ", "firewalld ")) for each in tools)
