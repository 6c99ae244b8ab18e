"""Builds and interprets the messages of basic authentication (RFC 7617) and forward authentication.

``plane/http/route_policy`` uses this module.

Invariant: the login service receives the host, path, method, and address that the gateway routed by. Neither a client
nor a trusted proxy can replace them with forwarding headers.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Sequence

from swarmbus.gateway.core.http.headers import BadRequest, GatewayResponse, without_headers
from swarmbus.gateway.core.http.hooks import Admission
from swarmbus.gateway.core.http.messages import Response
from swarmbus.gateway.core.http.policy import HeaderFilter, add_cookies
from swarmbus.gateway.core.http.virtual_hosts import has_parent_segment
from swarmbus.kit.model.text import bracket_host

USER_HEADER = b"x-forwarded-user"
PASSWORD_BYTES_MAX = 72
"""bcrypt ignores the rest of a longer password."""
_AUTHORIZATION = re.compile(rb"(?i)\r\nauthorization:[ \t]*basic +([a-z0-9+/]+={0,2})[ \t]*(?:\r|\Z)")
_BASIC_HEADERS = HeaderFilter([b"authorization", USER_HEADER])
_RESOURCE_HEADERS = frozenset(
    {b"expect", b"range", b"if-range", b"if-match", b"if-none-match", b"if-modified-since", b"if-unmodified-since"}
)
"""Request headers that apply to the requested resource, and would change the status that a login service returns."""
_USER_VALUE = re.compile(rb"(?i)\r\n(?:remote-user|x-forwarded-user|x-auth-request-user|x-authentik-username):([^\r]*)")
"""Matches the headers in which common login services name the user."""


def parse_basic_credentials(lines: bytes) -> tuple[str, bytes] | None:
    """Return the user name and password in a request's headers, or None if they are missing or malformed."""
    match = _AUTHORIZATION.search(lines)
    if match is None:
        return None
    try:
        user, colon, password = binascii.a2b_base64(match[1]).partition(b":")
        return (user.decode(), password[:PASSWORD_BYTES_MAX]) if colon else None
    except ValueError:
        return None


def unauthorized_response() -> GatewayResponse:
    challenge = b'\r\nwww-authenticate: Basic realm="Restricted", charset="UTF-8"'
    return GatewayResponse(401, "a valid user name and password are required\n", headers=challenge)


def accept_basic_login(admission: Admission, user: str) -> None:
    """Replace a request's credentials with the name of its user."""
    admission.user = user
    line = b"\r\n%b: %b" % (USER_HEADER, user.encode())
    admission.request = _BASIC_HEADERS.remove_from_request(admission.request, line)


class ForwardAuthRules:
    def __init__(self, path: str, copied_headers: Sequence[str]) -> None:
        self._path = path.encode()
        names = [name.encode() for name in copied_headers if name.lower() != "set-cookie"]
        self._cookies = HeaderFilter(name.encode() for name in copied_headers if name.lower() == "set-cookie")
        self._copied = HeaderFilter(names)
        self._identity = HeaderFilter([*names, USER_HEADER])
        # Don't send the login service the client's values for headers that the login service sets. Authorization and
        # Cookie are exceptions, because it needs them to authenticate the client.
        self._hidden = HeaderFilter(name for name in names if name.lower() not in {b"authorization", b"cookie"})

    def build_request(self, admission: Admission) -> bytes:
        """Return the authorization request for a client's request. Raises BadRequest."""
        request, name = admission.request, admission.host.lower().rstrip(".")
        # Reject ".." in the path, because a login service that exempts /public would also admit /public/../admin.
        if has_parent_segment(request.target):
            raise BadRequest(400, 'ambiguous path: ".." segments are not allowed on this site')
        host = ((bracket_host(name)) + admission.visitor.port_suffix).encode("latin-1")
        client = admission.visitor.address.encode()
        headers = {
            b"host": host,
            b"x-forwarded-method": request.method,
            b"x-forwarded-proto": admission.visitor.scheme.encode(),
            b"x-forwarded-host": host,
            b"x-forwarded-uri": request.target,
            b"x-forwarded-for": client,
            b"x-real-ip": client,
            b"connection": b"close",
        }
        lines = without_headers(self._hidden.remove_lines(request.lines), _RESOURCE_HEADERS)
        return b"GET %b HTTP/1.1%b%b\r\n\r\n" % (
            self._path,
            b"".join(b"\r\n%b: %b" % header for header in headers.items()),
            lines,
        )

    def apply_response(self, admission: Admission, response: Response, body: bytes) -> GatewayResponse | None:
        """Admit a request if the login service's status is 2xx. Otherwise, return the response for the client."""
        if not 200 <= response.status < 300:
            lines = without_headers(response.lines, frozenset({b"date"}))
            return GatewayResponse(response.status, "", kind="", headers=lines, body=body)
        admission.request = self._identity.remove_from_request(
            admission.request, self._copied.select_lines(response.lines)
        )
        if cookies := self._cookies.select_lines(response.lines):
            rewrite = admission.rewrite_response or (lambda lines, _: lines)
            admission.rewrite_response = lambda lines, task_id: add_cookies(rewrite(lines, task_id), cookies)
        if user := _USER_VALUE.search(response.lines):
            admission.user = user[1].strip().decode(errors="replace")
        return None
