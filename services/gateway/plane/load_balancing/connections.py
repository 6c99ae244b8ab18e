"""Tracks a data plane worker's open connections, and enforces connection limits, idle timeouts, and connect timeouts.

All connection types share this state.

Invariants:

- At ``connections_max`` open connections, the worker stops accepting until one of them closes. New clients wait in the
  kernel's listen backlog.
- A connection that exceeds its port's idle timeout is closed toward both the client and the task. It is never dropped
  silently.
"""

from __future__ import annotations

import errno
import select
import socket
from collections.abc import Callable, Collection, Container, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from swarmbus.gateway.core.load_balancing.load_balancer import MAGLEV, BackendPool, BackendTarget
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.backend_wait_queue import BackendWaitQueue
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.load_balancing.task_pool import TaskConnectionPool
from swarmbus.gateway.plane.mesh.connector import GatewayMesh
from swarmbus.gateway.plane.mesh.overlay_connector import OverlayConnector
from swarmbus.gateway.plane.messages import SharedFilePaths
from swarmbus.gateway.plane.transport.loop import HANG_UP, READ, EpollEventLoop
from swarmbus.gateway.plane.transport.relay import SharedWorkerResources
from swarmbus.gateway.plane.transport.sockets import accept, enable_keepalive
from swarmbus.kit.model.networking.ip_addresses import unmap_address

if TYPE_CHECKING:  # At run time, these modules are imported on demand, because few ports use them.
    from swarmbus.gateway.core.http.rate_limit import ClientRateLimiter
    from swarmbus.gateway.plane.resources.access_log import AccessLog
    from swarmbus.gateway.plane.resources.compression_scheduler import CompressionScheduler
    from swarmbus.gateway.plane.resources.http2_memory import Http2MemoryGuard

CONNECT_TIMEOUT_S = 1.0
IDLE_CHECK_S = 15.0
IDLE_CHECK_MIN_S = 0.05
EVICTION_INTERVAL_S = 1.0
SILENT_S = 3.0
"""Under overload, a client that has sent nothing for this long may be disconnected."""
ACCEPTS_PER_TURN = 64
PAUSE_S = 1.0
LOCAL_RESOURCE_ERRORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL})
"""Errors that indicate a local resource shortage, and not a problem with the task or the client."""


class ProxiedFlow(Protocol):
    """A proxied TCP connection or UDP session."""

    published: PublishedPort
    is_counted: bool
    """Whether the connection counts toward its port's connection limit on this node."""
    bytes_at_last_check: int
    """The value of ``bytes_transferred`` at the last idle check."""
    idle_since: float
    """The time of the last observed activity. Initially the start time."""

    @property
    def bytes_transferred(self) -> int:
        """The number of bytes transferred in both directions."""

    @property
    def is_silent(self) -> bool:
        """Whether no data has been transferred yet."""

    @property
    def idle_s(self) -> float:
        """The idle timeout, or 0 for none."""

    def announce_shutdown(self) -> None:
        """Notify the client that it must reconnect, if its protocol supports that."""

    def close(self) -> None:
        """Close the connection gracefully."""

    def abort(self) -> None:
        """Close the connection immediately."""

    def abort_if_denied(self, review: AccessReview) -> None:
        """Close the connection, or its affected streams, immediately if the access controls no longer admit it."""

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        """Close the connection, or its affected streams, immediately if it leads to one of these tasks."""


class BackendConnectAttempt(Protocol):
    """A connection attempt to a task."""

    def time_out(self) -> None:
        """Handle the expiry of the connect timeout."""

    def redial(self) -> None:
        """Cancel the attempt, because its task no longer gets clients, and select a task again."""


class ConnectionTracker:
    def __init__(self, loop: EpollEventLoop, ports: Mapping[str, PublishedPort], connections_max: int) -> None:
        """``ports`` is a live mapping of all of the worker's ports."""
        self.loop = loop
        self.shared = SharedWorkerResources(loop)
        self.namespaces = OverlayConnector(loop)
        self.mesh = GatewayMesh(self.shared, self.namespaces.create_socket)
        self.awaiting_tasks = BackendWaitQueue(loop)
        self.flows: set[ProxiedFlow] = set()
        self.task_pool = TaskConnectionPool(loop, self.flows, connections_max)
        self.is_stopping = False
        """Whether the worker has stopped accepting connections and is waiting for the open ones to finish."""
        self.accepted = 0
        self.rejected = 0
        self.retried = 0
        self.lost = 0
        """The number of UDP datagrams that were dropped because the worker had no capacity for them."""
        self.connections_max = connections_max
        self.new_upstreams: dict[int, socket.socket] = {}
        """The sockets to tasks that were opened since the last idle check, by file descriptor.

        The idle check enables TCP keepalive on them. This is deferred because most close before they need it.
        """
        self.client_mark = 0
        """The firewall mark for transparent proxy connections, or 0 if transparent proxying is unavailable."""
        self.static_responses: dict[str, str] = {}
        """The HTTP response bodies that the gateway serves itself, by path. See ``AcmeChallengeResponses``."""
        self.files = SharedFilePaths("", "")
        """The paths of the rate limit table and access log that this node's workers share.

        If the paths are empty, the worker uses a private rate limit table and writes no access log.
        """
        self.client_rates: ClientRateLimiter | None = None
        self.access_log: AccessLog | None = None
        self.compression: CompressionScheduler | None = None
        self.http2_memory: Http2MemoryGuard | None = None
        """The last four attributes are None until a port first needs them."""
        self.ports = ports
        self._overload_guard = OverloadGuard(self, ports)
        self._connect_deadlines: dict[BackendConnectAttempt, float] = {}
        self._attempts: dict[BackendConnectAttempt, BackendTarget] = {}
        """Connection attempts in progress, with their target tasks."""
        self._once_settled: Callable[[], None] | None = None
        self._sweeping = False
        self._pauses = 0
        self._idle_check_scheduled = False

    def log_request(self, service: str, service_id: str, fields: dict[str, object]) -> None:
        if not self.files.access_log:
            return
        if self.access_log is None:
            from swarmbus.gateway.plane.resources.access_log import AccessLog  # noqa: PLC0415 - imported on demand, because few ports have an access log

            self.access_log = AccessLog(self.loop, self.files.access_log)
        self.access_log.add({"service": service, "service_id": service_id, **fields})

    def start_flow(self, flow: ProxiedFlow, start: Callable[[], None]) -> None:
        self.add(flow)
        self.loop.run_catching_errors(start)

    def add(self, flow: ProxiedFlow) -> None:
        flow.idle_since = self.loop.now
        self.flows.add(flow)
        if flow.is_counted:
            flow.published.add_connection()
        if len(self.flows) == self.connections_max:
            self._pause_or_resume_listeners()
        if not self._idle_check_scheduled:
            self._idle_check_scheduled = True
            self.loop.call_later(self._idle_check_interval_s(), self._close_idle)

    def remove(self, flow: ProxiedFlow) -> None:
        """Stop tracking a connection. Does nothing if the connection isn't tracked."""
        if flow not in self.flows:
            return
        was_full = len(self.flows) >= self.connections_max
        self.flows.discard(flow)
        if flow.is_counted:
            flow.published.remove_connection()
        if was_full:
            self._pause_or_resume_listeners()

    @property
    def is_full(self) -> bool:
        return self._pauses > 0 or len(self.flows) >= self.connections_max

    def pause_accepting(self, for_s: float) -> None:
        """Stop accepting connections temporarily, because the host is out of resources."""
        self._pauses += 1
        self._pause_or_resume_listeners()
        self.loop.call_later(for_s, self._resume_accepting)

    def on_listener_paused(self) -> None:
        """Handle a listener that has paused, by scheduling a check for silent connections to close."""
        self._overload_guard.schedule_eviction()

    def _resume_accepting(self) -> None:
        self._pauses -= 1
        self._pause_or_resume_listeners()

    def _pause_or_resume_listeners(self) -> None:
        for port in self.ports.values():
            port.pause_or_resume_listeners()

    # -- connecting to tasks

    def find_lost_targets(
        self, tasks: Collection[BackendTarget], slow: Collection[BackendTarget]
    ) -> set[BackendTarget]:
        """Return the tasks whose nodes may have failed, such as the nodes of the tasks in ``slow``, which timed out."""
        nodes = {target.node_id for target in slow if not target.local}
        return self.mesh.unreachable_targets(tasks) | {target for target in tasks if target.node_id in nodes}

    def choose_backend(
        self,
        published: PublishedPort,
        client: str,
        tried: Collection[BackendTarget] = (),
        slow: Collection[BackendTarget] = (),
        *,
        selected: bool | None = None,
        is_repeat: bool = False,
    ) -> BackendTarget | None:
        """Select a task for a client, excluding the tasks in ``tried``.

        ``slow`` is the subset of ``tried`` that timed out. Tasks on nodes that may have failed are selected only if no
        other task is available. ``selected`` is whether a request selected the canary, if it selected a version.
        ``is_repeat`` means that a task dropped the request.
        """
        pool, now = published.pool, self.loop.now
        pools: tuple[BackendPool, ...]
        if pool.versions is not None:
            hashed = client if published.settings.algorithm == MAGLEV else ""
            pools = pool.versions.choose_pools(hashed, len(tried) + is_repeat, selected)
        elif slow or self.mesh.unresponsive:
            pools = (pool,)
        else:
            return pool.choose_target(now, tried, client)
        if slow or self.mesh.unresponsive:
            lost = self.find_lost_targets(pool.targets.values(), slow)
            for each in pools:
                if (target := each.choose_target(now, lost.union(tried), client)) is not None:
                    return target
        for each in pools:
            if (target := each.choose_target(now, tried, client)) is not None:
                return target
        return None

    def reset_connections_to(self, targets: Collection[BackendTarget]) -> None:
        """Reset the clients of these tasks, without waiting for their hosts. Clients that are connecting get another task."""
        if not targets:
            return
        for attempt in list(self._attempts):
            if self._attempts.get(attempt) in targets:
                self.loop.run_catching_errors(attempt.redial)
        for flow in list(self.flows):
            if flow in self.flows:
                self.loop.run_catching_errors(flow.abort_if_using, targets)

    def add_connect_attempt(self, attempt: BackendConnectAttempt, target: BackendTarget) -> None:
        self._attempts[attempt] = target

    def remove_connect_attempt(self, attempt: BackendConnectAttempt) -> None:
        """Stop tracking a connection attempt that has succeeded or failed. Safe to call more than once."""
        self._attempts.pop(attempt, None)
        self._notify_if_no_draining_dials()

    def call_after_draining_dials(self, callback: Callable[[], None]) -> None:
        """Run a callback as soon as no connection attempt to a draining task is in progress, which may be immediately.

        Replaces any earlier callback.
        """
        self._once_settled = callback
        self._notify_if_no_draining_dials()

    def _notify_if_no_draining_dials(self) -> None:
        callback = self._once_settled
        if callback is not None and not any(target.draining for target in self._attempts.values()):
            self._once_settled = None
            callback()

    def start_connect_timeout(self, attempt: BackendConnectAttempt) -> None:
        """Fail this attempt unless ``cancel_connect_timeout`` is called within the connect timeout."""
        self._connect_deadlines[attempt] = self.loop.now + CONNECT_TIMEOUT_S
        if not self._sweeping:
            self._sweeping = True
            self.loop.call_later(CONNECT_TIMEOUT_S, self._expire_connect_attempts)

    def cancel_connect_timeout(self, attempt: BackendConnectAttempt) -> None:
        """Cancel the connect timeout of a connection attempt. Safe to call more than once."""
        self._connect_deadlines.pop(attempt, None)

    def _expire_connect_attempts(self) -> None:
        deadlines = self._connect_deadlines
        while deadlines:
            # All attempts have the same timeout, so the oldest one expires first.
            attempt, deadline = next(iter(deadlines.items()))
            if deadline > self.loop.now:
                self.loop.call_later(deadline - self.loop.now, self._expire_connect_attempts)
                return
            del deadlines[attempt]
            self.loop.run_catching_errors(attempt.time_out)
        self._sweeping = False

    # -- idle connections

    def _idle_check_interval_s(self) -> float:
        waits = ((port.idle_s, port.settings.answer_timeout_s) for port in self.ports.values())
        shortest = min((wait_s for both in waits for wait_s in both if wait_s), default=IDLE_CHECK_S)
        return max(IDLE_CHECK_MIN_S, min(IDLE_CHECK_S, shortest / 4))

    def _close_idle(self) -> None:
        """Close connections that exceeded their idle timeout, and enable TCP keepalive on new task connections."""
        now = self.loop.now
        for number, sock in self.new_upstreams.items():
            if sock.fileno() == number:
                self.loop.run_catching_errors(enable_keepalive, sock)
        self.new_upstreams.clear()
        for flow in list(self.flows):
            bytes_transferred = flow.bytes_transferred
            if bytes_transferred != flow.bytes_at_last_check:
                flow.bytes_at_last_check, flow.idle_since = bytes_transferred, now
            elif flow.idle_s and now - flow.idle_since >= flow.idle_s:
                self.loop.run_catching_errors(flow.close)
        self._idle_check_scheduled = bool(self.flows)
        if self._idle_check_scheduled:
            self.loop.call_later(self._idle_check_interval_s(), self._close_idle)


class OverloadGuard:
    """Closes connections that never transferred data, to free capacity for waiting clients.

    Invariant: a connection is closed only if clients are waiting, the connection is at least ``SILENT_S`` old, and it
    has never sent or received data. A flood of clients that send nothing therefore blocks a port for a few seconds at
    most.
    """

    def __init__(self, connections: ConnectionTracker, ports: Mapping[str, PublishedPort]) -> None:
        self._connections = connections
        self._ports = ports
        self._check_scheduled = False

    def schedule_eviction(self) -> None:
        if not self._check_scheduled:
            self._check_scheduled = True
            self._connections.loop.call_later(EVICTION_INTERVAL_S, self._evict_unused_connections)

    def _evict_unused_connections(self) -> None:
        connections = self._connections
        self._check_scheduled = False
        closed = [listener for port in self._ports.values() for listener in port.listeners if listener.is_paused]
        if not closed:
            return
        congested_ports = {listener.published for listener in closed if listener.has_backlog}
        if congested_ports:
            since = connections.loop.now - SILENT_S
            for flow in list(connections.flows):
                is_congested = connections.is_full or (flow.published.shared_port or flow.published) in congested_ports
                if is_congested and flow.is_silent and flow.idle_since <= since:
                    connections.loop.run_catching_errors(flow.close)
        self.schedule_eviction()


class Listener:
    """A listening socket of a TCP port.

    It accepts only while the worker and the port are below their connection limits.
    """

    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        sock: socket.socket,
        admit: Callable[[PublishedPort, socket.socket, str, int], None],
    ) -> None:
        """``admit`` is called with each new connection and the client's address and port."""
        sock.setblocking(False)
        self._connections = connections
        self._admit = admit
        self.sock = sock
        self._family = int(sock.family)
        self._is_closed = False
        """Whether the socket is closed, or was shut down by another process that shares it."""
        self.is_paused = True
        self._accepts = 1
        """The maximum number of connections to accept on the next event."""
        self.published = published
        published.listeners.append(self)
        self.pause_or_resume()

    @property
    def has_backlog(self) -> bool:
        """Whether a connection is waiting in the kernel's backlog."""
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return bool(poll.poll(0))

    def pause_or_resume(self) -> None:
        """Pause or resume accepting, depending on capacity. Idempotent."""
        wanted = not self._is_closed and not self._connections.is_full and not self.published.is_at_connection_limit
        if wanted and self.is_paused:
            self._connections.loop.watch_fd(self.sock.fileno(), self.on_event, READ)
        elif not self.is_paused and not wanted:
            self._connections.loop.unwatch_fd(self.sock.fileno())
            self._connections.on_listener_paused()
        self.is_paused = not wanted

    def on_event(self, events: int) -> None:
        """Accept a limited batch of waiting connections.

        The batch size starts at 1 and doubles while more connections are waiting. This avoids calls to accept() on an
        empty backlog, which cost half as much as a successful call. The kernel reports any remaining connections in the
        next event.
        """
        if events & HANG_UP:
            self._is_closed = True
            self.pause_or_resume()
            return
        for _ in range(self._accepts):
            if self.is_paused or not self._accept():
                self._accepts = 1
                return
        self._accepts = min(2 * self._accepts, ACCEPTS_PER_TURN)

    def end(self) -> None:
        """Accept the connections in the backlog, then stop listening for every process that shares the socket."""
        while not self._connections.is_full and self._accept():
            continue
        self._shut_down_shared_socket()

    def _shut_down_shared_socket(self) -> None:
        with suppress(OSError):  # The socket may already be shut down.
            self.sock.shutdown(socket.SHUT_RDWR)
        self.close()

    def close(self) -> None:
        """Close this worker's descriptor for the socket."""
        self.published.listeners.remove(self)
        self._connections.loop.unwatch_fd(self.sock.fileno())
        self._is_closed = self.is_paused = True
        self.sock.close()

    def _accept(self) -> bool:
        """Accept one connection. Return False if the backlog is empty or the host is out of resources."""
        try:
            client, (host, port) = accept(self.sock, self._family)
        except BlockingIOError:
            return False
        except OSError as error:
            if error.errno not in LOCAL_RESOURCE_ERRORS:
                # EINVAL means that the socket stopped listening. Other errors mean that this client disconnected.
                return error.errno != errno.EINVAL
            self._connections.pause_accepting(PAUSE_S)
            return False
        self._admit(self.published, client, unmap_address(host), port)
        return True
