"""Serves the ``swarm.`` DNS zone from the route table, as pure functions of the query bytes.

- ``web.swarm`` and ``tasks.web.swarm`` resolve to all tasks that accept connections, except canary tasks.
- ``2.web.swarm`` resolves to the task in slot 2.
- ``<task>.tasks.web.swarm`` resolves to one task.
- ``_http._tcp.web.swarm`` (port name) and ``_8080._tcp.web.swarm`` (published port) have SRV records for the tasks'
  ports.

Invariants: a name that exists without the requested record type, or that has subdomains, gets NODATA and not NXDOMAIN.
Queries outside this zone get REFUSED.

References: RFC 2308, RFC 2782, and RFC 8020.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from swarmbus.kit.messages import dns
from swarmbus.kit.messages.dns import (
    AAAA,
    ANY,
    IN,
    NOERROR,
    NXDOMAIN,
    REFUSED,
    SERVFAIL,
    SRV,
    A,
    MalformedQuery,
    Names,
    Question,
)
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.networking.ip_addresses import is_namespace_address
from swarmbus.kit.model.networking.port_policies import list_access_controls

ZONE = ("swarm",)

Shuffle = Callable[[list[Backend]], None]


def build_dns_response(query: bytes, zone: Zone | None, shuffle: Shuffle, *, is_stream: bool = False) -> bytes | None:
    """Return the response to a query, or None if the query should be ignored. ``zone`` is None while it is unknown."""
    if not dns.is_query(query):
        return None
    try:
        question = dns.parse_query(query)
    except MalformedQuery:
        return dns.encode_error_response(query)
    if question.error_code:
        return dns.reply(question, question.error_code)
    if question.klass not in {IN, ANY} or question.name[-len(ZONE) :] != ZONE:
        return dns.reply(question, REFUSED)
    if zone is None:
        return dns.reply(question, SERVFAIL)
    found = zone.find(question.name[: -len(ZONE)])
    if found is None:
        return dns.reply(question, NXDOMAIN, zone=ZONE)
    backends = list(found.backends)
    shuffle(backends)
    records = list(_build_answer_records(question, found, backends))
    return dns.reply(question, NOERROR, records, zone=ZONE, is_stream=is_stream)


class LookupResult(NamedTuple):
    backends: Sequence[Backend]
    service: str
    is_port: bool = False
    """Whether the name identifies a port, and has SRV records instead of addresses."""


def list_discoverable_backends(route: Route) -> list[Backend]:
    """Return the tasks for external clients. Canary tasks are omitted, because those clients would ignore the share.

    A task that listens on a Unix socket is omitted too, because any local user could bind its TCP port. So is a
    task behind NAT, whose address is private, and the task of a slot's port, which can be in any state.
    """
    backends = () if route.ingress.slot or route.ingress.task_socket else route.backends
    return [
        each
        for each in backends
        if not (each.draining or each.is_canary or is_namespace_address(each.via, each.node_id))
    ]


class Zone:
    def __init__(self, routes: Iterable[Route]) -> None:
        self._services: dict[str, dict[str, Backend]] = {}
        self._ports: dict[tuple[str, str, str], Sequence[Backend]] = {}
        for route in routes:
            if not route.is_listed:
                continue
            service = route.service_name.lower()
            # Omit the task addresses from DNS if the port has access controls, because an external proxy that connected
            # to the tasks directly would bypass those controls.
            backends = [] if list_access_controls(route.ingress) else list_discoverable_backends(route)
            self._services.setdefault(service, {}).update((backend.task_id.lower(), backend) for backend in backends)
            for port in {str(route.published_port), route.port_name.lower()} - {""}:
                self._ports[f"_{port}", f"_{route.protocol.value}", service] = backends
        self._protocols = {(protocol, service) for _, protocol, service in self._ports}

    def find(self, name: Names) -> LookupResult | None:
        """Look up a name, given without the zone suffix. Return None if it doesn't exist."""
        match name:
            case () | ("tasks",):
                return LookupResult((), "")
            case (service,) | ("tasks", service) if service in self._services:
                return LookupResult(_unique_by_address(self._services[service].values()), service)
            case (protocol, service) if (protocol, service) in self._protocols:
                return LookupResult((), service)
            case (slot, service) if service in self._services:
                same = [each for each in self._services[service].values() if each.slot and str(each.slot) == slot]
                return LookupResult(_unique_by_address(same), service) if same else None
            case (task, "tasks", service) if task in self._services.get(service, {}):
                return LookupResult((self._services[service][task],), service)
            case (port, protocol, service) if (port, protocol, service) in self._ports:
                return LookupResult(self._ports[port, protocol, service], service, is_port=True)
            case _:
                return None


def _unique_by_address(backends: Iterable[Backend]) -> list[Backend]:
    return list({backend.addr: backend for backend in backends}.values())


def _build_answer_records(question: Question, found: LookupResult, backends: Sequence[Backend]) -> Iterable[bytes]:
    if found.is_port:
        if question.kind in {SRV, ANY}:
            for backend in backends:
                host = dns.pack_name((backend.task_id.lower(), "tasks", found.service, *ZONE))
                yield dns.encode_record(SRV, struct.pack("!3H", 0, 1, backend.port) + host)
        return
    for backend in backends:
        try:
            address = ipaddress.ip_address(backend.addr)
        except ValueError:
            continue  # Skip a task whose address is a hostname, because it has no IP address to return.
        kind = A if address.version == 4 else AAAA
        if question.kind in {kind, ANY}:
            yield dns.encode_record(kind, address.packed)
