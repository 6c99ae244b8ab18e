"""Tests for the HTTP exchange state machine of one client connection, without sockets: the bytes sent to each side and
the actions requested.
"""

from __future__ import annotations

import random

import pytest

from swarmbus.gateway.core.http.exchanges import IDLE_REUSE_MAX_S, HttpProxyStateMachine
from swarmbus.gateway.core.http.headers import ForwardingHeaders, GatewayResponse
from swarmbus.gateway.core.http.messages import RESPONSE_HEAD_BYTES_MAX, HttpMessageParser
from swarmbus.gateway.core.http.peer import BUFFERED_BYTES_MAX, HttpPeerBuffers
from swarmbus.gateway.core.http.states import (
    TERMINAL_STATES,
    DialBackendAction,
    HttpConnectionState,
    HttpProxyAction,
    SwitchProtocolAction,
    WriteAccessLogAction,
)
from swarmbus.gateway.core.load_balancing.load_balancer import BackendPool, BackendTarget, RandomSource
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter, TrafficCounters
from swarmbus.gateway.plane.messages import PortSettings
from tests.support.seeds import SEED

GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\n\r\n"
CHUNKED = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
UPGRADE = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class Harness:
    """A client, a service with one task, and a driver that performs the requested actions."""

    def __init__(self, settings: PortSettings | None = None) -> None:
        self.now = 100.0
        self.settings = settings or PortSettings(upgrades=["echo"], logged_as="web")
        self.pool = BackendPool(RandomSource(1), self.now)
        self.target = BackendTarget("t", "127.0.0.1", 1)
        self.pool.replace([self.target], self.now)
        self.client = HttpPeerBuffers(HttpMessageParser(4096))
        client_info = ForwardingHeaders(
            "192.0.2.1", scheme="http", local_address="127.0.0.1", port=80, is_proxy=None, is_balancer=False
        )
        self.traffic = TrafficCounters()
        self.exchanges = HttpProxyStateMachine(
            self.client, client_info, self.settings, self.pool, RequestMeter(self), is_encrypted=False
        )
        self.is_shared = False
        self.is_served = True
        """Whether tasks are reachable."""
        self.requests = 0
        """Number of requests admitted so far."""
        self.acts: list[HttpProxyAction | DialBackendAction | SwitchProtocolAction | WriteAccessLogAction] = []
        """Actions requested since the last check."""

    def client_sends(self, data: bytes) -> None:
        """Feed data from the client. Empty data means EOF."""
        self.client.at_eof = not data
        self.client.reader.data += data
        self.advance()

    def task_sends(self, data: bytes) -> None:
        """Feed data from the task. Empty data means EOF."""
        task = self.exchanges.task
        assert task is not None
        task.reader.data += data
        if not data:
            task.at_eof = True
            task.reader.end()
        while self.exchanges.task is task and self.exchanges.apply_task_data(self.now):
            self._run_actions()
            if not task.reader.data:
                break
        self.advance()

    def advance(self) -> None:
        while self.exchanges.wants_client_data() and self.exchanges.apply_client_data():
            self._run_actions()
        self._run_actions()

    def _run_actions(self) -> None:
        exchanges = self.exchanges
        if exchanges.state is HttpConnectionState.ADMITTING:
            self.requests += 1
            exchanges.meter.start(self.traffic)
            exchanges.forward_request(self.settings, self.pool, self.now)
        while exchanges.acts:
            act = exchanges.acts.pop(0)
            self.acts.append(act)
            if isinstance(act, DialBackendAction) and self.is_served:
                self.target.open += 1
                task = HttpPeerBuffers(HttpMessageParser(RESPONSE_HEAD_BYTES_MAX))
                task.is_shared = self.is_shared
                exchanges.on_task_connected(task, self.target)
            elif isinstance(act, DialBackendAction):
                exchanges.on_task_unavailable(retry_after_s=0)

    def client_receives(self) -> bytes:
        """Flush and return the data sent to the client."""
        data, self.client.outbox = self.client.outbox, b""
        self.exchanges.on_client_flushed()
        self._run_actions()
        return data

    def task_receives(self) -> bytes:
        task = self.exchanges.task
        assert task is not None, self.exchanges.state
        data, task.outbox = task.outbox, b""
        return data

    def take_actions(
        self, *kinds: type
    ) -> list[HttpProxyAction | DialBackendAction | SwitchProtocolAction | WriteAccessLogAction]:
        """Return the actions requested since the last call, filtered by ``kinds`` if given."""
        acts, self.acts = self.acts, []
        return [act for act in acts if not kinds or isinstance(act, kinds)]

    @property
    def state(self) -> HttpConnectionState:
        return self.exchanges.state


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_pipelined_requests_are_served_in_order_over_one_backend_connection(harness: Harness) -> None:
    harness.client_sends(GET + GET)
    assert harness.task_receives().count(b"GET / ") == 1
    assert not harness.exchanges.wants_client_data(), "reading must pause while the next request waits"
    harness.task_sends(OK)
    assert harness.task_receives().count(b"GET / ") == 1
    harness.task_sends(OK)
    assert harness.client_receives() == OK + OK
    assert harness.state is HttpConnectionState.AWAITING_REQUEST
    assert len(harness.take_actions(DialBackendAction)) == 1


def test_incomplete_request_headers_time_out(harness: Harness) -> None:
    harness.client_sends(GET[:9])
    assert harness.take_actions() == [HttpProxyAction.TIME_HEAD]
    assert harness.exchanges.has_no_request_yet
    harness.exchanges.on_header_timeout()
    assert harness.client_receives().startswith(b"HTTP/1.1 408 ")
    assert harness.state is HttpConnectionState.LINGERING, (
        "the connection must linger, because the client was still sending"
    )


def test_header_timeout_does_not_apply_once_request_headers_are_complete(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.exchanges.on_header_timeout()
    assert harness.state is HttpConnectionState.AWAITING_RESPONSE


def test_response_sent_before_request_body_ends_is_forwarded_and_closes_connection(harness: Harness) -> None:
    harness.client_sends(POST + b"ab")
    harness.task_sends(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nok")
    assert harness.state is HttpConnectionState.FORWARDING_RESPONSE
    harness.task_receives()
    harness.client_sends(b"c")
    assert harness.task_receives() == b"c", "the request body must still be forwarded"
    harness.task_sends(b"ay")
    received = harness.client_receives()
    assert received.endswith(b"connection: close\r\n\r\nokay")
    assert harness.state is HttpConnectionState.LINGERING, (
        "the connection must linger, or a reset could discard the response"
    )
    assert harness.target.open == 0


def test_expect_continue_is_relayed_between_client_and_task(harness: Harness) -> None:
    harness.client_sends(POST.replace(b"\r\n\r\n", b"\r\nExpect: 100-continue\r\n\r\n"))
    assert b"Expect: 100-continue" in harness.task_receives()
    harness.task_sends(b"HTTP/1.1 100 Continue\r\n\r\n")
    assert harness.client_receives() == b"HTTP/1.1 100 Continue\r\n\r\n"
    harness.client_sends(b"body")
    assert harness.task_receives() == b"body"
    harness.task_sends(OK)
    assert harness.client_receives() == OK
    assert harness.state is HttpConnectionState.AWAITING_REQUEST


def test_connection_closes_when_task_rejects_expect_100_continue(harness: Harness) -> None:
    harness.client_sends(POST.replace(b"\r\n\r\n", b"\r\nExpect: 100-continue\r\n\r\n"))
    harness.task_sends(b"HTTP/1.1 417 No\r\nContent-Length: 0\r\n\r\n")
    assert b"connection: close" in harness.client_receives()
    assert harness.state is HttpConnectionState.LINGERING


def test_accepted_http_upgrade_hands_off_client_and_backend_connections(harness: Harness) -> None:
    harness.client_sends(UPGRADE)
    assert b"upgrade: echo" in harness.task_receives()
    harness.task_sends(b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\nhi")
    assert harness.take_actions()[-1] == SwitchProtocolAction(harness.target)
    assert (harness.state, harness.target.open) == (HttpConnectionState.SWITCHED, 1)
    harness.exchanges.abort()
    assert harness.take_actions() == [], "an upgraded connection must cause no further actions"


def test_client_gets_502_when_task_upgrades_protocol_without_being_asked(harness: Harness) -> None:
    harness.client_sends(GET)
    for _ in range(2):
        harness.task_sends(b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
    assert harness.client_receives().startswith(b"HTTP/1.1 502 ")


@pytest.mark.parametrize(
    ("data", "is_retried"),
    [
        (GET, True),
        (GET.replace(b"GET", b"DELETE"), True),
        (POST.replace(b"POST", b"PUT"), True),
        (POST.replace(b"POST", b"PUT") + b"b", False),
        (CHUNKED.replace(b"POST", b"PUT") + b"0\r\n\r\n", False),
        (GET.replace(b"GET", b"POST"), False),
        (POST, False),
    ],
)
def test_request_is_retried_once_after_task_disconnect_when_safe(
    harness: Harness, data: bytes, is_retried: bool
) -> None:
    harness.client_sends(data)
    harness.take_actions()
    harness.task_sends(b"")
    assert [act.is_repeat for act in harness.take_actions(DialBackendAction) if isinstance(act, DialBackendAction)] == [
        True
    ] * is_retried
    if is_retried:
        assert harness.task_receives().startswith(data[:4])
        harness.task_sends(b"")
    assert harness.client_receives().startswith(b"HTTP/1.1 502 ")
    assert harness.target.open == 0


def test_truncated_response_is_not_treated_as_complete(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.task_sends(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf")
    harness.task_sends(b"")
    assert harness.client_receives().endswith(b"half")
    assert harness.state is HttpConnectionState.CLOSED
    log, end = harness.take_actions()[-2:]
    assert log == WriteAccessLogAction(200, "", 4, broke_off=True)
    assert end is HttpProxyAction.CLOSE_CLIENT, "Content-Length lets the client detect the truncation"


def test_http_1_0_client_gets_reset_when_chunked_response_is_truncated(harness: Harness) -> None:
    harness.client_sends(b"GET / HTTP/1.0\r\n\r\n")
    harness.task_sends(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n")
    harness.task_sends(b"")
    assert harness.take_actions()[-1] is HttpProxyAction.RESET_CLIENT


def test_client_connection_stays_open_when_task_ends_response_by_closing_its_connection(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.task_sends(b"HTTP/1.0 200 OK\r\n\r\nall")
    harness.task_sends(b"")
    assert harness.client_receives().endswith(b"3\r\nall\r\n0\r\n\r\n")
    assert (harness.state, harness.exchanges.task) == (HttpConnectionState.AWAITING_REQUEST, None)
    harness.client_sends(GET)
    assert harness.state is HttpConnectionState.AWAITING_RESPONSE


@pytest.mark.parametrize("data", [b"", b"unasked"])
def test_task_connection_is_not_reused_after_eof_or_unsolicited_data(harness: Harness, data: bytes) -> None:
    harness.client_sends(GET)
    harness.task_sends(OK)
    harness.take_actions()
    harness.task_sends(data)
    assert harness.take_actions() == [HttpProxyAction.CLOSE_TASK]
    harness.client_sends(GET)
    assert harness.take_actions(DialBackendAction) == [DialBackendAction()]


def test_data_after_response_is_discarded(harness: Harness) -> None:
    harness.client_sends(GET)
    task = harness.exchanges.task
    assert task is not None
    task.reader.data = OK + OK
    assert harness.exchanges.apply_task_data(harness.now)
    assert harness.exchanges.task is None, "the connection must be dropped before another request can use it"
    assert harness.client_receives() == OK.replace(b"Content-Length", b"content-length")


def test_draining_task_receives_no_further_requests(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.target.draining = True
    harness.task_sends(OK)
    assert harness.take_actions()[-1] is HttpProxyAction.CLOSE_TASK
    assert harness.client_receives() == OK
    assert harness.state is HttpConnectionState.AWAITING_REQUEST


def test_non_retryable_request_does_not_reuse_backend_connection_that_has_been_idle(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.task_sends(OK)
    harness.now += 2 * IDLE_REUSE_MAX_S
    harness.take_actions()
    harness.client_sends(GET)
    harness.task_sends(OK)
    assert harness.take_actions(DialBackendAction) == []
    harness.now += 2 * IDLE_REUSE_MAX_S
    harness.client_sends(POST + b"body")
    assert harness.take_actions(DialBackendAction) == [DialBackendAction(first=harness.target)]


def test_client_gets_503_when_no_task_is_available(harness: Harness) -> None:
    harness.is_served = False
    harness.client_sends(GET)
    assert harness.client_receives().startswith(b"HTTP/1.1 503 ")
    assert harness.state is HttpConnectionState.CLOSED


@pytest.mark.parametrize(("data", "stays_open"), [(GET, True), (POST, False), (b"GET / HTTP/1.0\r\n\r\n", False)])
def test_connection_stays_open_after_rejected_request_when_no_request_data_is_unread(
    harness: Harness, data: bytes, stays_open: bool
) -> None:
    harness.client.reader.data = data
    assert harness.exchanges.apply_client_data()
    assert harness.state is HttpConnectionState.ADMITTING
    harness.exchanges.reject(GatewayResponse(404, "nobody\n"))
    received = harness.client_receives()
    assert received.endswith(b"nobody\n")
    assert (b"connection: close" not in received) is stays_open
    assert (harness.state is HttpConnectionState.AWAITING_REQUEST) is stays_open


def test_requests_are_not_read_while_client_ignores_responses(harness: Harness) -> None:
    harness.client.outbox = b"x" * (BUFFERED_BYTES_MAX + 1)
    assert not harness.exchanges.wants_client_data()


@pytest.mark.parametrize(
    ("request_", "response", "is_pooled"),
    [
        (GET, OK, True),
        (GET.replace(b"x\r\n", b"x\r\nConnection: close\r\n"), OK, True),
        (POST + b"body", OK, True),
        (POST + b"bo", OK, False),
        (POST + b"body", OK.replace(b"200", b"403"), False),
        (POST.replace(b"POST", b"GET") + b"body", OK, False),
        (GET.replace(b"GET", b"HEAD"), OK[:-2], False),
        (GET, OK + b"extra", False),
        (GET.replace(b"x\r\n", b"x\r\nAUTHORIZATION: NTLM abc\r\n"), OK, False),
        (GET.replace(b"x\r\n", b"x\r\nAuthorization: Negotiate abc\r\n"), OK, False),
    ],
)
def test_task_connection_is_pooled_only_when_nothing_can_leak_to_next_client(
    harness: Harness, request_: bytes, response: bytes, is_pooled: bool
) -> None:
    harness.is_shared = True
    harness.client_sends(request_)
    harness.task_receives()
    harness.task_sends(response)
    assert (HttpProxyAction.POOL_TASK in harness.take_actions()) is is_pooled


def test_endless_response_is_canceled_when_client_disconnects(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.task_sends(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
    harness.client_sends(b"")
    assert (harness.state, harness.target.open) == (HttpConnectionState.CLOSED, 0)


def test_response_trailers_are_forwarded_without_framing_fields(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.task_sends(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nSum: 1\r\nContent-Length: 9\r\n\r\n")
    assert harness.client_receives().endswith(b"\r\n\r\n0\r\nSum: 1\r\n\r\n")


@pytest.mark.parametrize("line", ["GET /café?q=é HTTP/1.1".encode(), b"GET / HTTP/1.2"])
def test_request_with_utf8_path_or_newer_http_minor_version_is_forwarded(harness: Harness, line: bytes) -> None:
    harness.client_sends(line + b"\r\nHost: x\r\n\r\n")
    assert harness.task_receives().startswith(line[:-1] + b"1\r\n")


def test_oversized_target_gets_414(harness: Harness) -> None:
    harness.client_sends(b"GET /" + b"x" * 5000)
    assert harness.client_receives().startswith(b"HTTP/1.1 414 ")


@pytest.mark.parametrize(
    "data", [POST.replace(b"4", b"11") + b"ab", CHUNKED + b"6\r\nsix456\r\n", CHUNKED + b"5\r\nfive5\r\n1\r\n6\r\n"]
)
def test_body_over_limit_is_rejected(data: bytes) -> None:
    harness = Harness(PortSettings(http_body_bytes_max=5))
    harness.client_sends(data)
    assert harness.client_receives().startswith(b"HTTP/1.1 413 ")
    assert harness.target.open == 0


def test_timeout_returns_504_for_task_and_408_for_client() -> None:
    for data, status in ((GET, b"504"), (POST, b"408")):
        harness = Harness(PortSettings(answer_timeout_s=5.0))
        harness.client_sends(data)
        assert harness.exchanges.response_timeout_s == (5.0 if data == GET else 0.0)
        harness.exchanges.time_out()
        assert harness.client_receives().startswith(b"HTTP/1.1 " + status)
        assert harness.state in TERMINAL_STATES
        harness.exchanges.time_out()
        assert harness.state in TERMINAL_STATES


def test_graceful_close_waits_for_in_flight_response(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.exchanges.close()
    assert harness.state is HttpConnectionState.AWAITING_RESPONSE
    harness.task_sends(OK)
    assert b"connection: close" in harness.client_receives()
    assert harness.state is HttpConnectionState.CLOSED
    other = Harness()
    other.exchanges.close()
    assert other.state is HttpConnectionState.CLOSED


def test_graceful_close_waits_until_buffered_response_is_sent(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.task_sends(OK)
    harness.exchanges.close()
    assert harness.state not in TERMINAL_STATES
    assert harness.client_receives() == OK
    assert harness.take_actions()[-1] is HttpProxyAction.CLOSE_CLIENT


def test_client_gets_reset_when_proxy_aborts_before_response_without_length_is_fully_sent(harness: Harness) -> None:
    harness.client_sends(b"GET / HTTP/1.0\r\n\r\n")
    harness.task_sends(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n")
    harness.exchanges.abort()
    assert harness.exchanges.acts[-1] is HttpProxyAction.RESET_CLIENT


def test_half_closed_client_still_receives_response(harness: Harness) -> None:
    harness.client_sends(GET)
    harness.client_sends(b"")
    assert harness.state is HttpConnectionState.AWAITING_RESPONSE
    harness.task_sends(OK)
    assert harness.client_receives().endswith(b"connection: close\r\n\r\nok")
    assert harness.state is HttpConnectionState.CLOSED


@pytest.mark.parametrize("data", [GET[:9], POST + b"a", CHUNKED + b"5\r\nab"])
def test_truncated_request_gets_400(harness: Harness, data: bytes) -> None:
    harness.client_sends(data)
    harness.client_sends(b"")
    assert harness.client_receives().startswith(b"HTTP/1.1 400 ")


def test_proxy_stops_reading_from_one_side_when_other_side_is_slow(harness: Harness) -> None:
    harness.client_sends(POST.replace(b"4", b"999999") + b"x" * (BUFFERED_BYTES_MAX + 1))
    assert not harness.exchanges.wants_client_data()
    harness.task_receives()
    assert harness.exchanges.wants_client_data()
    harness.client.outbox = b"x" * (BUFFERED_BYTES_MAX + 1)
    assert harness.client.is_output_full()


@pytest.mark.parametrize(("body", "is_valid"), [(b"2\r\nhi\r\n0\r\n\r\n", True), (b"2\r\nhigh\r\n", False)])
def test_body_is_checked_and_queued_with_its_head_on_pooled_connection(
    harness: Harness, body: bytes, is_valid: bool
) -> None:
    exchanges, task = harness.exchanges, HttpPeerBuffers(HttpMessageParser(RESPONSE_HEAD_BYTES_MAX))
    harness.client.reader.data = CHUNKED + body
    exchanges.apply_client_data()
    exchanges.forward_request(harness.settings, harness.pool, harness.now, harness.target, task)
    assert task.outbox.endswith(b"\r\n\r\n" + body * is_valid)
    assert (HttpProxyAction.CLOSE_TASK not in exchanges.acts) == is_valid
    assert harness.client.outbox.startswith(b"HTTP/1.1 400 ") != is_valid


def test_each_request_is_logged_once(harness: Harness) -> None:
    harness.client_sends(GET + GET)
    harness.task_sends(OK)
    harness.exchanges.abort()
    harness.advance()
    assert harness.take_actions(WriteAccessLogAction) == [
        WriteAccessLogAction(200, "t", 2),
        WriteAccessLogAction(499, "t", 0, broke_off=True),
    ]
    assert harness.target.open == 0


CLIENT_INPUTS = (
    GET,
    GET[:7],
    GET[7:],
    POST,
    b"bo",
    b"dy",
    CHUNKED,
    b"2\r\nab\r\n",
    b"0\r\n\r\n",
    UPGRADE,
    b"\0\r\n",
    b"",
)
TASK_INPUTS = (
    OK,
    OK[:30],
    OK[30:],
    b"HTTP/1.1 100 Continue\r\n\r\n",
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n",
    b"0\r\n\r\n",
    b"HTTP/1.0 200 OK\r\n\r\nall",
    b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n",
    b"nonsense\r\n\r\n",
    b"",
)


def test_every_request_finishes_once_and_releases_its_backend_under_random_traffic() -> None:
    rng = random.Random(SEED)
    final_states = set()
    for number in range(3000):
        harness = Harness()
        harness.is_served = rng.random() < 0.9
        for _ in range(rng.randrange(12)):
            if rng.random() < 0.5 and not harness.client.at_eof:
                harness.client_sends(rng.choice(CLIENT_INPUTS))
            elif harness.exchanges.task is not None and not harness.exchanges.task.at_eof:
                harness.task_sends(rng.choice(TASK_INPUTS))
            if rng.random() < 0.7:
                harness.client_receives()
        if harness.state is not HttpConnectionState.SWITCHED:
            harness.exchanges.abort()
            harness.advance()
        final_states.add(harness.state)
        context = f"seed {SEED}, number {number}: {harness.acts}"
        assert harness.state in TERMINAL_STATES, context
        assert harness.target.open == (harness.state is HttpConnectionState.SWITCHED), context
        assert harness.traffic.in_flight == (harness.state is HttpConnectionState.SWITCHED), context
        assert sum(harness.traffic.responses.take()[:1]) == harness.requests, context
        last = (
            HttpProxyAction.CLOSE_CLIENT,
            HttpProxyAction.RESET_CLIENT,
            HttpProxyAction.LINGER,
            SwitchProtocolAction(harness.target),
        )
        ended = [act for act in harness.acts if act in last]
        assert len(ended) == 1, context
        logs = len(harness.take_actions(WriteAccessLogAction))
        # a rejected head isn't counted as a request, but is logged
        assert harness.requests <= logs <= harness.requests + 1, context
    assert final_states == set(TERMINAL_STATES), f"seed {SEED}"


@pytest.mark.parametrize(
    ("response", "server_errors"),
    [
        (OK, 0),
        (OK.replace(b"200 OK", b"404 Not Found"), 0),
        (OK.replace(b"200 OK", b"500 Internal Server Error"), 1),
        (b"HTTP/1.1 503 Busy\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 1),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + OK, 0),
        (b"", 1),
    ],
)
def test_response_is_counted_once_for_its_route(harness: Harness, response: bytes, server_errors: int) -> None:
    harness.client_sends(POST + b"body")
    harness.task_sends(response)
    assert harness.traffic.responses.take()[:2] == [1, server_errors]


@pytest.mark.parametrize("is_in_trailers", [False, True])
@pytest.mark.parametrize(("code", "errors", "client_errors"), [(0, 0, 0), (2, 1, 0), (14, 1, 0), (5, 0, 1), (16, 0, 1)])
def test_grpc_status_counts_toward_canary_version(
    harness: Harness, is_in_trailers: bool, code: int, errors: int, client_errors: int
) -> None:
    harness.traffic.set_canary_step(2, 50)
    harness.client_sends(POST + b"body")
    line = b"grpc-status: %d\r\n" % code
    head = b"HTTP/1.1 200 OK\r\n%bTransfer-Encoding: chunked\r\n\r\n"
    harness.task_sends(head % b"" + b"0\r\n%b\r\n" % line if is_in_trailers else head % line + b"0\r\n\r\n")
    sample = harness.traffic.take_sample(harness.now)
    assert sample is not None
    assert (sample.responses[:2], sample.stable[:2], sample.stable[-1]) == ([1, errors], [1, errors], client_errors)


@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize(("waited_s", "client_errors"), [(0.0, 0), (2.0, 1)])
def test_client_timeout_counts_toward_canary_version(
    harness: Harness, is_reset: bool, waited_s: float, client_errors: int
) -> None:
    harness.traffic.set_canary_step(2, 50)
    harness.client_sends(GET)
    harness.now += waited_s
    if not is_reset:
        harness.client_sends(b"")
    harness.exchanges.meter.finish()
    sample = harness.traffic.take_sample(harness.now)
    assert sample is not None
    assert (sample.stable[:2], sample.stable[-1]) == ([1, 0], client_errors)


def test_request_without_reachable_task_is_counted_as_server_error(harness: Harness) -> None:
    harness.is_served = False
    harness.client_sends(GET)
    assert harness.traffic.responses.take()[:2] == [1, 1]


def test_malformed_request_is_not_counted_in_metrics_of_previous_route(harness: Harness) -> None:
    harness.client_sends(b"nonsense\r\n\r\n")
    assert harness.client_receives().startswith(b"HTTP/1.1 400 ")
    assert harness.traffic.take_sample(harness.now) is None
