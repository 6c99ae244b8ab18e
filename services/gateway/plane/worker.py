"""A data plane worker: a process that proxies traffic on published ports and serves a control socket (plane.sock).

The gateway starts each worker in a separate process session, and the worker keeps proxying while the gateway is down.
The worker exits after a ``Drain`` or ``Retire`` message, or if no gateway reconnects in time.

Invariants:

- Only one gateway is connected at a time. A new connection replaces the previous one.
- A newly connected gateway receives all of the worker's listening sockets before any other traffic.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import struct
import sys
from functools import partial

from swarmbus.gateway.core.latency import Latency
from swarmbus.gateway.core.load_balancer import RandomSource, Target
from swarmbus.gateway.plane.channel import Channel, ChannelLost
from swarmbus.gateway.plane.connections import ProxiedFlow
from swarmbus.gateway.plane.flow import Flow
from swarmbus.gateway.plane.loop import READ, WRITE, Loop, Timer
from swarmbus.gateway.plane.messages import (
    BUILD,
    Applied,
    Counts,
    CountsRequest,
    Drain,
    Endpoint,
    Health,
    HealthRequest,
    Held,
    Hello,
    Holding,
    KeepRunning,
    Listen,
    MeshIdentity,
    Message,
    OverlayNamespace,
    Retire,
    SharedFiles,
    StaticResponses,
    Table,
    TransparentProxy,
    Unlisten,
)
from swarmbus.gateway.plane.ports import Ports
from swarmbus.gateway.plane.udp_multiplexer import TrunkEnd
from swarmbus.kit.runtime.clock import Clock

ORPHAN_CHECK_S = 1.0
"""How often a worker without a gateway checks that its control socket still exists."""
DESCRIPTORS_RESERVED = 640
"""The number of file descriptors reserved for pipes, listeners, and the control connection.

Each proxied connection uses two of the remaining descriptors.
"""
CONNECTIONS_MAX = 100_000
ORPHAN_DRAIN_S = 5.0
REPORT_INTERVAL_S = 0.2
HANG_S = 120
SWEEP_S = 0.25
IDLE_SWEEPS = 4
"""The number of checks, ``SWEEP_S`` apart, after which a worker that is shutting down closes an idle connection.

Such a connection is assumed to be between requests and is closed gracefully. It stays open if its client is waiting for
a response.
"""


class Worker:
    def __init__(self, control_socket: socket.socket, path: str, number: int, *, orphan_s: float, clock: Clock) -> None:
        """``control_socket`` must already be listening on ``path``."""
        self._loop = Loop(clock)
        self._number = number
        self._orphan_s = orphan_s
        self._orphan_deadline = 0.0
        self._absence_s = orphan_s
        """How long to wait for the gateway to reconnect, as most recently requested."""
        self._ports = Ports(self._loop, RandomSource(os.getpid() ^ int(clock.monotonic() * 1e9)), _connections_max())
        self._connections = self._ports.connections
        self._path = path
        self._inode = os.stat(path).st_ino
        self._control_socket = control_socket
        self._channel: Channel | None = None
        self._orphaned: Timer | None = None
        self._serial = 0
        self._reported: dict[str, int] = {}
        self._reporting = False
        self._ending = False
        self._end_at = 0.0
        self._idle_sweeps: dict[ProxiedFlow, tuple[int, int]] = {}

    def run(self) -> None:
        self._reset_watchdog()
        self._loop.watch(self._control_socket.fileno(), self._on_control_connect, READ)
        self._orphan()
        self._loop.run()

    def _reset_watchdog(self) -> None:
        """Reset the watchdog alarm.

        The alarm kills this process if its event loop hangs, even when no gateway is running to monitor it.
        """
        signal.alarm(HANG_S)
        self._loop.call_later(HANG_S / 4, self._reset_watchdog)

    def _on_control_connect(self, events: int) -> None:
        del events
        sock, _ = self._control_socket.accept()
        if _uid_of(sock) not in {0, os.geteuid()}:  # Defense in depth: the socket's directory has mode 0700.
            sock.close()
            return
        self._drop_channel()
        if self._orphaned is not None:
            self._orphaned.cancel()
        self._absence_s = self._orphan_s
        self._channel = Channel(sock)
        self._loop.watch(sock.fileno(), self._on_channel, READ)
        self._send(Hello(BUILD, os.getpid(), self._number))
        for name, listener in list(self._ports.listeners.items()):
            self._send(Holding(name), listener.sock)
        self._send(Held())

    def _on_channel(self, events: int) -> None:
        channel = self._channel
        if channel is None:
            return
        try:
            if events & WRITE:
                channel.flush()
                self._watch_channel(channel)
            received = channel.receive()
        except ChannelLost:
            self._lose_channel()
            return
        for message, listener in received:
            self._loop.run_isolated(self._apply, message, listener)

    def _apply(self, message: Message, listener: socket.socket | None) -> None:
        match message:
            case Table():
                self._apply_table(message)
            case Listen(name=name):
                assert listener is not None, "the channel guarantees a socket"
                self._ports.listen(name, listener)
            case Unlisten(name=name):
                self._ports.unlisten(name)
            case MeshIdentity():
                self._set_identity(message)
            case TransparentProxy() | StaticResponses() | SharedFiles() | OverlayNamespace():
                self._configure(message)
            case CountsRequest():
                self._send(self._counts())
            case HealthRequest():
                self._send(Health(self._loop.faults, self._ports.unserved()))
            case KeepRunning() | Drain() | Retire():
                self._handle_shutdown(message)
            case _:
                self._lose_channel()

    def _handle_shutdown(self, message: KeepRunning | Drain | Retire) -> None:
        match message:
            case KeepRunning(within_s=within_s):
                self._absence_s = within_s
            case Drain(within_s=within_s):
                self._end(within_s)
            case Retire(within_s=within_s):
                self._retire(within_s)

    def _configure(self, message: TransparentProxy | StaticResponses | SharedFiles | OverlayNamespace) -> None:
        match message:
            case TransparentProxy(mark=mark):
                self._connections.client_mark = mark
            case StaticResponses(texts=texts):
                self._connections.static_responses = texts
            case SharedFiles():
                self._connections.files = message
            case OverlayNamespace(path=path):
                self._connections.namespaces.own = path

    def _set_identity(self, identity: MeshIdentity) -> None:
        try:
            self._connections.mesh.set_identity(identity)
        except OSError as error:
            sys.stderr.write(f"failed to load the mesh certificate: {error}\n")

    def _apply_table(self, table: Table) -> None:
        ports = self._ports
        named = {route.key for route in table.routes}
        gone = [key for key in ports.routed() if key not in named] if table.full else table.removed
        for key in gone:
            self._loop.run_isolated(ports.unroute, key)
        for route in table.routes:
            self._loop.run_isolated(ports.route, route.key, [_target(end) for end in route.endpoints], route.settings)
        if table.full or table.removed_nodes:
            for transport in (self._connections.mesh, self._connections.namespaces):
                transport.cut_off(frozenset(table.removed_nodes))
        self._connections.once_settled(partial(self._confirm, table.serial))

    def _confirm(self, serial: int) -> None:
        """Confirm a route table to the gateway.

        At this point, new connections aren't sent to draining tasks, and no connection attempts to them are in
        progress.
        """
        self._serial = serial
        self._report()

    def _report(self) -> None:
        """Report the applied route table, and keep reporting while draining tasks have connections."""
        counts = self._ports.draining()
        self._reported = counts
        self._send(Applied(self._serial, counts))
        if not self._reporting and any(counts.values()):
            self._reporting = True
            self._loop.call_later(REPORT_INTERVAL_S, self._report_changes)

    def _report_changes(self) -> None:
        self._reporting = False
        counts = self._ports.draining()
        if counts != self._reported:
            self._report()
        elif any(counts.values()):
            self._reporting = True
            self._loop.call_later(REPORT_INTERVAL_S, self._report_changes)

    def _counts(self) -> Counts:
        ports, connections = self._ports, self._connections
        tasks: dict[str, dict[str, int]] = {}
        connects: dict[str, Latency] = {}
        responses: dict[str, Latency] = {}
        for target in ports.targets():
            name = f"{target.task_id}@{target.port_key}"
            connects.setdefault(name, Latency()).add(target.connect_latency.numbers)
            if any(target.response_latency.counts):
                responses.setdefault(name, Latency()).add(target.response_latency.numbers)
            numbers = tasks.setdefault(name, {})
            for counter in ("open", "connections", "failures", "ejections", "bytes_in", "bytes_out"):
                numbers[counter] = numbers.get(counter, 0) + getattr(target, counter)
        return Counts(
            {
                "open": len(connections.flows),
                "accepted": connections.accepted,
                "refused": connections.rejected,
                "retried": connections.retried,
                "lost": connections.lost,
                "calls": connections.mesh.calls,
                "listeners": len(ports.listeners),
            },
            tasks,
            {name: latency.numbers for name, latency in connects.items()},
            {name: latency.numbers for name, latency in responses.items()},
        )

    def _send(self, message: Message, listener: socket.socket | None = None) -> None:
        channel = self._channel
        if channel is None:
            return
        try:
            channel.send(message, listener)
        except ChannelLost:
            return  # Reading from the channel detects the same error, after it handles the remaining messages.
        self._watch_channel(channel)

    def _watch_channel(self, channel: Channel) -> None:
        self._loop.change(channel.sock.fileno(), READ | WRITE if channel.has_pending_output else READ)

    def _drop_channel(self) -> None:
        if self._channel is not None:
            self._loop.unwatch(self._channel.sock.fileno())
            self._channel.close()
            self._channel = None

    def _lose_channel(self) -> None:
        if self._channel is not None:
            self._drop_channel()
            self._orphan()

    def _orphan(self) -> None:
        """Start waiting for a gateway to connect, with a timeout."""
        if self._orphaned is not None:
            self._orphaned.cancel()
        self._orphan_deadline = self._loop.now + self._absence_s
        self._orphaned = self._loop.call_later(min(ORPHAN_CHECK_S, self._absence_s), self._check_orphaned)

    def _check_orphaned(self) -> None:
        """Shut down if no gateway has connected in time, or if the control socket was deleted.

        The socket is deleted when the node's state directory is removed.
        """
        left_s = self._orphan_deadline - self._loop.now
        if left_s <= 0 or not self._owns_control_socket():
            self._end(ORPHAN_DRAIN_S)
        else:
            self._orphaned = self._loop.call_later(min(ORPHAN_CHECK_S, left_s), self._check_orphaned)

    def _owns_control_socket(self) -> bool:
        try:
            return os.stat(self._path).st_ino == self._inode
        except OSError:
            return False

    def _end(self, within_s: float) -> None:
        if self._stop_accepting(end_listening=True):
            if self._owns_control_socket():
                os.unlink(self._path)
            self._end_at = self._loop.now + within_s
            self._finish()

    def _retire(self, within_s: float) -> None:
        """Stop accepting connections, because a new worker is about to take over the control socket's path.

        Open connections are served for at most ``within_s``, and only while a control socket exists at that path.
        """
        if self._stop_accepting(end_listening=False):
            for flow in list(self._connections.flows):
                # Close each connection that relays UDP from another gateway, because new UDP clients would keep
                # arriving over it.
                if isinstance(flow, TrunkEnd):
                    self._loop.run_isolated(flow.close)
            self._end_at = self._loop.now + within_s
            self._loop.call_later(ORPHAN_CHECK_S, self._check_retired)

    def _check_retired(self) -> None:
        if self._connections.flows and self._loop.now < self._end_at and os.path.exists(self._path):
            self._loop.call_later(ORPHAN_CHECK_S, self._check_retired)
        else:
            self._end_at = min(self._end_at, self._loop.now + ORPHAN_DRAIN_S)
            self._finish()

    def _stop_accepting(self, *, end_listening: bool) -> bool:
        """Stop accepting connections. Return False if the worker had already stopped."""
        if self._ending:
            return False
        self._ending = True
        self._ports.end(listening=end_listening)
        for flow in self._connections.flows:
            self._loop.run_isolated(flow.announce_end)
        self._loop.unwatch(self._control_socket.fileno())
        self._control_socket.close()
        return True

    def _finish(self) -> None:
        """Close idle connections, and stop the worker when no connections are left or the deadline has passed."""
        for flow in list(self._connections.flows):
            moved, sweeps = self._idle_sweeps.get(flow, (-1, 0))
            self._idle_sweeps[flow] = (flow.bytes_transferred, sweeps + 1 if flow.bytes_transferred == moved else 0)
            if self._loop.now >= self._end_at:
                self._loop.run_isolated(flow.abort)
            elif self._idle_sweeps[flow][1] >= IDLE_SWEEPS and not (isinstance(flow, Flow) and flow.awaits_response):
                self._loop.run_isolated(flow.close)
        if self._connections.flows:
            self._loop.call_later(SWEEP_S, self._finish)
        else:
            self._drop_channel()
            if self._connections.access_log is not None:
                self._connections.access_log.close()
            self._loop.stop()


def _target(end: Endpoint) -> Target:
    return Target(
        end.task_id,
        end.addr,
        end.port,
        draining=end.draining,
        weight=end.weight,
        local=end.local,
        node_id=end.node_id,
        via=end.via,
        loopback=end.loopback,
        forwarded_port=end.entrance,
    )


def _uid_of(sock: socket.socket) -> int:
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return int(struct.unpack("3i", credentials)[1])


def _connections_max() -> int:
    """Raise the open file limit to its maximum, and return the number of connections that it allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if hard == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    return max(1, min(CONNECTIONS_MAX, (hard - DESCRIPTORS_RESERVED) // 2))
