"""A shortcut through ``core/http/exchanges`` for the most common exchange: a GET, and a response that fits in one read.

Invariant: after each step, the state machine is in the state that its general methods would have produced, so the
caller can continue with those methods at any time.
"""

from __future__ import annotations

from swarmbus.gateway.core.http.exchanges import HttpProxyStateMachine
from swarmbus.gateway.core.http.messages import Request
from swarmbus.gateway.core.http.peer import HttpPeerBuffers
from swarmbus.gateway.core.http.states import AWAITING_REQUEST, AWAITING_RESPONSE, HttpProxySettings
from swarmbus.gateway.core.load_balancing.load_balancer import BackendPool, BackendTarget
from swarmbus.gateway.core.load_balancing.traffic_counters import TrafficCounters


class FastPathStateMachine(HttpProxyStateMachine):
    __slots__ = ()

    def start_get(
        self,
        request: Request,
        settings: HttpProxySettings,
        pool: BackendPool,
        traffic: TrafficCounters,
        task: HttpPeerBuffers,
        target: BackendTarget,
        now: float,
    ) -> bytes:
        """Assign a GET without a body to a pooled connection, and return the bytes to send on it.

        The route must not have a policy, an access log, or compression.
        """
        self._requested_at = now
        self._may_repeat = True
        self._settings = settings
        self._pool = pool
        self.task = task
        self.target = target
        self.state = AWAITING_RESPONSE
        self.admission = self.compression = None
        head = b"".join(
            (
                b"GET ",
                request.target,
                b" HTTP/1.1",
                request.lines,
                self.forwarding.header_lines(request.known),
                b"\r\n\r\n",
            )
        )
        self.meter.start_sent(traffic, target, now)
        target.open += 1
        target.bytes_in += len(head)
        self.moved += len(head)
        return head

    def finish_get(self, raw_response: bytes, target: BackendTarget, now: float) -> None:
        """Forward the complete response to the request from ``start_get``. The caller takes the task connection."""
        target.open -= 1
        target.bytes_out += len(raw_response)
        self.moved += len(raw_response)
        self.meter.finish_with_response(target, raw_response[9], now - self._requested_at)
        self.client.send_complete_response(raw_response, self._settings.hsts_s)
        self.request = self.task = self.target = None
        self.state = AWAITING_REQUEST
