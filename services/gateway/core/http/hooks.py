"""The interface through which a route's policy inspects, rewrites, delays, or rejects HTTP requests.

``plane/http/flow`` creates one ``Admission`` for each request on a route that has a policy, for HTTP/1.1 and
HTTP/2 alike.

Invariants:

- A request reaches a task only after both checks have returned and, if it was deferred, after ``resume``.
- A deferred request is resumed at most once, and never after it was canceled.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from swarmbus.gateway.core.http.headers import GatewayResponse, Visitor
from swarmbus.gateway.core.http.messages import Request
from swarmbus.gateway.core.http.policy_settings import Login
from swarmbus.gateway.core.http.virtual_hosts import host_and_path, normalize_path


class Admission:
    """One request, and the changes that a policy makes to it and to its response."""

    def __init__(self, request: Request, visitor: Visitor) -> None:
        self.request = request
        """The request to forward. Replace it instead of mutating it, because requests share their ``known`` headers."""
        self.by_version: list[tuple[object, Request]] = []
        """The request to forward instead for each value of ``BackendTarget.options``."""
        self.visitor = visitor
        self.host, raw_path = host_and_path(request.known.get(b"host", b""), request.target)
        self.path = normalize_path(raw_path)
        """The decoded path, without dot segments, repeated slashes, or the query string."""
        self.user = ""
        """The authenticated user, for the access log."""
        self.login: Login | None = None
        """It is set when the check starts, because the route's login can change before the check finishes."""
        self.preferred_task_id = ""
        """The task to use if it accepts new requests."""
        self.rewrite_response: Callable[[bytes, str], bytes] | None = None
        """Takes a final response's header lines and its task ID (empty for the gateway), and returns the new lines."""
        self.error_page = b""
        """The HTML for the gateway's own 502, 503, and 504 responses, or empty for the default page."""
        self.on_resume: Callable[[GatewayResponse | None], None] | None = None
        self._cancel: Callable[[], None] | None = None

    @property
    def is_deferred(self) -> bool:
        return self._cancel is not None

    def defer(self, cancel: Callable[[], None]) -> None:
        """Hold the request until ``resume``. ``cancel`` is called if the client disconnects or times out first."""
        self._cancel = cancel

    def resume(self, response: GatewayResponse | None = None) -> None:
        """Forward a deferred request, or send ``response`` instead. Does nothing if the request isn't deferred.

        If the policy's check hasn't returned yet, ``response`` is raised.
        """
        if self._cancel is None:
            return
        self._cancel = None
        on_resume, self.on_resume = self.on_resume, None
        if on_resume is not None:
            on_resume(response)
        elif response is not None:
            raise response

    def cancel(self) -> None:
        cancel, self._cancel, self.on_resume = self._cancel, None, None
        if cancel is not None:
            cancel()


class RequestPolicy(Protocol):
    """The rules of one route. Either check can raise GatewayResponse to respond instead of a task."""

    def check_client(self, admission: Admission) -> None:
        """Check a request before the redirect to HTTPS and the rate limit."""

    def check_request(self, admission: Admission) -> None:
        """Check or rewrite a request after the rate limit. Only this check can defer the request."""
