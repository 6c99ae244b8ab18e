"""Decides what a route's options do to an HTTP request and its response.

``plane/http/route_policy`` calls this module and performs the logins that need I/O. The order is: allow list, redirect, rate
limit (applied by the caller), maintenance mode, login, request rewriting, task selection, and response headers.

Invariant: a header that a login sets never reaches a task from the client, in any spelling.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from functools import partial

from swarmbus.gateway.core.http.headers import HTTPS_PORT, BadRequest, GatewayResponse, error_page
from swarmbus.gateway.core.http.hooks import Admission
from swarmbus.gateway.core.http.messages import Request
from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.core.http.virtual_hosts import VirtualHosts, normalize_path

MAINTENANCE_RETRY_AFTER_S = 60
_PREFIX_HEADER = b"x-forwarded-prefix"
_COOKIE_HEADER = re.compile(rb"(?i)\r\ncookie:([^\r]*)")
_CACHE_CONTROL = re.compile(rb"(?i)\r\ncache-control:([^\r]*)")
_CDN_CACHE_HEADERS = re.compile(
    rb"(?i)\r\n(?:[^:\r]+-cache-control|surrogate-control|edge-control|x-accel-expires):[^\r]*"
)
"""CDNs and caching proxies give these headers precedence over Cache-Control."""
_ACCEPTS_HTML = re.compile(rb"(?i)\r\naccept:[ \t]*text/html")


class HeaderFilter:
    """Matches headers by name, ignoring case and punctuation.

    CGI, WSGI, and PHP convert punctuation to underscores, so ``Remote_User`` and ``Remote-User`` are the same to them.
    """

    def __init__(self, names: Iterable[bytes]) -> None:
        patterns = sorted({re.sub(rb"[^a-z0-9]", rb"[^a-z0-9:\\r]", name.lower()) for name in names})
        self._is_empty = not patterns
        self._name = re.compile(rb"(?i)(?:%b)" % b"|".join(patterns))
        self._line = re.compile(rb"(?i)\r\n(?:%b):[^\r]*" % b"|".join(patterns))

    def select_lines(self, lines: bytes) -> bytes:
        return b"" if self._is_empty else b"".join(self._line.findall(lines))

    def remove_lines(self, lines: bytes) -> bytes:
        return lines if self._is_empty else self._line.sub(b"", lines)

    def remove_from_request(self, request: Request, added_lines: bytes) -> Request:
        """Return the request without these headers, including those from a trusted proxy, and with ``added_lines``."""
        known = request.known
        if any(map(self._name.fullmatch, known)):
            known = {name: value for name, value in known.items() if not self._name.fullmatch(name)}
        return request._replace(known=known, lines=self.remove_lines(request.lines) + added_lines)


class HeaderRules:
    """Rules of the form ``NAME: VALUE``, which sets a header, and ``NAME:``, which removes it."""

    def __init__(self, rules: Sequence[str]) -> None:
        pairs = [(name.strip().lower(), value.strip()) for name, _, value in (rule.partition(":") for rule in rules)]
        self.replaced = HeaderFilter(name.encode() for name, _ in pairs)
        self.lines = "".join(f"\r\n{name}: {value}" for name, value in pairs if value).encode()


class StickyCookie:
    """Sends a client to the same task. The cookie holds a hash, so that clients don't learn task IDs."""

    def __init__(self, route_key: str, task_ids: Iterable[str]) -> None:
        # Each route has its own cookie name, because services can share a host name.
        self._name = b"swarmbus-" + _hash_for_cookie(route_key)[:8]
        self._pattern = re.compile(rb"(?:^|[; ])%b=([0-9a-f]{16})" % self._name)
        self._task_ids = {_hash_for_cookie(task_id): task_id for task_id in task_ids}

    def find_task_id(self, request_lines: bytes) -> str:
        match = self._pattern.search(b";".join(_COOKIE_HEADER.findall(request_lines)))
        return "" if match is None else self._task_ids.get(match[1], "")

    def build_header_line(self, task_id: str, *, is_https: bool) -> bytes:
        line = b"\r\nset-cookie: %b=%b; Path=/; HttpOnly; SameSite=Lax" % (self._name, _hash_for_cookie(task_id))
        return line + b"; Secure" if is_https else line


def add_cookies(lines: bytes, cookie_lines: bytes) -> bytes:
    """Add Set-Cookie headers to a response, and keep shared caches from sending them to other clients."""
    lines = _CDN_CACHE_HEADERS.sub(b"", lines)
    directives = [each.strip() for each in b",".join(_CACHE_CONTROL.findall(lines)).split(b",")]
    others = [each for each in directives if each.lower() not in {b"", b"public", b"private"}]
    return _CACHE_CONTROL.sub(b"", lines) + b"\r\ncache-control: " + b", ".join([b"private", *others]) + cookie_lines


def _hash_for_cookie(text: str) -> bytes:
    return hashlib.blake2s(text.encode(), digest_size=8).hexdigest().encode()


class HttpPolicy:
    """The steps of one route's policy that need no I/O."""

    def __init__(
        self,
        settings: HttpPolicySettings,
        *,
        hosts: Sequence[str] = (),
        paths: Sequence[str] = (),
        https_port: int = 0,
        sticky_cookie: StickyCookie | None = None,
    ) -> None:
        """``https_port`` is set for a plain HTTP route that redirects to HTTPS."""
        self._settings = settings
        self._https_port = https_port
        self._sticky_cookie = sticky_cookie
        self._error_page = settings.error_page.encode("latin-1")
        self._request_rules = HeaderRules(settings.request_headers)
        self._response_rules = HeaderRules(settings.response_headers)
        self._prefix_header = HeaderFilter([_PREFIX_HEADER])
        self._prefixes: VirtualHosts[str] = VirtualHosts()
        if settings.strip_prefix:
            for path in paths:
                self._prefixes.add((), [path], path.rstrip("/"))
        self._is_redirected: VirtualHosts[bool] = VirtualHosts()
        if settings.redirect_from:
            for name in hosts:
                self._is_redirected.add([name], (), name in settings.redirect_from)

    def prepare_response(self, admission: Admission) -> None:
        """Set the error page and the response headers, which also apply to the gateway's own responses."""
        admission.error_page = self._error_page
        if self._sticky_cookie is not None:
            admission.preferred_task_id = self._sticky_cookie.find_task_id(admission.request.lines)
            admission.rewrite_response = partial(
                self._add_sticky_cookie, admission.preferred_task_id, admission.visitor.scheme == "https"
            )
        elif self._settings.response_headers:
            admission.rewrite_response = self._apply_response_rules

    def check_redirect(self, admission: Admission) -> None:
        """Raise the redirect for a ``redirect-from`` name, or for a page whose relative links would lose the prefix."""
        request = admission.request
        if not self._settings.redirect_from or not self._is_redirected.owner(admission.host):
            path, mark, query = request.target.decode("latin-1").partition("?")
            is_bare = self._settings.strip_prefix and self._prefixes.owner("", admission.path) == path
            if is_bare and request.method == b"GET" and _ACCEPTS_HTML.search(request.lines):
                raise GatewayResponse(307, f"redirecting to {path}/\n", f"{path}/{mark}{query}")
            return
        if self._https_port:
            scheme, port = "https", "" if self._https_port == HTTPS_PORT else f":{self._https_port}"
        else:
            scheme, port = admission.visitor.scheme, admission.visitor.port_suffix
        target = request.target.decode("latin-1") if request.target.startswith(b"/") else "/"
        location = f"{scheme}://{self._settings.redirect_to}{port}{target}"
        raise GatewayResponse(308, f"redirecting to {location}\n", location)

    def check_maintenance(self) -> None:
        if self._settings.maintenance:
            raise unavailable_response(self._error_page, MAINTENANCE_RETRY_AFTER_S)

    def rewrite_request(self, admission: Admission) -> Request:
        """Return the request without its path prefix, and with the request header rules applied. Raises BadRequest."""
        request = admission.request
        if self._settings.strip_prefix:
            prefix = self._prefixes.owner("", admission.path) or ""
            line = b"\r\n%b: %b" % (_PREFIX_HEADER, prefix.encode()) if prefix else b""
            request = self._prefix_header.remove_from_request(request, line)
            request = request._replace(target=strip_path_prefix(request.target, prefix))
        if self._settings.request_headers:
            request = self._request_rules.replaced.remove_from_request(request, self._request_rules.lines)
        return request

    def _apply_response_rules(self, lines: bytes, _task_id: str) -> bytes:
        return self._response_rules.replaced.remove_lines(lines) + self._response_rules.lines

    def _add_sticky_cookie(self, preferred_task_id: str, is_secure: bool, lines: bytes, task_id: str) -> bytes:
        assert self._sticky_cookie is not None, "the route uses sticky cookies"
        lines = self._apply_response_rules(lines, task_id)
        if task_id and task_id != preferred_task_id:
            lines = add_cookies(lines, self._sticky_cookie.build_header_line(task_id, is_https=is_secure))
        return lines


def strip_path_prefix(target: bytes, prefix: str) -> bytes:
    """Remove a prefix from a request target, and preserve the encoding of the rest.

    Raises BadRequest if dot segments or encoded slashes cross the end of the prefix, because the task would then serve
    another path than the one that was routed and authorized.
    """
    if not prefix:
        return target
    path, question_mark, query = target.decode("latin-1").partition("?")
    prefix = normalize_path(prefix).rstrip("/")
    head = re.match(f"(?:/+[^/]+){{{prefix.count('/')}}}", path)
    if head is not None and normalize_path(head[0]) == prefix:
        rest = path[head.end() :] or "/"
        if (prefix + normalize_path(rest)).rstrip("/") == normalize_path(path).rstrip("/"):
            return (rest + question_mark + query).encode("latin-1")
    raise BadRequest(400, "ambiguous path: its prefix changes after normalization")


def forbidden_response() -> GatewayResponse:
    return GatewayResponse(403, "your IP address is not allowed to access this site\n")


def unavailable_response(custom_page: bytes, retry_after_s: int = 0) -> GatewayResponse:
    response = error_page(503, custom_page)
    response.retry_after_s = retry_after_s
    return response
