"""Reads the rules of the host's own firewall. Never changes them."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import struct
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from swarmbus.kit.model.firewall.forwarding import build_forwarding_report
from swarmbus.kit.model.firewall.iptables import has_docker_nat, parse_iptables
from swarmbus.kit.model.firewall.nftables import (
    has_iptables_rules,
    list_docker_nat_versions,
    list_needed_sets,
    parse_nftables,
)
from swarmbus.kit.model.firewall.report import build_firewall_report
from swarmbus.kit.model.firewall.rules import BaseChain
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.model.typed_data.report_types import FirewallReport
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.host.address_monitor import read_uplink_device
from swarmbus.kit.runtime.host.process_capabilities import find_missing_capabilities
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, find_command_path, run

SETS_MAX: Final = 32
"""The number of named sets whose elements are read. A rule that uses another one counts as unknown."""
_FAMILIES: Final = ((4, "ip", "iptables"), (6, "ip6", "ip6tables"))
_NETLINK_NETFILTER, _REQUEST, _NEW_GENERATION, _GET_GENERATION = 12, 1, 0x0A0F, 0x0A10
"""From linux/netlink.h and linux/netfilter/nf_tables.h."""


def can_read_firewall() -> bool:
    return os.geteuid() == 0 and not find_missing_capabilities(("NET_ADMIN",))


def read_rules_generation() -> int | None:
    """Return a number that changes with the rules, or None if the kernel has none, as for legacy iptables."""
    if any(_has_legacy_tables(family) for _, family, _ in _FAMILIES):
        return None
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    with suppress(OSError, struct.error), socket.socket(socket.AF_NETLINK, kind, _NETLINK_NETFILTER) as netlink:
        netlink.send(struct.pack("=IHHII4x", 20, _GET_GENERATION, _REQUEST, 0, 0))
        reply = netlink.recv(4096)
        if struct.unpack_from("=4xH", reply) == (_NEW_GENERATION,):
            return int.from_bytes(reply[24:28])  # The first attribute, after the headers of 16, 4, and 4 bytes.
    return None


def _has_legacy_tables(family: str) -> bool:
    return bool(read_text_or_empty(Path(f"/proc/thread-self/net/{family}_tables_names")))


async def read_firewall_report() -> tuple[str, ...]:
    """Return the encoded report. The provisioning scripts of every release call this function over ssh."""
    return HOST_FIREWALL.encode(await read_host_firewall())


async def read_host_firewall() -> FirewallReport:
    """Return the host's firewall report, which is empty without root. Raises SystemCommandFailed."""
    if not can_read_firewall():
        return FirewallReport()
    rules = _HostRules()
    try:
        await rules.read()
    except (LookupError, TypeError, ValueError) as error:
        raise SystemCommandFailed(f"cannot interpret the firewall rules: {error!r}") from error
    if not rules.chains:
        return FirewallReport(blocking_chains=rules.forwarding)
    device = read_uplink_device()
    ports = await asyncio.to_thread(build_firewall_report, rules.chains.values(), device, rules.docker_nat)
    return replace(ports, blocking_chains=rules.forwarding)


async def _list_nftables(*arguments: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(await run("nft", "--json", *arguments))["nftables"]
    return found


class _HostRules:
    def __init__(self) -> None:
        self.chains: dict[str, BaseChain] = {}
        """The chains by their location in the kernel, because both nft and iptables can list a chain."""
        self.docker_nat: set[int] = set()
        self.forwarding: tuple[str, ...] = ()

    async def read(self) -> None:
        has_nft = find_command_path("nft") is not None
        ruleset = await _list_nftables("--terse", "list", "ruleset") if has_nft else []
        sets: list[dict[str, Any]] = []
        for path in islice(list_needed_sets(ruleset), SETS_MAX):
            with suppress(SystemCommandFailed):
                sets += await _list_nftables("list", *path)
        self.chains = {each.tool: each for each in parse_nftables(ruleset, sets)}
        self.docker_nat = list_docker_nat_versions(ruleset)
        self.forwarding = build_forwarding_report(ruleset)
        for version, family, program in _FAMILIES:
            if not has_nft or any(each.startswith(f"nft {family} ") for each in self.chains):
                for each in await self._read_iptables(program, "nft", version):
                    _, table, name = each.tool.split()
                    native = self.chains.get(key := f"nft {family} {table} {name}")
                    is_exact = not has_iptables_rules(ruleset, family, table)
                    self.chains[key] = native._replace(tool=each.tool) if native and is_exact else each
            if _has_legacy_tables(family):
                self.chains |= {
                    each.tool + " legacy": each for each in await self._read_iptables(program, "legacy", version)
                }

    async def _read_iptables(self, program: str, backend: str, version: int) -> list[BaseChain]:
        try:
            text = await run(f"{program}-{backend}-save")
        except SystemCommandFailed:  # It isn't installed, or nft has added rules that it can't print.
            return []
        if has_docker_nat(text):
            self.docker_nat.add(version)
        return await asyncio.to_thread(list, parse_iptables(text, _choose_command(program, backend), version))


def _choose_command(program: str, backend: str) -> str:
    """Return the command for a backend of iptables, which needs no suffix if it is the host's default."""
    return program if backend in Path(find_command_path(program) or "").resolve().name else f"{program}-{backend}"
