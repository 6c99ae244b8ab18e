"""Detects cross-origin browser requests. Every HTTP listener on a node runs this check before it responds.

Any web page that a user visits can send requests through their browser, with access to their local ports and client
certificate. Browsers identify the source of a request with ``Host`` and ``Sec-Fetch-Site``, or ``Origin`` in older
browsers. A page can't forge these headers, and clients other than browsers don't identify an origin.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address

_TRUSTED_FETCH_SITES = frozenset({"same-origin", "none"})
"""The ``Sec-Fetch-Site`` values for requests from the listener's own web page, or from a typed-in address."""


def is_cross_origin(method: str, headers: Iterable[tuple[str, str]], *, on_loopback: bool) -> bool:
    """Return whether a request comes from another origin and must be rejected.

    Set ``on_loopback`` for a plain HTTP listener on loopback. Any DNS name could resolve to such a listener, so the
    Host header is checked too.
    """
    lowered = [(name.lower(), value) for name, value in headers]
    if on_loopback and not all(is_rebinding_safe_host(value) for name, value in lowered if name == "host"):
        return True
    last = dict(lowered)
    site, origin = last.get("sec-fetch-site", ""), last.get("origin", "")
    if site:
        return site not in _TRUSTED_FETCH_SITES and not _is_link_navigation(method, last)
    return bool(origin) and origin.partition("://")[2] != last.get("host", "")


def _is_link_navigation(method: str, headers: dict[str, str]) -> bool:
    """Return whether the user followed a link. The response is then a separate page that the referrer can't read."""
    return method == "GET" and (headers.get("sec-fetch-mode"), headers.get("sec-fetch-dest")) == (
        "navigate",
        "document",
    )


def is_rebinding_safe_host(host: str) -> bool:
    """Return whether a Host header is ``localhost`` or an IP address, with or without a port.

    A page of any origin can point its own name to 127.0.0.1 and then read a local listener's responses (DNS rebinding).
    An IP address can't be rebound.
    """
    name, colon, port = host.rpartition(":")
    if not colon or not port.isdecimal():
        name = host
    if name.lower() == "localhost":
        return True
    try:
        ip_address(name.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True
