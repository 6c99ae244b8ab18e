"""Validates the load balancing and HTTP options of published ports."""

from __future__ import annotations

import re
from ipaddress import ip_address, ip_network

from swarmbus.kit.model.networking.ingress import ANY
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.model.states import DataPlane, ProxyVersion
from swarmbus.kit.model.validation.validate_tls import check_tls_options


def check_ingress_config(problems: Problems, path: str, ingress: IngressConfig) -> None:
    for field in ("slow_start_s", "drain_s", "idle_timeout_s", "connections_max", "slot"):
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


HOST_LENGTH_MAX = 253
HEAD_BYTES_MIN = 1024
HEAD_BYTES_MAX = 1 << 20
_HOST = re.compile(r"(?:\*\.)?[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?(?:\.[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?)*")
_UPGRADE = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,64}(/[!#$%&'*+.^_`|~0-9A-Za-z-]{1,64})?")
_REQUEST_PROTOCOLS = frozenset({"h2c", "http", "tls"})
"""The protocols that an HTTP connection can't be upgraded to, because they would carry further HTTP requests that the
gateway can't inspect.
"""
_PATH = re.compile(r"/[!-~]*")
_NO_WAKE_PATH = re.compile(r"/(?:(?![?#*])[!-~]){0,1023}")


def check_http_config(problems: Problems, path: str, http: HttpConfig) -> None:
    problems.check_range(f"{path}.head_bytes_max", http.head_bytes_max, HEAD_BYTES_MIN, HEAD_BYTES_MAX)
    problems.check_minimum(f"{path}.body_bytes_max", http.body_bytes_max, 0, "0 means unlimited")
    for field in ("rate_per_s", "rate_burst", "answer_timeout_s"):
        problems.check_minimum(f"{path}.{field}", getattr(http, field), 0)
    if http.rate_burst > 0 and not http.rate_per_s:
        problems.add(f"{path}.rate_burst", "has no effect without a rate", http.rate_burst, "add rate=10, for example")
    if http.head_timeout_s <= 0:
        problems.add(f"{path}.head_timeout_s", "must be more than 0", http.head_timeout_s)
    for index, name in enumerate(http.hosts):
        check_hostname(problems, f"{path}.hosts[{index}]", name)
    for index, text in enumerate(http.paths):
        if not _PATH.fullmatch(text):
            problems.add(f"{path}.paths[{index}]", "is not a path prefix", text, "use a path such as /shop")
    _check_no_wake_paths(problems, f"{path}.no_wake", http.no_wake)
    _check_upgrade_protocols(problems, f"{path}.upgrades", http)


def _check_no_wake_paths(problems: Problems, path: str, paths: tuple[str, ...]) -> None:
    for index, text in enumerate(paths):
        if not _NO_WAKE_PATH.fullmatch(text):
            hint = "use a path such as /healthz, without a query or wildcard, of at most 1024 characters"
            problems.add(f"{path}[{index}]", "is not a path", text, hint)


def _check_upgrade_protocols(problems: Problems, path: str, http: HttpConfig) -> None:
    for index, protocol in enumerate(http.upgrades):
        if not _UPGRADE.fullmatch(protocol):
            problems.add(f"{path}[{index}]", "is not a protocol name", protocol, "use a name such as tcp")
        elif protocol.partition("/")[0].lower() in _REQUEST_PROTOCOLS:
            reason = "would carry requests that gateways cannot inspect"
            problems.add(f"{path}[{index}]", reason, protocol, "publish the port without the http option")


def check_hostname(problems: Problems, path: str, name: str) -> None:
    if name != ANY and not problems.is_full and (len(name) > HOST_LENGTH_MAX or not _HOST.fullmatch(name)):
        hint = _encode_idna(name) or "shop.example.org or *.example.org"
        problems.add(path, "is not a valid host name", name, f"use a name such as {hint}")


def _encode_idna(name: str) -> str:
    """Return the IDNA form of an internationalized host name, or an empty string for any other name."""
    if len(name) > HOST_LENGTH_MAX:
        return ""
    try:
        found = name.encode("idna").decode()
    except UnicodeError:
        return ""
    return found if found != name and _HOST.fullmatch(found) else ""
