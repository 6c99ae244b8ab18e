"""Determines the addresses at which a service's published ports accept connections, and describes them. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.firewall.blocked_ports import BlockedPort
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.networking.ingress import ANY, WILDCARD, effective_port, is_tls
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.model.text import bracket_host
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints

HTTP_PORTS: Final = frozenset({80, 3000, 5000, 8000, 8080})
"""Target ports that usually serve HTTP."""
PUBLIC_HOSTS_MAX: Final = 16
"""The number of nodes for which a release has the host at which its user reaches them."""
_PUBLIC_HOST: Final = re.compile(r"(?!(?:127\.0\.0\.1|::1|localhost)$)[A-Za-z0-9:][A-Za-z0-9_.:-]{0,252}")


class PublishedAddress(Value):
    """Where one ingress port of a service accepts connections."""

    service: str
    port: PortConfig
    """The port, with the options from the service's labels."""
    host: str
    """A host name or an IP address. Empty if no node that serves the port is known to be ready."""
    is_http: bool
    is_local: bool = False
    """Whether the port listens only on loopback addresses."""
    is_on_every_node: bool = False
    problem: str = ""
    """Why the application can't be used at this address, if a release's HTTP check showed that."""
    is_unchecked: bool = False
    """Whether a release got no result for this address, and so can't call it available."""
    node_address: str = ""
    """The node's own address, if ``host`` is another address or a name at which the user reaches that node."""

    @property
    def scheme(self) -> str:
        return "https" if is_tls(self.port.ingress) else "http"

    @property
    def authority(self) -> str:
        """The host and port, as in a URL."""
        host, number = bracket_host(self.host), self.port.published_port
        return host if self.is_http and number == {"http": 80, "https": 443}[self.scheme] else f"{host}:{number}"

    @property
    def path(self) -> str:
        """The first path prefix that is routed to the service, or an empty string for the root."""
        http = self.port.ingress.http
        return "" if http is None or not http.paths or "/" in http.paths else http.paths[0]


def is_public_host(host: str) -> bool:
    """Return whether a host is valid in a URL, and isn't just the local end of a tunnel."""
    return bool(_PUBLIC_HOST.fullmatch(host))


def list_published_addresses(
    service: Service, nodes: Sequence[Node], public_hosts: Mapping[NodeId, str] = frozendict()
) -> Iterator[PublishedAddress]:
    """Yield an address for each ingress port. Whether a port without HTTP options serves HTTP is a guess.

    ``public_hosts`` replace the addresses of nodes.
    """
    if service.endpoint is None:
        return
    for published in service.endpoint.ports:
        if published.publish_mode is not PublishMode.INGRESS or not published.published_port:
            continue
        port = effective_port(published, service.spec.annotations.labels)
        ingress = port.ingress
        names = sorted(ingress.sni if ingress.http is None else ingress.http.hosts, key=lambda name: WILDCARD in name)
        name = next((each.partition("/")[0] for each in names if each != ANY), "")
        listened = [ip_address(each) for each in ingress.addresses]
        specific = [] if any(each.is_unspecified for each in listened) else listened
        is_local = bool(specific) and all(each.is_loopback for each in specific)
        bound = next((str(each) for each in specific if is_local or not each.is_loopback), "")
        node = None if name or bound else choose_node(nodes, ingress.nodes, public_hosts)
        own, public = (node.status.addr, public_hosts.get(node.id, node.status.addr)) if node else ("", "")
        yield PublishedAddress(
            service=service.name,
            port=port,
            host=name or bound or public,
            node_address="" if public == own else own,
            is_http=port.protocol is Protocol.TCP and (ingress.http is not None or port.target_port in HTTP_PORTS),
            is_local=is_local,
            is_on_every_node=not ingress.nodes and (is_local or not (name or bound)),
        )


def choose_main_address(app: str, addresses: Iterable[PublishedAddress]) -> PublishedAddress | None:
    """Return the address of an application's site: preferably a public one, of the web process, with HTTPS."""
    web = f"{app}_web"
    sites = (x for x in addresses if x.is_http or (x.service == web and x.port.protocol is Protocol.TCP))
    return min(
        (each for each in sites if each.host and WILDCARD not in each.host),
        key=lambda each: (each.is_local, each.service != web, not each.is_http, each.scheme != "https"),
        default=None,
    )


def has_tls_port(addresses: Iterable[PublishedAddress]) -> bool:
    """Return whether a service's redirect to HTTPS is expected."""
    return any(is_tls(each.port.ingress) for each in addresses)


def choose_node(nodes: Sequence[Node], constraints: tuple[str, ...], preferred: Container[NodeId]) -> Node | None:
    """Return a ready node that serves a port: a preferred one if possible, or else a manager.

    Nodes behind NAT count only for a port that no other node is meant to serve.
    """
    parsed = parse_constraints(constraints)
    matching = [each for each in nodes if satisfies_all_constraints(each, parsed)]
    candidates = [each for each in matching if not get_site(each)] or matching
    serving = (each for each in candidates if is_node_ready(each) and each.status.addr)
    return min(serving, key=lambda each: (each.id not in preferred, each.manager_status is None), default=None)


def with_blocked_ports(
    address: PublishedAddress, blocked: Iterable[BlockedPort], nodes: Sequence[Node]
) -> PublishedAddress:
    """Return an address that doesn't claim to be available where a firewall blocks its port."""
    port, host = address.port, address.node_address or address.host
    is_node = any(each.status.addr == host for each in nodes)
    if address.is_local:
        return address
    for each in blocked:
        if each.protocol is port.protocol and each.first <= port.published_port <= each.last:
            applies = any(node.status.addr == host for node in each.nodes) if is_node else not each.is_served_elsewhere
            address = replace(address, is_on_every_node=False, problem=address.problem or each.text * applies)
    return address


def describe_address(address: PublishedAddress, subject: str, *, is_ready: bool) -> str:
    """Return a sentence, without a final period, that states where ``subject`` can be reached."""
    port, verb = address.port, "is published" if address.is_unchecked else "is available"
    verb = verb if is_ready else "will be available"
    if not address.host:
        nodes = f"the nodes that match {', '.join(port.ingress.nodes)}" if port.ingress.nodes else "every node"
        return f"{subject} is published on port {port.published_port} of {nodes}"
    where = f"{address.scheme}://{address.authority}{address.path}" if address.is_http else address.authority
    where += "" if port.protocol is Protocol.TCP else f" ({port.protocol.name})"
    if address.problem:
        return f"{subject} is published at {where}, but {address.problem}"
    if address.is_local:
        nodes = "each node" if address.is_on_every_node else "the nodes that serve the port"
        return f"{subject} {verb} only at {where} on {nodes}, not from other hosts"
    return f"{subject} {verb} at {where}" + (", and on the same port of every node" if address.is_on_every_node else "")
