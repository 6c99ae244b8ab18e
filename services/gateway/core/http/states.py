"""The states of the HTTP proxy's state machine (``core/http/exchanges``), and the actions that it requests."""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from typing import NamedTuple, Protocol

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget


class HttpConnectionState(Enum):
    AWAITING_REQUEST = auto()
    """The next request's headers haven't arrived completely."""
    ADMITTING = auto()
    """The request's headers have arrived. The caller must route ``request``, and then call ``forward_request`` or ``reject``."""
    DEFERRED = auto()
    """The route's policy is checking the request. The caller must then call ``forward_request`` or ``reject``."""
    DIALING = auto()
    """A connection to a task is being established."""
    AWAITING_RESPONSE = auto()
    """The request, or the part received so far, has been sent to a task."""
    FORWARDING_RESPONSE = auto()
    """The response head has been sent to the client."""
    CLOSING = auto()
    """The final data is being sent to the client."""
    SWITCHED = auto()
    """Both sides have switched protocols, and the connection has been handed off."""
    LINGERING = auto()
    """The response is complete, but the client is still sending.

    Its data is read and discarded. Otherwise, the kernel would reset the connection and drop the unread response.
    """
    CLOSED = auto()


AWAITING_REQUEST, ADMITTING, DEFERRED, DIALING, AWAITING_RESPONSE, FORWARDING_RESPONSE = list(HttpConnectionState)[:6]
CLOSING, SWITCHED, LINGERING, CLOSED = list(HttpConnectionState)[6:]
"""The states are copied to module-level names, which are faster to look up. Each request checks them many times."""
TERMINAL_STATES = SWITCHED, LINGERING, CLOSED
"""The states in which this state machine has no more work."""


class HttpProxyAction(IntEnum):
    """An action for the caller to perform. The values are integers, so that the caller can look them up quickly."""

    TIME_HEAD = auto()
    """Start a timer, unless it is running, that calls ``on_header_timeout`` if the request head takes too long."""
    REQUIRE_RECEIPT = auto()
    """Update the task's socket to match ``needs_ack``, which sets whether the task must acknowledge sent data in time."""
    CLOSE_TASK = auto()
    """Close the connection to the task, or cancel the connection attempt."""
    POOL_TASK = auto()
    """Return the connection to the task to the pool, for any client's next request."""
    START_HTTP2 = auto()
    """Hand the client connection, which starts with the HTTP/2 preface, to the HTTP/2 handler."""
    CLOSE_CLIENT = auto()
    RESET_CLIENT = auto()
    """Reset the connection, so that the client doesn't treat the close as the end of a response."""
    LINGER = auto()
    """Close the connection after the client has finished sending."""


POOL_TASK = HttpProxyAction.POOL_TASK


class DialBackendAction(NamedTuple):
    """An action: connect to a task for the request, then call ``on_task_connected`` or ``on_task_unavailable``."""

    first: BackendTarget | None = None
    """A task that was already selected for the request, which is tried first."""
    is_repeat: bool = False


class SwitchProtocolAction(NamedTuple):
    """An action: after a protocol upgrade, hand both connections and their buffered data to another handler.

    That handler must decrement the target's count of open connections when it closes them.
    """

    target: BackendTarget


class WriteAccessLogAction(NamedTuple):
    """An action: write an access log entry, if access logging is enabled."""

    status: int
    task_id: str
    body_bytes: int
    """The number of response body bytes sent to the client."""
    broke_off: bool = False


class HttpProxySettings(Protocol):
    """The settings for a service's requests. See ``PortSettings`` in ``plane/messages``."""

    @property
    def answer_timeout_s(self) -> float: ...
    @property
    def hsts_s(self) -> int: ...
    @property
    def http_body_bytes_max(self) -> int: ...
    @property
    def logged_as(self) -> str: ...
    @property
    def upgrades(self) -> list[str]: ...
