"""Applies a route's options to its HTTP requests: the decisions of ``core/http/policy``, and the logins that need I/O.

``ports`` imports this module on demand, for routes that have such options.

Invariant: if a login can't be checked, the request is rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, partial

from swarmbus.gateway.core.http.headers import GatewayResponse, too_many_requests_response
from swarmbus.gateway.core.http.hooks import Admission
from swarmbus.gateway.core.http.logins import (
    ForwardAuthRules,
    accept_basic_login,
    parse_basic_credentials,
    unauthorized_response,
)
from swarmbus.gateway.core.http.messages import RESPONSE_HEAD_BYTES_MAX, HttpMessageParser, MalformedMessage, Response
from swarmbus.gateway.core.http.policy import HttpPolicy, StickyCookie, forbidden_response, unavailable_response
from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter
from swarmbus.gateway.plane.http.connection import HttpConnection
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.dialer import BackendDialer
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.resources.password_checker import PasswordChecker

# Sends one authorization request to a task of a login service, and reads its response.
# Invariant: unless the request is canceled, ``on_done`` is called exactly once, and never before ``start`` has
# returned.
# The call happens within ``TIMEOUT_S``, plus the time to wake the login service or, in a large cluster, to replace it.

TIMEOUT_S = 5.0
RESPONSE_BYTES_MAX = 256 << 10
READS_MAX = 4096
"""The maximum number of reads for one response, which limits the time that a login service can occupy the worker."""

OnDone = Callable[[Response | str, bytes], None]
"""Receives the response and its body, or the reason that there is no response."""


class ForwardAuthRequest(BackendDialer):
    def __init__(
        self, connections: ConnectionTracker, login: PublishedPort, client_ip: str, request: bytes, on_done: OnDone
    ) -> None:
        super().__init__(connections, login, Address(client_ip, 0), RequestMeter(connections.loop))
        self._request = request
        self._on_done: OnDone | None = on_done
        self._connection: HttpConnection | None = None
        self._response: Response | None = None
        self._body = b""
        self._reads = 0
        self._wait_s = login.scaling.hold_s or login.scaling.update_delay_s
        self._timer = connections.loop.call_later(TIMEOUT_S + self._wait_s, self._time_out_response)

    def start(self) -> None:
        self._meter.start(self.published.traffic)
        self._connections.loop.call_soon(self.dial)

    def dial(self) -> None:
        if self._on_done is not None:
            super().dial()

    def cancel(self) -> None:
        self._on_done = self._connection = None
        self._timer.cancel()
        self._meter.finish()
        self._release_target()

    def abort(self) -> None:
        self._finish("the connection failed")

    def on_socket_ready(self) -> None:
        connection = self._connection
        if connection is None:
            return
        try:
            connection.flush()
            while self._connection is not None and connection.read():
                self._parse_response(connection)
        except OSError:
            self.abort()
        except MalformedMessage as error:
            self._finish(str(error))

    @property
    def _original_destination(self) -> Address:
        # Use the client's address as a placeholder destination, because the client never connects to the login service
        # itself.
        return self._source

    def _on_connected(self, events: int) -> None:
        del events
        assert self._upstream is not None, "an attempt has a socket"
        assert self._target is not None, "an attempt has a task"
        self._record_connect_success(self._target)
        self._meter.record_sent(self._target)
        if self._wait_s:
            self._timer.cancel()
            self._timer = self._connections.loop.call_later(TIMEOUT_S, self._time_out_response)
        parser = HttpMessageParser(RESPONSE_HEAD_BYTES_MAX)
        self._connection = HttpConnection(self._connections.shared, self._upstream, parser, self)
        self._connection.take_over_socket_events()
        self._connection.send(self._build_proxy_protocol_header() + self._request)
        self.on_socket_ready()

    def _drop_client(self) -> None:
        self._finish("no task accepts connections")

    def _time_out_response(self) -> None:
        self._finish(f"no response within {TIMEOUT_S:g}s")

    def _parse_response(self, connection: HttpConnection) -> None:
        reader = connection.reader
        self._reads += 1
        while self._response is None and (response := reader.read_response(b"GET")) is not None:
            self._response = response if response.status >= 200 else None
        if self._response is not None and not reader.is_complete:
            self._body += reader.body()
        if len(self._body) > RESPONSE_BYTES_MAX or self._reads > READS_MAX:
            self._finish(f"the response is larger than {RESPONSE_BYTES_MAX >> 10} KiB")
        elif self._response is not None and reader.is_complete:
            self._finish(self._response)
        elif connection.at_eof:
            self._finish("the connection closed before the response was complete")

    def _finish(self, result: Response | str) -> None:
        on_done = self._on_done
        self._meter.record_response(isinstance(result, str) or result.status >= 500)
        self.cancel()
        if on_done is not None:
            on_done(result, self._body)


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

    def build_policy(self, route: PublishedPort, task_ids: Iterable[str]) -> RoutePolicy:
        return RoutePolicy(self, route, task_ids)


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
