"""A data plane worker: a process that proxies traffic on published ports and serves a control socket (plane.sock).

The gateway starts each worker in a separate process session, and the worker keeps proxying while the gateway is down.
The worker exits after a ``DrainCommand`` or ``RetireWorkerCommand`` message, or if no gateway reconnects in time.

Invariants:

- Only one gateway is connected at a time. A new connection replaces the previous one.
- A newly connected gateway receives all of the worker's listening sockets before any other traffic.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import sys
from functools import partial

from swarmbus.gateway.core.load_balancing.latency import LatencyHistogram
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget, RandomSource
from swarmbus.gateway.plane.channel import ChannelLost, WorkerControlChannel
from swarmbus.gateway.plane.load_balancing.connections import ProxiedFlow
from swarmbus.gateway.plane.messages import (
    BUILD,
    AcmeChallengeResponses,
    BackendEndpoint,
    DrainCommand,
    HealthRequest,
    KeepRunningCommand,
    ListenCommand,
    ListenerHandoff,
    ListenerHandoffComplete,
    MeshIdentity,
    Message,
    OverlayNamespacePath,
    PortSettings,
    RetireWorkerCommand,
    RouteTableApplied,
    RouteTableUpdate,
    SharedFilePaths,
    StopListeningCommand,
    TrafficRequest,
    TransparentProxyConfig,
    WorkerCounters,
    WorkerCountersRequest,
    WorkerHealthReport,
    WorkerHello,
    WorkerTraffic,
)
from swarmbus.gateway.plane.ports import PublishedPortTable
from swarmbus.gateway.plane.tcp_flow import TcpProxyFlow
from swarmbus.gateway.plane.transport.loop import READ, WRITE, EpollEventLoop, Timer
from swarmbus.gateway.plane.udp_multiplexer import IncomingUdpTunnel
from swarmbus.kit import portable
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


class DataPlaneWorker:
    def __init__(self, control_socket: socket.socket, path: str, number: int, *, orphan_s: float, clock: Clock) -> None:
        """``control_socket`` must already be listening on ``path``."""
        self._loop = EpollEventLoop(clock)
        self._number = number
        self._orphan_s = orphan_s
        self._orphan_deadline = 0.0
        self._absence_s = orphan_s
        """How long to wait for the gateway to reconnect, as most recently requested."""
        self._ports = PublishedPortTable(
            self._loop, RandomSource(os.getpid() ^ int(clock.monotonic() * 1e9)), _raise_connection_limit()
        )
        self._connections = self._ports.connections
        self._connections.awaiting_tasks.held.send_report = self._send_to_gateway
        self._path = path
        self._inode = os.stat(path).st_ino
        self._control_socket = control_socket
        self._channel: WorkerControlChannel | None = None
        self._orphaned: Timer | None = None
        self._serial = 0
        self._reported: dict[str, int] = {}
        self._reporting = False
        self._ending = False
        self._end_at = 0.0
        self._idle_sweeps: dict[ProxiedFlow, tuple[int, int]] = {}

    def run(self) -> None:
        self._reset_watchdog()
        self._loop.watch_fd(self._control_socket.fileno(), self._on_control_connect, READ)
        self._start_orphan_timeout()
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
        if portable.get_peer_uid(sock) not in {
            0,
            os.geteuid(),
        }:  # Defense in depth: the socket's directory has mode 0700.
            sock.close()
            return
        self._close_control_channel()
        if self._orphaned is not None:
            self._orphaned.cancel()
        self._absence_s = self._orphan_s
        self._channel = WorkerControlChannel(sock)
        self._loop.watch_fd(sock.fileno(), self._on_control_channel_event, READ)
        self._send_to_gateway(WorkerHello(BUILD, os.getpid(), self._number))
        for name, listener in list(self._ports.listeners.items()):
            self._send_to_gateway(ListenerHandoff(name), listener.sock)
        self._send_to_gateway(ListenerHandoffComplete())

    def _on_control_channel_event(self, events: int) -> None:
        channel = self._channel
        if channel is None:
            return
        try:
            if events & WRITE:
                channel.flush()
                self._update_channel_event_mask(channel)
            received = channel.receive()
        except ChannelLost:
            self._on_control_channel_lost()
            return
        for message, listener in received:
            self._loop.run_catching_errors(self._handle_control_message, message, listener)

    def _handle_control_message(self, message: Message, listener: socket.socket | None) -> None:
        match message:
            case RouteTableUpdate():
                self._apply_route_table(message)
            case ListenCommand(name=name):
                assert listener is not None, "the channel guarantees a socket"
                self._ports.listen(name, listener)
            case StopListeningCommand(name=name):
                self._ports.unlisten(name)
            case MeshIdentity():
                self._set_mesh_identity(message)
            case TransparentProxyConfig() | AcmeChallengeResponses() | SharedFilePaths() | OverlayNamespacePath():
                self._apply_config_message(message)
            case WorkerCountersRequest():
                self._send_to_gateway(self._collect_counters())
            case HealthRequest():
                unserved, refusing = self._ports.get_failure_reasons_by_route(), self._ports.probe_refusing_tasks()
                self._send_to_gateway(WorkerHealthReport(self._loop.faults, unserved, refusing))
            case TrafficRequest():
                self._send_traffic()
            case KeepRunningCommand() | DrainCommand() | RetireWorkerCommand():
                self._handle_shutdown(message)
            case _:
                self._on_control_channel_lost()

    def _handle_shutdown(self, message: KeepRunningCommand | DrainCommand | RetireWorkerCommand) -> None:
        match message:
            case KeepRunningCommand(within_s=within_s):
                self._absence_s = within_s
            case DrainCommand(within_s=within_s):
                self._drain_and_exit(within_s)
            case RetireWorkerCommand(within_s=within_s):
                self._hand_over_to_new_worker(within_s)
                # This unrequested sample shows the gateway that it can keep requesting this worker's traffic.
                self._send_traffic()

    def _send_traffic(self) -> None:
        samples = self._ports.take_traffic_samples()
        backends = self._ports.list_backends() if samples and not self._ending else ()
        self._send_to_gateway(WorkerTraffic(samples, [target.task_id for target in backends if target.open]))

    def _apply_config_message(
        self, message: TransparentProxyConfig | AcmeChallengeResponses | SharedFilePaths | OverlayNamespacePath
    ) -> None:
        match message:
            case TransparentProxyConfig(mark=mark):
                self._connections.client_mark = mark
            case AcmeChallengeResponses(texts=texts):
                self._connections.static_responses = texts
            case SharedFilePaths():
                self._connections.files = message
            case OverlayNamespacePath(path=path):
                self._connections.namespaces.own = path

    def _set_mesh_identity(self, identity: MeshIdentity) -> None:
        try:
            self._connections.mesh.set_tls_identity(identity)
        except OSError as error:
            sys.stderr.write(f"failed to load the mesh certificate: {error}\n")

    def _apply_route_table(self, table: RouteTableUpdate) -> None:
        ports = self._ports
        named = {route.key for route in table.routes}
        gone = [key for key in ports.list_route_keys() if key not in named] if table.full else table.removed
        with ports.updating_routes():
            for key in gone:
                self._loop.run_catching_errors(ports.unroute, key)
            for route in table.routes:
                run_dir = os.path.dirname(self._path)
                targets = [_build_backend_target(end, route.settings, run_dir) for end in route.endpoints]
                self._loop.run_catching_errors(ports.route, route.key, targets, route.settings, route.scaling)
        if table.full or table.removed_nodes:
            for transport in (self._connections.mesh, self._connections.namespaces):
                transport.cut_off(frozenset(table.removed_nodes))
        self._connections.call_after_draining_dials(partial(self._acknowledge_route_table, table.serial))

    def _acknowledge_route_table(self, serial: int) -> None:
        """Confirm a route table to the gateway.

        At this point, new connections aren't sent to draining tasks, and no connection attempts to them are in
        progress.
        """
        self._serial = serial
        self._report_applied_table()

    def _report_applied_table(self) -> None:
        """Report the applied route table, and keep reporting while draining tasks have connections."""
        counts = self._ports.count_draining_connections()
        self._reported = counts
        self._send_to_gateway(RouteTableApplied(self._serial, counts))
        if not self._reporting and any(counts.values()):
            self._reporting = True
            self._loop.call_later(REPORT_INTERVAL_S, self._report_draining_changes)

    def _report_draining_changes(self) -> None:
        self._reporting = False
        counts = self._ports.count_draining_connections()
        if counts != self._reported:
            self._report_applied_table()
        elif any(counts.values()):
            self._reporting = True
            self._loop.call_later(REPORT_INTERVAL_S, self._report_draining_changes)

    def _collect_counters(self) -> WorkerCounters:
        ports, connections = self._ports, self._connections
        tasks: dict[str, dict[str, int]] = {}
        connects: dict[str, LatencyHistogram] = {}
        responses: dict[str, LatencyHistogram] = {}
        for target in ports.list_backends():
            name = f"{target.task_id}@{target.port_key}"
            connects.setdefault(name, LatencyHistogram()).add(target.connect_latency.sum_and_bucket_counts)
            if any(target.response_latency.counts):
                responses.setdefault(name, LatencyHistogram()).add(target.response_latency.sum_and_bucket_counts)
            numbers = tasks.setdefault(name, {})
            for counter in ("open", "connections", "failures", "ejections", "bytes_in", "bytes_out"):
                numbers[counter] = numbers.get(counter, 0) + getattr(target, counter)
        return WorkerCounters(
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
            {name: latency.sum_and_bucket_counts for name, latency in connects.items()},
            {name: latency.sum_and_bucket_counts for name, latency in responses.items()},
        )

    def _send_to_gateway(self, message: Message, listener: socket.socket | None = None) -> None:
        channel = self._channel
        if channel is None:
            return
        try:
            channel.send(message, listener)
        except ChannelLost:
            return  # Reading from the channel detects the same error, after it handles the remaining messages.
        self._update_channel_event_mask(channel)

    def _update_channel_event_mask(self, channel: WorkerControlChannel) -> None:
        self._loop.set_event_mask(channel.sock.fileno(), READ | WRITE if channel.has_pending_output else READ)

    def _close_control_channel(self) -> None:
        if self._channel is not None:
            self._loop.unwatch_fd(self._channel.sock.fileno())
            self._channel.close()
            self._channel = None

    def _on_control_channel_lost(self) -> None:
        if self._channel is not None:
            self._close_control_channel()
            self._start_orphan_timeout()

    def _start_orphan_timeout(self) -> None:
        """Start waiting for a gateway to connect, with a timeout."""
        if self._orphaned is not None:
            self._orphaned.cancel()
        self._orphan_deadline = self._loop.now + self._absence_s
        self._orphaned = self._loop.call_later(min(ORPHAN_CHECK_S, self._absence_s), self._shut_down_if_orphaned)

    def _shut_down_if_orphaned(self) -> None:
        """Shut down if no gateway has connected in time, or if the control socket was deleted.

        The socket is deleted when the node's state directory is removed.
        """
        left_s = self._orphan_deadline - self._loop.now
        if left_s <= 0 or not self._owns_control_socket():
            self._drain_and_exit(ORPHAN_DRAIN_S)
        else:
            self._orphaned = self._loop.call_later(min(ORPHAN_CHECK_S, left_s), self._shut_down_if_orphaned)

    def _owns_control_socket(self) -> bool:
        try:
            return os.stat(self._path).st_ino == self._inode
        except OSError:
            return False

    def _drain_and_exit(self, within_s: float) -> None:
        if self._stop_accepting(end_listening=True):
            if self._owns_control_socket():
                os.unlink(self._path)
            self._end_at = self._loop.now + within_s
            self._stop_when_drained()

    def _hand_over_to_new_worker(self, within_s: float) -> None:
        """Stop accepting connections, because a new worker is about to take over the control socket's path.

        Open connections are served for at most ``within_s``, and only while a control socket exists at that path.
        """
        if self._stop_accepting(end_listening=False):
            for flow in list(self._connections.flows):
                # Close each connection that relays UDP from another gateway, because new UDP clients would keep
                # arriving over it.
                if isinstance(flow, IncomingUdpTunnel):
                    self._loop.run_catching_errors(flow.close)
            self._end_at = self._loop.now + within_s
            self._loop.call_later(ORPHAN_CHECK_S, self._check_handover_finished)

    def _check_handover_finished(self) -> None:
        if self._connections.flows and self._loop.now < self._end_at and os.path.exists(self._path):
            self._loop.call_later(ORPHAN_CHECK_S, self._check_handover_finished)
        else:
            self._end_at = min(self._end_at, self._loop.now + ORPHAN_DRAIN_S)
            self._stop_when_drained()

    def _stop_accepting(self, *, end_listening: bool) -> bool:
        """Stop accepting connections. Return False if the worker had already stopped."""
        if self._ending:
            return False
        self._ending = self._connections.is_stopping = True
        self._ports.end(listening=end_listening)
        for flow in self._connections.flows:
            self._loop.run_catching_errors(flow.announce_shutdown)
        self._loop.unwatch_fd(self._control_socket.fileno())
        self._control_socket.close()
        return True

    def _stop_when_drained(self) -> None:
        """Close idle connections, and stop the worker when no connections are left or the deadline has passed."""
        for flow in list(self._connections.flows):
            moved, sweeps = self._idle_sweeps.get(flow, (-1, 0))
            self._idle_sweeps[flow] = (flow.bytes_transferred, sweeps + 1 if flow.bytes_transferred == moved else 0)
            if self._loop.now >= self._end_at:
                self._loop.run_catching_errors(flow.abort)
            elif self._idle_sweeps[flow][1] >= IDLE_SWEEPS and not (
                isinstance(flow, TcpProxyFlow) and flow.awaits_response
            ):
                self._loop.run_catching_errors(flow.close)
        if self._connections.flows:
            self._loop.call_later(SWEEP_S, self._stop_when_drained)
        else:
            self._close_control_channel()
            if self._connections.access_log is not None:
                self._connections.access_log.close()
            self._loop.stop()


def _build_backend_target(end: BackendEndpoint, settings: PortSettings, run_dir: str) -> BackendTarget:
    return BackendTarget(
        end.task_id,
        end.addr,
        end.port,
        draining=end.draining,
        weight=end.weight,
        local=end.local,
        node_id=end.node_id,
        via=end.via,
        loopback=end.loopback,
        socket_path=end.socket_name and os.path.join(run_dir, end.socket_name),
        forwarded_port=end.entrance,
        is_canary=end.is_canary,
        is_node_down=end.is_node_down,
        is_standby=end.is_standby,
        options=settings.task_options[end.options_index] if settings.task_options else None,
    )


def _raise_connection_limit() -> int:
    """Raise the open file limit to its maximum, and return the number of connections that it allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if hard == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    return max(1, min(CONNECTIONS_MAX, (hard - DESCRIPTORS_RESERVED) // 2))
