"""Describes the connections between nodes that don't work, with their effects and fixes. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from ipaddress import ip_address
from typing import Final, NamedTuple

from swarmbus.kit.model.firewall.report import (
    FirewallBlock,
    find_firewall_block,
    format_open_command,
    is_command_persistent,
)
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.typed_data.report_types import FirewallReport

FIREWALL_RULE: Final = "blocked by its firewall"
"""The reason for a port that wasn't probed, but that the target's firewall admits no source to."""
_NAMES_MAX: Final = 3


class Purpose(Enum):
    """The purpose of a port. The value is the effect of blocking the port."""

    MESH = "published ports on {sources} cannot forward requests to tasks on {target}"
    OVERLAY = "overlay networks may not work between them"
    API = "{sources} will lose contact with the cluster if {target} becomes the leader"
    RAFT = "the managers can lose their quorum after the next election"


class NodePort(NamedTuple):
    number: int
    purpose: Purpose

    @property
    def protocol(self) -> Protocol:
        return Protocol.UDP if self.purpose is Purpose.OVERLAY else Protocol.TCP

    def __str__(self) -> str:
        return f"{self.number}/{self.protocol.name.lower()}"


class Endpoint(NamedTuple):
    """A node, or a host that is about to become one."""

    name: str
    address: str
    firewall: FirewallReport = FirewallReport()
    """The host's firewall report."""

    def find_block(self, port: NodePort) -> FirewallBlock | None:
        return find_firewall_block(self.firewall, port.number, port.protocol, 6 if ":" in self.address else 4)

    def is_closed(self, port: NodePort) -> bool:
        return (block := self.find_block(port)) is not None and not block.is_limited


class BlockedPath(NamedTuple):
    source: str
    target: Endpoint
    port: NodePort
    reason: str


class PathProblem(NamedTuple):
    text: str
    effects: list[str]
    hints: list[str]


def is_private_address(address: str) -> bool:
    try:
        return not ip_address(address).is_global
    except ValueError:
        return False


def describe_blocked_paths(paths: Iterable[BlockedPath], nat_remedy: str) -> Iterator[PathProblem]:
    """Yield one problem for each target. ``nat_remedy`` applies if a target with a private address is behind NAT."""
    by_target = group_values((path.target, path) for path in paths)
    for target, blocked in by_target.items():
        sources = format_names(dict.fromkeys(each.source for each in blocked), _NAMES_MAX)
        reasons = {each.port: each.reason for each in sorted(blocked, key=lambda each: each.port.number)}
        ports = ", ".join(f"{port} ({reason})" for port, reason in reasons.items())
        effects = dict.fromkeys(port.purpose.value.format(sources=sources, target=target.name) for port in reasons)
        text = f"{sources} cannot reach {target.name} at {target.address} on {ports}"
        yield PathProblem(text, list(effects), list(suggest_fixes(target, list(reasons), nat_remedy)))


def suggest_fixes(target: Endpoint, ports: Sequence[NodePort], nat_remedy: str) -> Iterator[str]:
    blocks = {port: block for port in ports if (block := target.find_block(port)) is not None}
    if blocks:
        commands = (format_open_command(block.tools, port.protocol, port.number) for port, block in blocks.items())
        is_saved = all(is_command_persistent(block.tools) for block in blocks.values())
        saving = "" if is_saved else ", and add the rules to the firewall's configuration"
        yield f"run `{' && '.join(commands)}` as root on {target.name}{saving}"
    # A rule that admits some sources doesn't explain the failure with certainty.
    if unexplained := [port for port in ports if not target.is_closed(port)]:
        names = ", ".join(map(str, unexplained))
        yield f"allow {names} from the other nodes in each firewall in front of {target.name}, including the provider's"
        if is_private_address(target.address):
            yield f"if {target.name} is behind NAT, {nat_remedy}"
