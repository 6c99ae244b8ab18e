"""Applies a route's options to its HTTP requests: the decisions of ``core/http/policy``, and the logins that need I/O.

``ports`` imports this module on demand, for routes that have such options.

Invariant: if a login can't be checked, the request is rejected.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property, partial

from swarmbus.gateway.core.http.headers import GatewayResponse, too_many_requests_response
from swarmbus.gateway.core.http.hooks import Admission
from swarmbus.gateway.core.http.logins import (
    ForwardAuthRules,
    accept_basic_login,
    parse_basic_credentials,
    unauthorized_response,
)
from swarmbus.gateway.core.http.messages import Response
from swarmbus.gateway.core.http.policy import HttpPolicy, StickyCookie, forbidden_response, unavailable_response
from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.plane.http.forward_auth import ForwardAuthRequest
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.resources.password_checker import PasswordChecker


class PolicyResources:
    """The state that all route policies of a worker share."""

    def __init__(self, connections: ConnectionTracker, routes: Mapping[str, PublishedPort]) -> None:
        """``routes`` is a live mapping of the worker's routes."""
        self.connections = connections
        self.routes = routes

    @cached_property
    def passwords(self) -> PasswordChecker:
        """The password checker, whose thread starts on first use. Raises ImportError if bcrypt isn't installed."""
        return PasswordChecker(self.connections.loop)


class RoutePolicy:
    """Implements ``RequestPolicy``."""

    def __init__(self, resources: PolicyResources, route: PublishedPort, task_ids: Iterable[str]) -> None:
        port = route.settings
        settings = self._settings = port.policy or HttpPolicySettings()
        self._resources = resources
        self._route = route
        self._rules = HttpPolicy(
            settings,
            hosts=port.hosts,
            paths=port.paths,
            https_port=port.https_port,
            sticky_cookie=StickyCookie(route.key, task_ids) if settings.sticky_cookie else None,
        )
        self._forward_auth = ForwardAuthRules(settings.forward_auth_path, settings.forward_auth_headers)
        self._versions = [
            (each, HttpPolicy(each.policy or HttpPolicySettings(), paths=each.paths + port.paths))
            for each in port.task_options
        ]

    def _rewrite_request(self, admission: Admission) -> None:
        """Rewrite the request for each version, because its task isn't selected yet, and a retry can select another."""
        admission.by_version = [(options, rules.rewrite_request(admission)) for options, rules in self._versions]
        admission.request = self._rules.rewrite_request(admission)

    def check_client(self, admission: Admission) -> None:
        self._rules.prepare_response(admission)
        if not self._route.is_client_allowed(admission.visitor.address):
            raise forbidden_response()
        if not self._route.settings.is_uncertified:
            self._rules.check_redirect(admission)

    def check_request(self, admission: Admission) -> None:
        self._rules.check_maintenance()
        if self._settings.password_hashes is not None:
            self._check_basic_login(admission, self._settings.password_hashes)
        elif self._settings.forward_auth_path:
            self._start_forward_auth(admission)
        else:
            self._rewrite_request(admission)

    def _check_basic_login(self, admission: Admission, hashes: Mapping[str, str]) -> None:
        if not hashes:
            raise unavailable_response(admission.error_page)
        credentials = parse_basic_credentials(admission.request.lines)
        if credentials is None:
            raise unauthorized_response()
        user, password = credentials
        try:
            checker = self._resources.passwords
        except ImportError as error:
            raise self._report_failure(admission, f"basic-auth cannot check passwords: {error}") from None
        # Check an unknown user against another user's hash, so that the response takes as long as for a known user.
        password_hash = hashes.get(user) or next(iter(hashes.values()))
        admission.login = user, password_hash
        key = checker.compute_key(user, password, password_hash)
        is_valid = checker.get_cached_result(key)
        if is_valid is None:
            on_result = partial(self._finish_basic_login, admission, user)
            stack, client = self._settings.stack, admission.visitor.address
            if not checker.start_check(key, password, password_hash, on_result, stack=stack, client=client):
                raise too_many_requests_response(1)
            admission.defer(partial(checker.cancel_check, key, on_result))
        elif is_valid and user in hashes:
            accept_basic_login(admission, user)
            self._rewrite_request(admission)
        else:
            raise unauthorized_response()

    def _finish_basic_login(self, admission: Admission, user: str, is_valid: bool) -> None:
        if is_valid and user in (self._settings.password_hashes or ()):
            accept_basic_login(admission, user)
            self._resume_request(admission, None)
        else:
            self._resume_request(admission, unauthorized_response())

    def _start_forward_auth(self, admission: Admission) -> None:
        login = self._resources.routes.get(self._settings.forward_auth_route)
        if login is None:
            raise unavailable_response(admission.error_page)
        admission.login = self._settings.forward_auth_route, self._settings.forward_auth_path
        request = ForwardAuthRequest(
            self._resources.connections,
            login,
            admission.visitor.address,
            self._forward_auth.build_request(admission),
            partial(self._finish_forward_auth, admission),
        )
        admission.defer(request.cancel)
        request.start()

    def _finish_forward_auth(self, admission: Admission, result: Response | str, body: bytes) -> None:
        if isinstance(result, str):
            rejection = self._report_failure(admission, f"its forward-auth service failed: {result}")
            self._resume_request(admission, rejection)
        else:
            self._resume_request(admission, self._forward_auth.apply_response(admission, result, body))

    def _resume_request(self, admission: Admission, rejection: GatewayResponse | None) -> None:
        try:
            if rejection is None:
                self._rewrite_request(admission)
        except GatewayResponse as response:
            rejection = response
        admission.resume(rejection)

    def _report_failure(self, admission: Admission, reason: str) -> GatewayResponse:
        """Record why a login can't be checked, and return the response for the client."""
        self._route.record_failure_reason(reason, self._resources.connections.loop.now)
        return unavailable_response(admission.error_page)
