"""The types of node reports."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.value import Value

FIREWALL_ENTRIES_MAX: Final = 32
"""Further entries are omitted, so their ports count as unknown."""
HOST_VOLUMES_LENGTH_MAX: Final = 8000
"""The total length of the entries for host volumes. The leader limits the size of a node's description."""
RANGES_MAX: Final = 128
"""The size of each ``BlockedRanges``. Further ranges are omitted, so their ports count as unknown."""
_NAME: Final = r"\w[\w.-]*"
_TOOL: Final = re.compile(
    rf"ufw (?:allow|prepend)|firewalld {_NAME} (?:allow|pre)|nft(?: {_NAME}){{3}}"
    rf"|ip6?tables(?:-legacy|-nft)?(?: {_NAME}){{2}}",
    re.ASCII,
)
_CHAIN: Final = re.compile(r"(?:ip|inet)(?: \w[\w.-]*){2}", re.ASCII)


class NodeCapability(StrEnum):
    """A function that depends on a node's host or release. The values are stored."""

    OVERLAY = "Overlay/swarmbus"
    """The node supports overlay networks. The cluster can't use a Docker engine's own overlay plugin."""
    CONFINEMENT = "Isolation/confined"
    """The node can confine native processes."""
    RUNTIMES = "Image/runtimes"
    """The node can install runtime images."""
    APP_PACKAGES = "Image/packages"
    """The node can run the conda packages in an application's image."""
    TASK_FIREWALL = "Firewall/task-ports"
    """The node blocks direct connections to the ports of its tasks."""
    LOOPBACK_PORTS = "Task/loopback-ports"
    """The agent reads ``AssignedTask.port_access``. As the leader, the node routes to a container's port on loopback."""
    BUILDS = "Task/builds"
    """The node can run build tasks, with all of their limits."""


class TunnelReport(Value):
    """The state of a node's tunnel, which is reported only while the cluster has a site. The keys are node IDs."""

    port: int = 0
    """The tunnel's UDP port, or 0 if the tunnel isn't running."""
    has_address_conflict: bool = False
    """Whether another node has the address of this node's overlay namespace, or a network overlaps its range."""
    unreachable: tuple[str, ...] = ()
    """From a node in a site: the nodes that haven't responded through the tunnel for about 15 seconds."""
    last_handshake_at: Annotated[int, Meta(ge=0, le=1 << 36)] = 0
    """From a node in a site: the time of its last handshake with the relay, or 0 if there was none."""
    endpoints: dict[str, str] = {}
    """From the relay: the public ``host:port`` of each node in a site."""

    @property
    def is_in_site(self) -> bool:
        return bool(self.last_handshake_at or self.unreachable)


class HostVolumeReport(Value):
    volumes: tuple[VolumeKey, ...] = ()
    """In order of priority, because a long list is truncated when it is stored. The order isn't stored."""
    is_complete: bool = False
    """Whether the node has no other host volumes."""


class Downtime(Value):
    """A period in which a node didn't run, in seconds since the epoch by its own clock. The default means none."""

    since: Annotated[int, Meta(ge=0, le=1 << 36)] = 0
    until: Annotated[int, Meta(ge=0, le=1 << 36)] = 0
    has_rebooted: bool = False

    @property
    def duration_s(self) -> int:
        return max(0, self.until - self.since)


class BlockKind(StrEnum):
    CLOSED = "closed"
    LIMITED = "limited"
    """Some sources or interfaces may be admitted."""
    FORWARD = "forward"
    """Applies to the ports that Docker publishes with DNAT."""
    REDIRECT = "redirect"
    """Applies to the connections that ``plane=nft`` redirects to a task's port."""


class BlockedRanges(NamedTuple):
    """The ports that one tool blocks in the same way."""

    version: int
    protocol: Protocol
    kind: BlockKind
    ranges: tuple[tuple[int, int], ...]
    """The first and the last port of each range."""
    tool: str

    @property
    def port_count(self) -> int:
        return sum(last - first + 1 for first, last in self.ranges)


class FirewallReport(Value):
    blocks: frozenset[BlockedRanges] = frozenset()
    docker_nat: tuple[int, ...] = ()
    """The IP versions in which Docker's published ports bypass the rules for the host's own ports."""
    blocking_chains: tuple[str, ...] = ()
    """The nftables chains that keep tasks on overlay networks from reaching external networks."""


def is_valid_tool(tool: str) -> bool:
    """Return whether a tool is known and has no shell syntax. Admins run the commands that are built from it as root."""
    return _TOOL.fullmatch(tool) is not None


def is_valid_chain(chain: str) -> bool:
    """Return whether a chain's path has no shell syntax. Admins run the remedy as root."""
    return _CHAIN.fullmatch(chain) is not None
