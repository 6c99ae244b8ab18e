"""The strings of the five node reports that 0.5.0 reads, sends, and stores. A malformed string is ignored."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Network
from itertools import accumulate
from typing import Final

from swarmbus.kit.model.previous_release.wire_names import VERSION_CAPABILITIES
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.typed_data import report_types
from swarmbus.kit.model.typed_data.keys import ReportForm
from swarmbus.kit.model.typed_data.report_types import BlockedRanges, FirewallReport, HostVolumeReport, NodeCapability

_DISK_FULL: Final = "Condition/disk-full"
_SUBNET: Final = "Subnet/"
_HOST_VOLUME: Final = "HostVolume/"
_ALL_HOST_VOLUMES: Final = "Isolation/host-volumes"
_FIREWALL: Final = "HostFirewall/"
_EGRESS: Final = "HostFirewall/egress/"
_DOCKER_NAT: Final = {4: "HostFirewall/4/docker-nat", 6: "HostFirewall/6/docker-nat"}
_BLOCK: Final = re.compile(
    r"HostFirewall/([46])/(tcp|udp)/(closed|limited|forward|redirect)/(\d{1,5}-\d{1,5}(?:,\d{1,5}-\d{1,5})*)/(.+)",
    re.ASCII,
)


def _format_firewall(report: FirewallReport) -> list[str]:
    entries = [_DOCKER_NAT[each] for each in report.docker_nat]
    entries += sorted(map(_format_block, report.blocks))
    entries += (_EGRESS + each for each in report.blocking_chains)
    return entries[: report_types.FIREWALL_ENTRIES_MAX]


def _format_block(block: BlockedRanges) -> str:
    ranges = ",".join(f"{first}-{last}" for first, last in block.ranges)
    return f"{_FIREWALL}{block.version}/{block.protocol.value}/{block.kind.value}/{ranges}/{block.tool}"


def _parse_firewall(entries: tuple[str, ...]) -> FirewallReport:
    entries = entries[: report_types.FIREWALL_ENTRIES_MAX]
    chains = (each.removeprefix(_EGRESS) for each in entries if each.startswith(_EGRESS))
    return FirewallReport(
        blocks=frozenset(filter(None, map(_parse_block, entries))),
        docker_nat=tuple(version for version, entry in _DOCKER_NAT.items() if entry in entries),
        blocking_chains=tuple(filter(report_types.is_valid_chain, chains)),
    )


def _parse_block(entry: str) -> BlockedRanges | None:
    if (found := _BLOCK.fullmatch(entry)) is None or not report_types.is_valid_tool(found[5]):
        return None
    pairs = (each.split("-") for each in found[4].split(",")[: report_types.RANGES_MAX])
    ranges = tuple((int(first), int(last)) for first, last in pairs)
    return BlockedRanges(int(found[1]), Protocol(found[2]), report_types.BlockKind(found[3]), ranges, found[5])


def _parse_subnets(entries: tuple[str, ...]) -> tuple[IPv4Network, ...]:
    subnets = []
    for each in entries:
        with suppress(ValueError):
            subnets.append(IPv4Network(each.removeprefix(_SUBNET)))
    return tuple(subnets)


def _format_host_volumes(report: HostVolumeReport) -> Iterator[str]:
    entries = [f"{_HOST_VOLUME}{key.engine}/{key.name}" for key in report.volumes]
    count = sum(length <= report_types.HOST_VOLUMES_LENGTH_MAX for length in accumulate(map(len, entries)))
    yield from sorted(entries[:count])
    if report.is_complete and count == len(entries):
        yield _ALL_HOST_VOLUMES


def _parse_host_volumes(entries: tuple[str, ...]) -> HostVolumeReport:
    parts = (each.removeprefix(_HOST_VOLUME).partition("/") for each in entries if each.startswith(_HOST_VOLUME))
    volumes = tuple(VolumeKey(engine=engine, name=name) for engine, _, name in parts)
    return HostVolumeReport(volumes=volumes, is_complete=_ALL_HOST_VOLUMES in entries)


CAPABILITIES: Final[ReportForm[frozenset[NodeCapability]]] = ReportForm(
    (*(each.value for each in NodeCapability), *VERSION_CAPABILITIES),
    lambda capabilities: (*(each.value for each in NodeCapability if each in capabilities), *VERSION_CAPABILITIES),
    lambda entries: frozenset(each for each in NodeCapability if each.value in entries),
)
HAS_FULL_DISK: Final[ReportForm[bool]] = ReportForm(
    (_DISK_FULL,), lambda is_full: (_DISK_FULL,) if is_full else (), lambda entries: _DISK_FULL in entries
)
HOST_FIREWALL: Final = ReportForm((_FIREWALL,), _format_firewall, _parse_firewall)
HOST_SUBNETS: Final[ReportForm[tuple[IPv4Network, ...]]] = ReportForm(
    (_SUBNET,), lambda subnets: (f"{_SUBNET}{each}" for each in subnets), _parse_subnets
)
HOST_VOLUMES: Final = ReportForm((_HOST_VOLUME, _ALL_HOST_VOLUMES), _format_host_volumes, _parse_host_volumes)
REPORT_PREFIXES: Final = (*CAPABILITIES.prefixes, _DISK_FULL, _FIREWALL, _SUBNET, *HOST_VOLUMES.prefixes)
