"""Manages this node's data plane workers, the separate processes that proxy traffic on published ports.

``DataPlaneWorkerPool`` sends each worker the route table and its listening sockets, and collects the workers' confirmations.
The gateway app creates it, and the ingress uses it. Workers that an earlier gateway left running are adopted.

Invariants:

- There is one listener per port and worker. The gateway keeps it open while the worker is replaced, so that new clients
  wait instead of being rejected.
- A port that can't be opened doesn't affect other ports, and is retried.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import resource
import socket
from collections.abc import Callable, Sequence
from pathlib import Path

from swarmbus.gateway.core.load_balancing import nftables_rules
from swarmbus.gateway.core.load_balancing.route_table import RouteTableChange
from swarmbus.gateway.plane import messages
from swarmbus.gateway.plane.channel import WorkerControlChannel
from swarmbus.gateway.plane.messages import MESH
from swarmbus.gateway.shell import data_plane_process
from swarmbus.gateway.shell.acme_tls_alpn import build_challenge_responses
from swarmbus.gateway.shell.data_plane_routes import find_task_with_port, get_local_task_ports, to_data_plane_route
from swarmbus.gateway.shell.listeners import (
    ADDRESS_UNAVAILABLE_ERRORS,
    BindAddress,
    create_listening_socket,
    get_bind_addresses,
    resolve_host,
)
from swarmbus.gateway.shell.nftables_data_plane import NftablesDataPlane
from swarmbus.gateway.shell.port_problems import PortProblemTracker
from swarmbus.gateway.shell.shared_ports import ShareablePortCache
from swarmbus.gateway.shell.traffic_reports import TrafficCollector
from swarmbus.gateway.shell.transparent_proxy import TransparentProxyRules
from swarmbus.gateway.shell.tunnel_listener import TunnelListener
from swarmbus.gateway.shell.worker_link import SILENT_S, WorkerLink
from swarmbus.kit.messages.logs import ACCESS_LOG
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.host.address_monitor import ADDRESSES, monitor_addresses
from swarmbus.kit.runtime.host.overlay_support import overlay_namespace_path
from swarmbus.kit.runtime.host.port_owners import describe_port_owner
from swarmbus.kit.runtime.host.processes import wait_for_exit
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

BIND_RETRY_S = 1.0
BIND_RETRY_MAX_S = 30.0
COUNTS_WAIT_S = 1.0
OWNER_LOOKUPS_MAX = 8
TAKEN = "another program listens there"
OWN = "the port is reserved for the node itself"
ASSIGNED = "the port is assigned to a task on this node: publish a port outside 20000-29999"
TOO_MANY_PORTS = "the node has reached its limit of published ports: publish fewer ports, or raise its open file limit"
KILL_GRACE_S = 5.0
"""The extra time after the drain period before a worker that hasn't exited is killed."""

Confirmed = Callable[[int, dict[str, int]], None]


class DataPlaneWorkerPool:
    def __init__(
        self,
        run_dir: Path,
        host: str,
        *,
        workers: int,
        orphan_s: float,
        clock: Clock,
        confirmed: Confirmed,
        node_id: str,
        cluster_id: str,
        mesh_port: int,
        reserved_ports: frozenset[str] = frozenset(),
        on_problems_changed: Callable[[], None] = lambda: None,
        on_held_clients: Callable[[messages.HeldClientsReport], None],
        silent_s: float = SILENT_S,
        access_log: Path | None,
    ) -> None:
        """Prepare to manage ``workers`` worker processes.

        - ``confirmed`` is called when every worker has applied a route table update, and when the connection counts of
          draining tasks change.
        - ``on_problems_changed`` is called when ``problems`` changes.
        - ``on_held_clients`` is called while clients wait for a service that can scale to zero.
        - A worker that doesn't respond for ``silent_s`` is replaced.
        - ``host`` is the address or hostname to bind for ports that specify no addresses.
        - ``access_log`` defaults to a file in ``run_dir``.
        - ``reserved_ports`` (such as ``4242/tcp``) are never opened for services, because the node may be about to bind
          them.
        """
        self._clock, self._node_id = clock, node_id
        self._host = host = resolve_host(host)
        self._shared, self._tunnel = ShareablePortCache(cluster_id), TunnelListener(node_id)
        self._reserved_ports, self._task_ports = reserved_ports, frozenset[str]()
        self._identity: messages.MeshIdentity | None = None
        self.mesh_port = mesh_port
        """The port that other gateways connect to. 0 selects a free port, which is known once all workers are ready."""
        self._links = [
            WorkerLink(run_dir, number, self, orphan_s=orphan_s, silent_s=silent_s) for number in range(workers)
        ]
        self._confirmed, self._on_held_clients = confirmed, on_held_clients
        self._listeners: dict[tuple[str, int], socket.socket] = {}
        self.listeners_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2
        """Half of the open file limit. The rest is reserved for API connections, so that the node stays reachable."""
        self._sent_listeners: list[set[str]] = [set() for _ in self._links]
        """The names of the listeners that each worker has."""
        self._routes: dict[str, Route] | None = None
        """The current routes, or None until the first route table arrives.

        Until then, a worker that an earlier gateway started keeps its existing routes.
        """
        self._removed_nodes: list[str] = []
        self._files = messages.SharedFilePaths(str(run_dir / "client-rates"), str(access_log or run_dir / ACCESS_LOG))
        self._static_responses: dict[str, str] = {}
        """The ACME challenge responses that workers serve directly, by path or hostname."""
        self._epoch = 0
        """The leader's number for the route table. Each leader restarts the numbering, so workers get ``_serial``."""
        self._serial = int(clock.monotonic() * 1000)
        """The sequence number of the route table that is sent to workers.

        It starts above any number that an earlier gateway sent to a worker that is still running.
        """
        self._applied: dict[int, messages.RouteTableApplied] = {}
        self._counts: dict[int, asyncio.Future[messages.WorkerCounters]] = {}
        self._traffic = TrafficCollector(self._links)
        self._owner = TaskOwner("plane")
        self._kernel = NftablesDataPlane(node_id, self._acknowledge_table_if_applied)
        self._names = TransparentProxyRules(node_id, self._send_firewall_mark)
        self._has_mesh = False
        """Whether the port for connections from other gateways has been opened.

        It is opened only after this gateway has connected to all workers that an earlier gateway left running.
        """
        self._is_running = False
        """Whether the workers were started, which the first published port or connection from a gateway triggers."""
        self._bind_retry: asyncio.TimerHandle | None = None
        self._bind_retry_s = BIND_RETRY_S
        self._log = Log("plane")
        self.closed_ports: dict[str, str] = {}
        self.problems = PortProblemTracker(clock, on_problems_changed, node_id)

    async def start(self, timeout_s: float = 10.0) -> None:
        self._kernel.start()
        self._names.start()
        self._owner.spawn("kernel-failure", _propagate_failure(self._kernel))
        self._owner.spawn("names-failure", _propagate_failure(self._names))
        self._owner.spawn("addresses", self._watch_host_addresses())
        if any(link.path.exists() for link in self._links):
            self._start_workers()
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*(link.has_listeners.wait() for link in self._links))
            if not all(link.up.is_set() for link in self._links):  # Fail now, so that the upgrade is rolled back.
                await data_plane_process.check_worker_imports(timeout_s)
        self._open_mesh_listeners()
        if not self._is_running:
            for listener in self._listeners.values():
                asyncio.get_running_loop().add_reader(listener.fileno(), self._start_workers)

    def _start_workers(self) -> None:
        self._unwatch_listeners()
        self._is_running = True
        for number, link in enumerate(self._links):
            self._owner.spawn(f"worker-{number}", link.supervise())

    def _unwatch_listeners(self) -> None:
        for listener in self._listeners.values():
            asyncio.get_running_loop().remove_reader(listener.fileno())

    async def wait_for_failure(self) -> BaseException:
        return await self._owner.failed()

    def apply(self, change: RouteTableChange) -> None:
        if change.full or self._routes is None:
            self._routes = {}
        for key in change.removed:
            self._routes.pop(key, None)
        self._routes.update((route.key, route) for route in change.routes)
        if change.full or change.removed_nodes:
            self._removed_nodes = list(change.removed_nodes)
        self._epoch = change.epoch
        self._serial += 1
        self._task_ports = get_local_task_ports(self._routes.values(), self._node_id)
        if not self._tunnel.address and self._tunnel.learn_address(change.routes):
            self._owner.spawn("tunnel", self._watch_overlay_namespace())
        self._close_unrouted_ports()
        table = messages.RouteTableUpdate(
            self._serial,
            change.full,
            [to_data_plane_route(route, self._node_id, len(self._links)) for route in change.routes],
            list(change.removed),
            list(change.removed_nodes),
        )
        if change.static_responses is not None:
            self._static_responses = build_challenge_responses(change.static_responses, self._clock.wall())
        for link in self._links:
            if change.static_responses is not None:
                link.send(messages.AcmeChallengeResponses(self._static_responses))
            link.send(table)
        if self._routes and not self._is_running:
            self._start_workers()
        options = (*(route.task_options or (route.ingress,)) for route in self._routes.values())
        self._names.set_required(any(each.transparent for each in options))
        self._open_routed_ports()

    def set_mesh_identity(self, identity: messages.MeshIdentity) -> None:
        """Set the certificates that authenticate this node to other gateways."""
        self._identity = identity
        for link in self._links:
            link.send(identity)

    async def collect_counters(self) -> list[messages.WorkerCounters]:
        if not self._is_running:
            return []
        futures = []
        for number, link in enumerate(self._links):
            futures.append(self._counts.setdefault(number, asyncio.get_running_loop().create_future()))
            link.send(messages.WorkerCountersRequest())
        done, _ = await asyncio.wait(futures, timeout=COUNTS_WAIT_S)
        return [future.result() for future in futures if future in done]

    async def collect_traffic(self) -> list[messages.WorkerTraffic] | None:
        return await self._traffic.collect()

    async def drain(self, within_s: float) -> None:
        """Stop the data plane. Workers stop accepting, give open connections this long to finish, and then exit."""
        await self._kernel.close(remove=True)
        await self._names.close()
        workers = [(link.path, link.pid) for link in self._links if link.pid]
        for link in self._links:
            link.send(messages.DrainCommand(within_s))
        await self._release_resources()
        ended = await asyncio.gather(*(wait_for_exit(pid, timeout_s=within_s + KILL_GRACE_S) for _, pid in workers))
        for (path, pid), has_exited in zip(workers, ended, strict=True):
            if not has_exited:
                self._log.warning("killing data plane worker that did not exit after the drain period", plane_pid=pid)
                data_plane_process.kill_worker(path, pid)
        await self._names.remove_rules()

    async def detach(self, back_within_s: float = 0.0) -> None:
        """Leave the workers running and the kernel rules in place until the next gateway starts."""
        if back_within_s:
            for link in self._links:
                link.send(messages.KeepRunningCommand(back_within_s))
        await self._kernel.close(remove=False)
        await self._names.close()
        await self._release_resources()

    @property
    def _mesh_listener_name(self) -> str:
        return f"{MESH}@{self._host}"

    # -- callbacks from workers

    def on_listener_received(self, number: int, name: str, listener: socket.socket) -> None:
        """Store a listening socket received from a worker that was already running, unless it is a duplicate."""
        if (name, number) in self._listeners:
            listener.close()
        else:
            self._listeners[name, number] = listener

    def on_worker_connected(self, number: int, held: frozenset[str]) -> None:
        """Configure a newly connected worker.

        The route table is sent before the listeners that the worker lacks, so that it accepts no clients before it has
        routes.
        """
        self._sent_listeners[number] = set(held)
        self._links[number].send(self._files)
        self._links[number].send(messages.OverlayNamespacePath(overlay_namespace_path(self._node_id)))
        if self._identity is not None:
            self._links[number].send(self._identity)
        if self._names.mark:
            self._links[number].send(messages.TransparentProxyConfig(self._names.mark))
        if self._routes is not None:
            routes = [to_data_plane_route(route, self._node_id, len(self._links)) for route in self._routes.values()]
            self._close_unrouted_ports()
            self._links[number].send(messages.AcmeChallengeResponses(self._static_responses))
            self._links[number].send(messages.RouteTableUpdate(self._serial, True, routes, [], self._removed_nodes))
            self._open_routed_ports()
        if self._has_mesh:
            self._open_mesh_listeners()

    def has_routes(self) -> bool:
        return self._routes is not None

    def on_worker_message(self, number: int, message: messages.Message) -> None:
        match message:
            case messages.RouteTableApplied():
                self._applied[number] = message
                if self.problems.has_unserved_routes(number):  # The table may have removed the task that failed.
                    self._links[number].send(messages.HealthRequest())
                self._acknowledge_table_if_applied()
            case messages.WorkerCounters():
                future = self._counts.pop(number, None)
                if future is not None and not future.done():
                    future.set_result(message)
            case messages.WorkerTraffic():
                self._traffic.on_reply(number, message)
            case messages.HeldClientsReport():
                self._on_held_clients(message)
            case messages.WorkerHealthReport():
                if faults := self.problems.apply(number, message):
                    log_lines = data_plane_process.last_log_lines(self._links[number].path)
                    self._log.error(
                        "proxied connections dropped because of an internal error", count=faults, last_words=log_lines
                    )
                self._refresh_port_problems()
            case _:
                self._log.warning("unexpected message from data plane worker", kind=type(message).__name__)

    def on_worker_retired(self, channel: WorkerControlChannel) -> None:
        self._traffic.add_retired_worker(channel)

    def on_worker_lost(self, number: int, why: str) -> None:
        self._traffic.stop_awaiting(number)
        self.problems.on_worker_lost(number, why)
        self._refresh_port_problems()

    def _refresh_port_problems(self) -> None:
        self.problems.refresh((self._routes or {}).values(), self.closed_ports)

    def _send_firewall_mark(self) -> None:
        for link in self._links:
            link.send(messages.TransparentProxyConfig(self._names.mark))

    def _acknowledge_table_if_applied(self) -> None:
        """Call ``confirmed`` if every worker and the kernel have applied the latest route table."""
        current = [applied.draining for applied in self._applied.values() if applied.serial == self._serial]
        workers = len(self._links) if self._is_running else 0
        if len(current) == workers and self._kernel.serial == self._serial and self._routes is not None:
            self._confirmed(self._epoch, _sum_counters([*current, self._kernel.get_draining_tasks()]))

    @property
    def nftables_data_plane(self) -> NftablesDataPlane:
        return self._kernel

    @property
    def names(self) -> TransparentProxyRules:
        """The transparent proxy state, which determines whether tasks see their clients' addresses."""
        return self._names

    # -- listeners

    def _close_unrouted_ports(self) -> None:
        """Close the listeners of ports that left the route table. This happens before the workers confirm the table."""
        assert self._routes is not None, "there is a table"
        wanted = {
            address.name(route.port_key) for route in self._routes.values() for address in self._bind_addresses(route)
        }
        wanted |= {self._mesh_listener_name, self._tunnel.read_name()}
        for name, number in [key for key in self._listeners if key[0] not in wanted]:
            self._links[number].send(messages.StopListeningCommand(name))
            self._sent_listeners[number].discard(name)
            self._listeners.pop((name, number)).close()

    def _open_routed_ports(self) -> None:
        """Open the ports in the route table that aren't open yet. The workers must already have their routes."""
        assert self._routes is not None, "there is a table"
        self._shared.invalidate()
        self._open_tunnel_listeners()
        failures: dict[str, str] = {}
        for route in self._routes.values():
            failure = self._open_port_listeners(route)
            if failure in {TAKEN, ASSIGNED}:
                failure = self._describe_taken_port(route, failure, len(failures))
            if failure:
                failures[route.port_key] = failure
                if self.closed_ports.get(route.port_key) != failure:
                    self._log.warning(
                        "failed to open published port", port=route.port_key, service=route.service_name, cause=failure
                    )
        for key in self.closed_ports.keys() - failures.keys():
            self._log.info("published port opened after retry", port=key)
        self.closed_ports = failures
        opened = {
            route.port_key: [
                address.host
                for address in self._bind_addresses(route)
                if (address.name(route.port_key), 0) in self._listeners
            ]
            for route in nftables_rules.filter_nftables_routes(self._routes.values())
        }
        self._kernel.apply(self._serial, list(self._routes.values()), opened)
        self._refresh_port_problems()
        self._schedule_bind_retry(
            any(route.protocol is not Protocol.SCTP for route in self._routes.values() if route.port_key in failures)
        )

    def list_external_ports(self) -> tuple[str, ...]:
        """Return the published ports that have a listener on an address other than loopback."""
        keys = (
            route.port_key
            for route in (self._routes or {}).values()
            for address in self._bind_addresses(route)
            if (address.name(route.port_key), 0) in self._listeners and not address.host.startswith(("127.", "::1"))
        )
        return tuple(dict.fromkeys(keys))

    def _bind_addresses(self, route: Route) -> Sequence[BindAddress]:
        return () if self._get_port_reserved_reason(route) else get_bind_addresses(route, self._host, self._node_id)

    def _get_port_reserved_reason(self, route: Route) -> str:
        """Return the reason that this node must not open a published port, or an empty string."""
        is_mesh = route.protocol is Protocol.TCP and route.published_port == self.mesh_port
        if is_mesh or route.port_key in self._reserved_ports:
            return OWN
        return ASSIGNED if route.port_key in self._task_ports else ""

    def _open_port_listeners(self, route: Route) -> str:
        """Open a port's missing listeners. Return the reason for a failure, or an empty string."""
        if route.protocol is Protocol.SCTP:
            return "the data plane does not support sctp"
        if reason := self._get_port_reserved_reason(route):
            return reason
        for address in self._bind_addresses(route):
            name = address.name(route.port_key)
            for number in range(len(self._links)):
                if (name, number) not in self._listeners:
                    if len(self._listeners) >= self.listeners_max:
                        return TOO_MANY_PORTS
                    try:
                        self._listeners[name, number] = self._create_listener(route, address)
                    except OSError as error:
                        if address.is_optional and error.errno in ADDRESS_UNAVAILABLE_ERRORS:
                            break
                        return TAKEN if error.errno == errno.EADDRINUSE else error.strerror or str(error)
                self._send_listener(name, number)
        return ""

    def _send_listener(self, name: str, number: int) -> None:
        if name not in self._sent_listeners[number]:
            self._sent_listeners[number].add(name)
            self._links[number].send(messages.ListenCommand(name), self._listeners[name, number])

    def _create_listener(self, route: Route, address: BindAddress) -> socket.socket:
        """Create a listener whose port is shared only with other workers and with other nodes of this cluster.

        Raises OSError if any other process uses the port.
        """
        port, name = route.published_port, address.name(route.port_key)
        if not any((name, number) in self._listeners for number in range(len(self._links))):
            try:
                return create_listening_socket(address.host, port, route.protocol, is_first=True)
            except OSError as error:
                if error.errno != errno.EADDRINUSE or route.port_key not in self._shared:
                    raise
        return create_listening_socket(address.host, port, route.protocol)

    def _describe_taken_port(self, route: Route, failure: str, earlier_failures: int) -> str:
        """Name the task or program that has a port. That scans all routes or processes, so only a few are named."""
        if earlier_failures >= OWNER_LOOKUPS_MAX:
            return failure
        # Omit the task's service, because the users of other stacks can read this text.
        if task := find_task_with_port((self._routes or {}).values(), route, self._node_id):
            return f"{ASSIGNED}, or replace task {task} by running `swarmctl service update --force` for its service"
        known = self.closed_ports.get(route.port_key, "")
        if failure == ASSIGNED or known.startswith(TAKEN):
            return known if failure == TAKEN else failure
        holder = describe_port_owner(route.published_port, route.protocol.value)
        return f"{TAKEN}: {holder}" if holder else TAKEN

    def _open_mesh_listeners(self) -> None:
        """Open each worker's listener for connections from other gateways. All of them use the same port."""
        self._has_mesh = True
        for number in range(len(self._links)):
            name = self._mesh_listener_name
            if (name, number) not in self._listeners:
                try:
                    self._listeners[name, number] = self._create_mesh_listener()
                except OSError as error:
                    self._log.error("failed to open the routing mesh port", port=self.mesh_port, cause=str(error))
                    return
            self.mesh_port = self._listeners[name, number].getsockname()[1]
            self._send_listener(name, number)

    def _open_tunnel_listeners(self) -> None:
        name = self._tunnel.read_name()
        with contextlib.suppress(OSError):
            for number in range(len(self._links)) if name else ():
                if (name, number) not in self._listeners:
                    self._listeners[name, number] = self._tunnel.create_socket()
                self._send_listener(name, number)

    async def _watch_overlay_namespace(self) -> None:
        """Listen in the current namespace. A listener would keep a removed one alive, along with its UDP port."""
        while True:
            await asyncio.sleep(BIND_RETRY_S)
            if (self._tunnel.read_name(), len(self._links) - 1) not in self._listeners:
                self._close_unrouted_ports()
                self._open_tunnel_listeners()

    def _create_mesh_listener(self) -> socket.socket:
        """Create a worker's listener for other gateways, on the same port as the other workers.

        If the configured port is in use, the first worker takes a free port instead.
        """
        others = [listener for (name, _), listener in self._listeners.items() if name == self._mesh_listener_name]
        port = others[0].getsockname()[1] if others else self.mesh_port
        try:
            return create_listening_socket(self._host, port, Protocol.TCP, dual_stack=True, is_first=not others)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or others:
                raise
        listener = create_listening_socket(self._host, 0, Protocol.TCP, dual_stack=True, is_first=True)
        self._log.warning(
            "routing mesh port is in use, using another port", port=port, instead=listener.getsockname()[1]
        )
        return listener

    async def _watch_host_addresses(self) -> None:
        """Open ports as soon as their addresses are assigned to this host, for example by keepalived."""
        # If address changes can't be monitored, the ports are opened when the next route table arrives.
        with contextlib.suppress(OSError), monitor_addresses(ADDRESSES) as wait_for_change:
            while True:
                await wait_for_change()
                if any(route.ingress.addresses for route in (self._routes or {}).values()):
                    self._open_routed_ports()

    def _schedule_bind_retry(self, needed: bool) -> None:
        """Start or cancel the single retry timer for ports that couldn't be opened."""
        if not needed:
            self._bind_retry_s = BIND_RETRY_S
            if self._bind_retry is not None:
                self._bind_retry.cancel()
                self._bind_retry = None
        elif self._bind_retry is None:
            self._bind_retry = asyncio.get_running_loop().call_later(self._bind_retry_s, self._on_bind_retry)
            self._bind_retry_s = min(BIND_RETRY_MAX_S, 2 * self._bind_retry_s)

    def _on_bind_retry(self) -> None:
        self._bind_retry = None
        self._shared.invalidate(include_foreign=True)
        self._open_routed_ports()

    async def _release_resources(self) -> None:
        self._schedule_bind_retry(False)
        await self._owner.close()
        self._traffic.close()
        self._unwatch_listeners()
        for listener in self._listeners.values():
            listener.close()
        self._listeners.clear()


async def _propagate_failure(part: NftablesDataPlane | TransparentProxyRules) -> None:
    raise await part.failed()


def _sum_counters(counts: list[dict[str, int]]) -> dict[str, int]:
    total: dict[str, int] = {}
    for each in counts:
        for name, count in each.items():
            total[name] = total.get(name, 0) + count
    return total
