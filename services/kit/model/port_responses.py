"""The check of a task's port with a request or a connection: its path, its timeouts, and its result."""

from __future__ import annotations

from enum import IntEnum
from http import HTTPStatus
from typing import Final, NamedTuple

from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.states import Protocol, ProxyVersion

_NOT_READY: Final = frozenset({HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT})
RESPONSE_TIMEOUT_S: Final = 30.0
"""How long a web server has to respond, which is also the limit of Heroku's router."""
GUESS_TIMEOUT_S: Final = 10.0
"""How long to wait for a response from a port that may not serve HTTP."""
BASELINE_TIMEOUT_S: Final = 5.0
"""The same limit for the previous version, whose check delays the release."""
RETRY_S: Final = 1.0
PORT_HINT: Final = "the application must listen on the port in the PORT environment variable"


class Reach(IntEnum):
    """How far a check got, from worst to best. A release stores these numbers."""

    REFUSED = 0
    CONNECTED = 1
    """The task accepted the connection, and sent no HTTP response."""
    SERVER_ERROR = 2
    RESPONDED = 3


class HttpResult(NamedTuple):
    """The outcome of a request, after redirects within the site."""

    path: str
    """Empty if only a connection was opened."""
    status: int = 0
    """The status code, or 0 if there was no HTTP response."""
    detail: str = ""
    """The reason phrase, or why there was no HTTP response."""
    is_conclusive: bool = True
    """False if the check couldn't be sent."""
    is_accepted: bool = False
    """Whether the task accepted a connection without a request, or responded in another protocol."""
    is_timed_out: bool = False
    needs_https: bool = False
    """Whether a port without TLS redirects to the same host with HTTPS."""
    rejected_host: str = ""
    """The requested host without its port, if the application doesn't allow that host."""
    allows_node_address: bool = False
    """Whether the application rejects the host at which the user reaches a node, but allows the node's own address."""

    @property
    def is_server_error(self) -> bool:
        """Whether the application failed. A 501 means only that it doesn't support GET."""
        return self.status >= HTTPStatus.INTERNAL_SERVER_ERROR and self.status != HTTPStatus.NOT_IMPLEMENTED

    @property
    def reach(self) -> Reach:
        if self.status:
            return Reach.SERVER_ERROR if self.is_server_error else Reach.RESPONDED
        return Reach.CONNECTED if self.is_accepted or self.is_timed_out else Reach.REFUSED

    @property
    def is_error(self) -> bool:
        """Whether the task responded with a server error, or not at all."""
        return self.is_conclusive and not self.is_accepted and self.reach is not Reach.RESPONDED

    @property
    def may_be_starting(self) -> bool:
        return self.is_error and (self.reach is Reach.REFUSED or self.status in _NOT_READY)

    @property
    def problem(self) -> str:
        """Why no page can be expected at the requested address, or an empty string."""
        if self.needs_https:
            return "it redirects to HTTPS, which this port doesn't serve"
        return str(self) if self.is_error or self.status == HTTPStatus.BAD_REQUEST or self.rejected_host else ""

    def format_host_hint(self, address: PublishedAddress) -> str:
        """Return the remedy if the host may be rejected, or an empty string."""
        if self.status != HTTPStatus.BAD_REQUEST and not self.rejected_host:
            return ""
        host = address.host.removeprefix("*")  # Lists of allowed hosts write a wildcard as a leading dot.
        return f"if the application restricts host names (ALLOWED_HOSTS), allow {host}"

    def __str__(self) -> str:
        if self.status:
            return f"GET {self.path} returned {self.status} {self.detail}".rstrip()
        if self.is_accepted:
            return "the port accepts connections" + (self.path and ", in another protocol than HTTP")
        if not self.path:
            return f"{'a connection failed' if self.is_conclusive else 'the port was not checked'}: {self.detail}"
        return f"GET {self.path} {'got no response' if self.is_conclusive else 'was not checked'}: {self.detail}"


def can_request(address: PublishedAddress) -> bool:
    """Return whether a task can understand a plain HTTP/1.1 request on a port."""
    ingress = address.port.ingress
    return (
        address.port.protocol is Protocol.TCP
        and ingress.proxy_to is ProxyVersion.NONE
        and not (ingress.sni and not ingress.tls_secret)  # The task expects TLS.
        and not (ingress.http is not None and ingress.http.h2c)  # The task expects HTTP/2.
    )


def get_request_path(address: PublishedAddress, path: str) -> str:
    """Return the path to request from a task. The check bypasses the gateway, which would strip a prefix."""
    http = address.port.ingress.http
    root = "" if http is not None and http.strip_prefix else address.path
    return (root if path == "/" else path) or "/"
