"""Builds and reads the service of the published dashboard."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.dashboard_access.objects import SERVE_COMMAND, PublishedDashboard
from swarmbus.kit.errors import InvalidArgument, reject
from swarmbus.kit.model.networking.exclusive_hostnames import WEB_PORTS, find_hostname_overlap, receives_every_hostname
from swarmbus.kit.model.networking.ingress import list_hostnames
from swarmbus.kit.model.networking.port_coverage import list_written_ports
from swarmbus.kit.model.networking.port_sharing import SHARED_PORT_FIELDS, is_port_shareable
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Global,
    HttpConfig,
    IngressConfig,
    Placement,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import BalanceAlgorithm, Role
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.validation.validate_ingress import check_hostname, is_ip_address
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs

SERVICE: Final = "swarmbus-dashboard"
HTTPS_PORT: Final = 443
CLUSTER_HEADER: Final = "Swarmbus-Dashboard"
"""The response header that shows which cluster a hostname routes to."""
_TARGET_PORT: Final = 8000
_HSTS_S: Final = 30 * 86400.0
_ALL_NETWORKS: Final = ("0.0.0.0/0", "::/0")
"""Gateways relay a port with an access control over TLS, even in a cluster without ingress encryption. They also
never list its tasks for other proxies.
"""


class Site(NamedTuple):
    """Where the dashboard is served, and with which certificate."""

    host: str
    port: int = HTTPS_PORT
    secret: str = ""
    is_automatic: bool = True

    @property
    def url(self) -> str:
        return f"https://{self.host}" + ("" if self.port == HTTPS_PORT else f":{self.port}")


def parse_host(text: str) -> str:
    """Return a DNS name in lowercase. Raises InvalidArgument."""
    host = text.lower().removeprefix("https://").removesuffix("/")
    if is_ip_address(host) or set(host) & set("*:/"):
        hint = "use a name such as dashboard.example.org; without one, run `swarmctl dashboard`"
        raise InvalidArgument.at("HOST", "must be a DNS name, without a wildcard, port, or path", text, hint)
    problems = Problems()
    check_hostname(problems, "HOST", host)
    reject(problems.found)
    return host


def list_dashboard_services(services: Iterable[Service]) -> list[Service]:
    """Return the dashboard's services, oldest first. Only concurrent commands create more than one."""
    found = (each for each in services if isinstance(classify_system_task(each.spec), PublishedDashboard))
    return sorted(found, key=lambda each: each.meta.created_at)


def read_site(spec: ServiceSpec) -> Site | None:
    """Return a dashboard service's site, or None if an admin has removed its HTTPS port."""
    for port in list_written_ports(spec):
        if (hosts := list_hostnames(port.ingress)) and port.ingress.tls_secret:
            return Site(hosts[0].lower(), port.published_port, port.ingress.tls_secret, port.ingress.tls_auto)
    return None


def derive_cluster_marker(cluster_id: str) -> str:
    """Return the value of ``CLUSTER_HEADER``. It doesn't reveal the cluster's ID."""
    return hashlib.sha256(cluster_id.encode()).hexdigest()[:16]


def build_dashboard_spec(name: str, site: Site, cluster_id: str, others: Iterable[Service]) -> ServiceSpec:
    """Return the dashboard's spec. It has the port-wide settings of the other services that share its port."""
    peers = (port for each in others for port in list_served_ports(each.spec) if port.published_port == site.port)
    peer = next((port.ingress for port in peers if is_port_shareable(port)), IngressConfig())
    limits = peer.http or HttpConfig()
    http = HttpConfig(
        hosts=(site.host,),
        hsts_s=_HSTS_S,
        head_bytes_max=limits.head_bytes_max,
        head_timeout_s=limits.head_timeout_s,
        response_headers=(f"{CLUSTER_HEADER}: {derive_cluster_marker(cluster_id)}",),
    )
    # Keep a client on one task, because only that task has its terminal tickets and its running commands.
    ingress = IngressConfig(
        algorithm=BalanceAlgorithm.MAGLEV,
        http=http,
        tls_auto=site.is_automatic,
        tls_secret=site.secret,
        allow=_ALL_NETWORKS,
        task_socket=True,
    )
    ingress = replace(ingress, **{field: getattr(peer, field) for field in SHARED_PORT_FIELDS})
    # Disable isolation, because the task connects to its node's control socket.
    container = ContainerSpec(command=(*SERVE_COMMAND, site.host, "{{.Task.Port}}"), isolation="none")
    spec = ServiceSpec(
        annotations=Annotations(name=name),
        mode=Global(),
        task=TaskSpec(driver="process", container=container, placement=Placement(constraints=("node.role==manager",))),
        endpoint=EndpointSpec(ports=(PortConfig(target_port=_TARGET_PORT, published_port=site.port, ingress=ingress),)),
    )
    return declare_system_task(spec, PublishedDashboard())


def find_route_conflict(spec: ServiceSpec, others: Iterable[Service]) -> str:
    """Return the reason that another service could receive the dashboard's traffic, or an empty string."""
    owned = list_served_ports(spec)
    for service in others:
        ports = (*list_served_ports(each) for each in current_and_rollback_specs(service))
        if overlap := find_hostname_overlap(owned, ports):
            return f"service {service.name} {overlap}"
    return ""


def has_catch_all(spec: ServiceSpec, site: Site) -> bool:
    """Return whether a service can serve a site that isn't published yet, or get a certificate for it."""
    ports = (each for each in list_served_ports(spec) if each.published_port in {*WEB_PORTS, site.port})
    return any(map(receives_every_hostname, ports))


def find_worker_at(addresses: Collection[str], nodes: Collection[Node]) -> Node | None:
    """Return a worker with one of the addresses, unless a manager runs on the same host."""
    others = set(addresses) - {each.status.addr for each in nodes if each.role is Role.MANAGER}
    return next((each for each in nodes if each.status.addr in others and not each.status.archived), None)
