"""Validates the load balancing options of published ports."""

from __future__ import annotations

from ipaddress import ip_address, ip_network

from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import DataPlane, ProxyVersion
from swarmbus.kit.model.validation.validate_http import check_hostname, check_http_config
from swarmbus.kit.model.validation.validate_tls import check_tls_options


def check_ingress_config(problems: Problems, path: str, ingress: IngressConfig) -> None:
    for field in ("slow_start_s", "drain_s", "idle_timeout_s", "connections_max"):
        problems.check_minimum(f"{path}.{field}", getattr(ingress, field), 0)
    for index, address in enumerate(ingress.addresses):
        if not is_ip_address(address):
            problems.add(f"{path}.addresses[{index}]", "is not an IP address", address)
    _check_networks(problems, f"{path}.proxy_from", ingress.proxy_from)
    _check_networks(problems, f"{path}.allow", ingress.allow)
    if ingress.http is not None:
        _check_networks(problems, f"{path}.http.trusted_proxies", ingress.http.trusted_proxies)
    _check_routing(problems, path, ingress)


def _check_networks(problems: Problems, path: str, networks: tuple[str, ...]) -> None:
    for index, network in enumerate(networks):
        if not _is_ip_network(network):
            problems.add(f"{path}[{index}]", "is not a network", network, "use CIDR notation such as 10.0.0.0/8")


def _check_routing(problems: Problems, path: str, ingress: IngressConfig) -> None:
    """Validate the options for routing by name, and the HTTP and TLS options."""
    for index, name in enumerate(ingress.sni):
        check_hostname(problems, f"{path}.sni[{index}]", name)
    if ingress.sni and ingress.http is not None:
        hint = "use host instead: HTTP is parsed after tls_secret terminates TLS"
        problems.add(f"{path}.sni", "cannot be combined with http", ingress.sni[0], hint)
    if ingress.plane is DataPlane.NFT:
        _check_nft_plane(problems, path, ingress)
    if ingress.http is not None:
        check_http_config(problems, f"{path}.http", ingress.http)
    check_tls_options(problems, path, ingress)


def _check_nft_plane(problems: Problems, path: str, ingress: IngressConfig) -> None:
    """Reject options that the nftables data plane can't implement, because it doesn't parse, modify, or count traffic."""
    hint = "remove the option, or use the userland plane"
    for field in ("http", "tls_secret", "sni", "proxy_from", "connections_max", "allow"):
        if getattr(ingress, field):
            problems.add(f"{path}.{field}", "cannot be combined with the nft plane", "", hint)
    if ingress.proxy_to is not ProxyVersion.NONE:
        problems.add(f"{path}.proxy_to", "cannot be combined with the nft plane", ingress.proxy_to, hint)


def is_ip_address(text: str) -> bool:
    """Return whether text is a numeric IP address without a zone. A zone is meaningful on only one host."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def _is_ip_network(text: str) -> bool:
    try:
        ip_network(text)
    except ValueError:
        return False
    return "%" not in text
