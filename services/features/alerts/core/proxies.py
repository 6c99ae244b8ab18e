"""Selects the HTTP proxy for a receiver, with the usual meaning of ``HTTPS_PROXY``, ``HTTP_PROXY``, and ``NO_PROXY``."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

from swarmbus.kit.model.networking.ip_addresses import is_loopback_host
from swarmbus.kit.model.value import FrozenStruct


class ProxySettings(FrozenStruct):
    https: str = ""
    http: str = ""
    exceptions: str = ""
    """Comma-separated domains, addresses, and networks that are reached directly, or ``*`` for all hosts."""


def select_proxy(settings: ProxySettings, address: str) -> str:
    """Return the URL of the proxy for a receiver's URL, or an empty string to connect directly."""
    url = urlsplit(address)
    host, proxy = url.hostname or "", settings.https if url.scheme == "https" else settings.http
    port = url.port or (443 if url.scheme == "https" else 80)
    exceptions = settings.exceptions.lower().replace(",", " ").split()
    if not proxy or is_loopback_host(host) or any(_matches_exception(host, port, each) for each in exceptions):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _matches_exception(host: str, port: int, exception: str) -> bool:
    if exception == "*":
        return True
    with suppress(ValueError):
        return ip_address(host) in ip_network(exception, strict=False)
    domain = exception.removesuffix(f":{port}").lstrip("*.").strip("[]")
    return host == domain or host.endswith(f".{domain}")
