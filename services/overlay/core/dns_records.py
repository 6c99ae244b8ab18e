"""Resolves DNS names for the node's tasks. Each task can resolve only the names on its own networks.

For a service named ``web``:

- ``web`` resolves to the service's virtual IP, or to its tasks if it has no virtual IP.
- ``tasks.web`` resolves to its tasks.
- ``web.1`` resolves to the task in slot 1, whether or not that task is healthy.

A service whose name isn't a valid host name also has the one from ``to_host_name``, which counts as a full name.
A task's name and hostname resolve to that task. A name can be qualified with a network, as in ``web.shop_default``,
which is useful for a task on several networks.

The node responds to every query for a cluster name itself, whatever the record type. This includes queries for an IPv6
address, an empty slot, or a reverse name, which would otherwise wait for an upstream server. Queries for all other
names are forwarded upstream.

If a name has several matches, the first of the following applies. This order prevents another stack from taking over a
name.

- A service or task of the querying task's own stack.
- A name on a network of that stack.
- A full service name, or any name of a service that isn't in a stack.
- An alias or hostname from another stack.

Within each of these groups, the match on the task's earliest network is used. Matches of equal rank on one network are
all returned.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import reduce
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from swarmbus.kit.messages import dns
from swarmbus.kit.messages.dns import Question
from swarmbus.kit.messages.overlay import OverlayNetwork, OverlayService, OverlayTask, build_service_key
from swarmbus.kit.model.ids import NetworkId, TaskId
from swarmbus.kit.model.networking.engine_names import to_engine_network_name
from swarmbus.kit.model.networking.host_names import is_derived_host_name, to_host_name
from swarmbus.kit.model.networking.ip_addresses import unmap_address
from swarmbus.overlay.core.kernel_state import list_task_addresses

SERVICE_TTL_S = 5
TASK_TTL_S = 1
"""The TTL of a task's DNS record.

An application that caches the address for longer may connect to a task that has exited.
"""
TASKS = "tasks."

Shuffle = Callable[[list[str]], None]


class ResolvedAddresses(NamedTuple):
    addresses: tuple[str, ...]
    ttl_s: int


class _NameOwner(NamedTuple):
    """Identifies which stack defines a DNS name, and whether the name is an alias."""

    stack: str
    is_alias: bool
    """Whether the name is an alias or hostname, which a stack can choose freely.

    In contrast, a full service name is unique in the cluster and starts with the stack's name.
    """


class _DnsNameKind(IntEnum):
    """The kinds of DNS name, in order of precedence.

    A slot name ranks below the service and task names of every network.
    """

    SERVICE = 0
    TASK = 1
    SLOT = 2
    EMPTY_SLOT = 3


_Table = dict[str, dict[_NameOwner, ResolvedAddresses]]
_NO_TASK = ResolvedAddresses((), TASK_TTL_S)


class ClusterDnsRecords:
    def __init__(
        self,
        networks: Mapping[NetworkId, OverlayNetwork],
        tasks: Mapping[TaskId, OverlayTask],
        services: Iterable[OverlayService],
        own_names: Mapping[TaskId, tuple[str, ...]],
        *,
        is_complete: bool,
    ) -> None:
        """``own_names`` has additional names of local tasks, which only this node knows."""
        self.is_complete = is_complete
        """False until a leader has sent the records of other nodes."""
        self._subnets = {each.id: tuple(ip_network(one.subnet) for one in each.subnets) for each in networks.values()}
        self._suffixes = {
            each.id: (f".{each.name.lower()}", f".{to_engine_network_name(each.id)}") for each in networks.values()
        }
        self._network_stacks = {each.id: each.stack for each in networks.values()}
        self._task_stacks = {each.id: each.stack for each in tasks.values()}
        self._tasks: dict[NetworkId, _Table] = {each: {} for each in networks}
        self._services: dict[NetworkId, _Table] = {each: {} for each in networks}
        self._slots: dict[NetworkId, _Table] = {each: {} for each in networks}
        """The records for names of the form ``service.slot``, by network.

        All other names take precedence over these.
        """
        self._owners: dict[str, str] = {}
        services = tuple(services)
        known = {service.key: service for service in services}
        for task in tasks.values():
            for attachment in task.networks:
                if attachment.network_id in self._tasks:
                    found = ResolvedAddresses(attachment.addresses, TASK_TTL_S)
                    names = (*task.names, *own_names.get(task.id, ()))
                    _add_dns_names(self._tasks[attachment.network_id], task.stack, names, found)
                    if task.slot and (service := known.get(build_service_key(task.service_id, attachment.network_id))):
                        slots = [f"{name}.{task.slot}" for name in service.names]
                        _add_dns_names(self._slots[attachment.network_id], service.stack, slots, found)
                    self._owners |= dict.fromkeys(attachment.addresses, names[0] if names else task.id)
        for service in services:
            if service.network_id in self._services:
                self._add_service(service, tasks)

    def _add_service(self, service: OverlayService, tasks: Mapping[TaskId, OverlayTask]) -> None:
        names = self._services[service.network_id]
        task_addresses = ResolvedAddresses(list_task_addresses(service, tasks), TASK_TTL_S)
        virtual = ResolvedAddresses(service.addresses, SERVICE_TTL_S) if service.addresses else task_addresses
        _add_dns_names(names, service.stack, service.names, virtual)
        if service.names and (host := to_host_name(service.names[0])) != service.names[0]:
            _add_dns_names(names, service.stack, (host,), virtual)
        _add_dns_names(names, service.stack, [TASKS + name for name in service.names], task_addresses)
        self._owners |= dict.fromkeys(service.addresses, service.names[0] if service.names else service.id)

    def resolve(
        self,
        question: Question,
        networks: Sequence[NetworkId],
        shuffle: Shuffle,
        *,
        is_stream: bool,
        task: TaskId | None = None,
    ) -> bytes | None:
        """Return the DNS response for a task on these networks, or None if the name isn't a cluster name."""
        if question.kind == dns.PTR:
            return self._resolve_reverse(question, networks, is_stream=is_stream)
        stack = "" if task is None else self._task_stacks.get(task, "")
        found = self._find_best_match(".".join(question.name), networks, stack)
        if found is None:
            return None
        addresses = [each for each in found.addresses if question.kind in {dns.ANY, _get_record_type(each)}]
        shuffle(addresses)
        records = [
            dns.encode_record(_get_record_type(each), ip_address(each).packed, found.ttl_s) for each in addresses
        ]
        return dns.reply(question, dns.NOERROR, records, zone=question.name, recurses=True, is_stream=is_stream)

    def _find_best_match(self, name: str, networks: Sequence[NetworkId], stack: str) -> ResolvedAddresses | None:
        """Return the highest-ranking match for a name, for a querying task that is in ``stack`` and on ``networks``."""
        ranked: dict[tuple[int, ...], list[ResolvedAddresses]] = {}
        for position, network in enumerate(networks):
            suffixes = self._suffixes.get(network)
            if suffixes is None:
                continue
            is_foreign_network = not stack or self._network_stacks[network] != stack
            forms = (name, *(name.removesuffix(suffix) for suffix in suffixes if name.endswith(suffix)))
            for is_qualified, form in enumerate(forms):
                for kind, claim, found in self._iter_name_matches(form, network):
                    is_foreign = not stack or claim.stack != stack
                    trust = (is_foreign, is_foreign_network, is_foreign and claim.is_alias)
                    order = (is_qualified, max(kind, _DnsNameKind.TASK), position, kind)
                    ranked.setdefault((*trust, *order), []).append(found)
        return reduce(_merge_resolved_addresses, ranked[min(ranked)]) if ranked else None

    def _iter_name_matches(
        self, name: str, network: NetworkId
    ) -> Iterator[tuple[_DnsNameKind, _NameOwner, ResolvedAddresses]]:
        for kind, tables in (
            (_DnsNameKind.SERVICE, self._services),
            (_DnsNameKind.TASK, self._tasks),
            (_DnsNameKind.SLOT, self._slots),
        ):
            for claim, found in tables[network].get(name, {}).items():
                yield kind, claim, found
        service, _, slot = name.rpartition(".")
        if slot.isdecimal():
            for claim in self._services[network].get(service, {}):
                yield _DnsNameKind.EMPTY_SLOT, claim, _NO_TASK

    def _resolve_reverse(self, question: Question, networks: Sequence[NetworkId], *, is_stream: bool) -> bytes | None:
        """Resolve a reverse query for an address on a cluster network, which no upstream server knows."""
        text = parse_reverse_dns_name(question.name)
        if text is None:
            return None
        address = ip_address(text)
        if not any(address in subnet for each in self._subnets.values() for subnet in each):
            return None
        is_visible = any(address in subnet for each in networks for subnet in self._subnets.get(each, ()))
        owner = self._owners.get(text) if is_visible else None
        if owner is None:
            return dns.reply(question, dns.NXDOMAIN, zone=question.name, recurses=True, is_stream=is_stream)
        data = dns.pack_name(tuple(owner.split(".")))
        records = (dns.encode_record(dns.PTR, data, TASK_TTL_S),)
        return dns.reply(question, dns.NOERROR, records, zone=question.name, recurses=True, is_stream=is_stream)


def may_be_cluster_name(name: dns.Names, networks: Iterable[OverlayNetwork]) -> bool:
    """Return whether a name could be a cluster name, judging only by its form.

    In contrast, an internet name has several labels, and doesn't end with a number or with the name of one of the
    querying task's networks.
    """
    whole = ".".join(name)
    is_on_network = any(each.name and whole.endswith(f".{each.name.lower()}") for each in networks)
    return len(name) == 1 or (len(name) == 2 and name[-1].isdecimal()) or is_on_network or is_derived_host_name(whole)


def parse_reverse_dns_name(name: dns.Names) -> str | None:
    """Return the address that a reverse DNS name represents."""
    try:
        if name[-2:] == ("in-addr", "arpa") and len(name) == 6:
            return str(ip_address(".".join(reversed(name[:4]))))
        if name[-2:] == ("ip6", "arpa") and len(name) == 34:
            digits = "".join(reversed(name[:32]))
            return str(ip_address(":".join(digits[start : start + 4] for start in range(0, 32, 4))))
    except ValueError:
        pass
    return None


def _get_record_type(address: str) -> int:
    return dns.AAAA if ":" in address else dns.A


def _add_dns_names(table: _Table, stack: str, names: Sequence[str], found: ResolvedAddresses) -> None:
    """Add the DNS names of a service or task to a table.

    The first of ``names`` must be the full name. Several services or tasks can share an alias or hostname.
    """
    for name in dict.fromkeys(map(str.lower, names)):
        claims = table.setdefault(name, {})
        claim = _NameOwner(stack, is_alias=bool(stack) and name != names[0].lower())
        claims[claim] = _merge_resolved_addresses(claims[claim], found) if claim in claims else found


def _merge_resolved_addresses(one: ResolvedAddresses, other: ResolvedAddresses) -> ResolvedAddresses:
    return ResolvedAddresses(tuple(dict.fromkeys((*one.addresses, *other.addresses))), min(one.ttl_s, other.ttl_s))


def filter_upstream_servers(chosen: Iterable[str]) -> tuple[str, ...]:
    """Return the DNS servers from a task's spec to which the node can forward the task's queries.

    Loopback addresses are excluded. Queries are forwarded from the host's network namespace, where such an address
    refers to the host instead of the task.
    """
    return tuple(filter(_is_usable_upstream_server, chosen))


def _is_usable_upstream_server(server: str) -> bool:
    try:
        address = ip_address(unmap_address(server))
    except ValueError:
        return False
    return not (address.is_loopback or address.is_unspecified)
