"""The settings of ``core/http/policy``. They are a separate module, because every worker loads them with its routes."""

from __future__ import annotations

from typing import NamedTuple

Login = tuple[str, str]
"""The login that admitted a request: a user name and its password hash, or the route and path of a login service."""


class HttpPolicySettings(NamedTuple):
    """The options of a route that check or rewrite requests. See ``HttpConfig``."""

    redirect_from: list[str] = []
    redirect_to: str = ""
    request_headers: list[str] = []
    response_headers: list[str] = []
    strip_prefix: bool = False
    password_hashes: dict[str, str] | None = None
    """The bcrypt hashes by user name, or None without basic authentication. If empty, every request is rejected."""
    forward_auth_path: str = ""
    """The path at which the login service authorizes requests, or empty without forward authentication."""
    forward_auth_route: str = ""
    """The route key of the login service. If no such route exists, every request is rejected."""
    forward_auth_headers: list[str] = []
    error_page: str = ""
    """The custom error page. Each character represents one byte."""
    maintenance: bool = False
    sticky_cookie: bool = False
    stack: str = ""
    """The stack whose share of password checks the route uses."""

    def accepts_login(self, login: Login | None) -> bool:
        """Return whether an earlier request's login is still sufficient."""
        if self.password_hashes is not None:
            return login is not None and login in self.password_hashes.items()
        return not self.forward_auth_path or login == (self.forward_auth_route, self.forward_auth_path)
