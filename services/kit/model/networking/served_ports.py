"""Lists every port that a service serves, including those that its spec only implies.

Invariant: permission checks and the route table both use ``derive_redirect_port``, so a service has no route that its
permission check didn't cover.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.model.networking.ingress import effective_port, get_certificate_hostnames
from swarmbus.kit.model.specs import HttpConfig, IngressConfig, PortConfig, ServiceSpec

REDIRECT_PORT = 80


def list_served_ports(spec: ServiceSpec, ports: Iterable[PortConfig] | None = None) -> tuple[PortConfig, ...]:
    """Return a service's ports with its labels applied, followed by the ports that are derived from them.

    ``ports`` are the allocated ports, and default to those in the spec. A derived port has the target port 0.
    """
    written = spec.endpoint.ports if ports is None else ports
    effective = [effective_port(port, spec.annotations.labels) for port in written]
    return (*effective, *filter(None, (derive_redirect_port(port.ingress) for port in effective)))


def derive_redirect_port(ingress: IngressConfig) -> PortConfig | None:
    """Return the port that serves ACME challenges and HTTPS redirects for a port with ``tls=auto``, or else None.

    All stacks share that port, so it doesn't inherit connection limits or timeouts.
    """
    if not ingress.tls_auto or not (hosts := get_certificate_hostnames(ingress)):
        return None
    # The redirected names are also in ``hosts``, because a port without ``hosts`` matches every hostname.
    redirected = () if ingress.http is None else tuple(map(str.lower, ingress.http.redirect_from))
    http = HttpConfig(hosts=hosts, redirect_from=redirected)
    derived = IngressConfig(http=http, addresses=ingress.addresses, nodes=ingress.nodes)
    return PortConfig(target_port=0, published_port=REDIRECT_PORT, ingress=derived)
