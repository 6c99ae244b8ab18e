"""The overlay process, which applies the leader's overlay table to the kernel and attaches local tasks to networks.

The table lists networks, nodes, tasks, and services. Each version of it has an epoch number, which this process
acknowledges to the leader.

Invariants: packets keep flowing without this process and without a leader. The kernel state is never flushed and
rebuilt. An epoch is acknowledged only after the kernel state matches that version of the table.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from swarmbus.kit.bus.api import Context, Listener
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.reconnect import BackOff, send_on_change
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.errors import FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import overlay
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.runtime.host.local_address import own_address
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.wire.chunking import join_stream_parts
from swarmbus.overlay.config import OverlaySettings
from swarmbus.overlay.core.kernel_state import SITE_TUNNEL, KernelState, diff_kernel_states
from swarmbus.overlay.core.known_networks import KnownNetworks, merge_without_removals
from swarmbus.overlay.core.site_health import SiteHealth
from swarmbus.overlay.shell import conntrack, dns_standby, namespaces, site_probes, task_namespaces
from swarmbus.overlay.shell.dns_server import NameServer
from swarmbus.overlay.shell.engine_dns import redirect_engine_dns
from swarmbus.overlay.shell.kernel import KernelNetworking

REFRESH_INTERVAL_S = 5.0
"""How often the kernel state is checked, because other programs may flush the rules."""
TABLE_WAIT_S = 5.0
"""How long a starting task waits for the leader to send the addresses of its peers.

After that, it starts without them.
"""
CRASH_GRACE_S = 300.0
"""How long the standby DNS server runs if the node stopped without announcing a grace period."""


class OverlayApp:
    def __init__(self, settings: OverlaySettings, runtime: AppDependencies) -> None:
        self._settings = settings
        self._runtime = runtime
        self._parent = os.getppid()
        facts = runtime.node.facts
        self._known = KnownNetworks(facts.node_id)
        address = own_address(parse_address(facts.remote_addr).host) if facts.remote_addr else ""
        self._kernel = KernelNetworking(facts.node_id, settings.port, address)
        self._held = KernelState()
        self._site_health = SiteHealth(facts.node_id)
        self._problem = ""
        self._dns_server = NameServer(self._known.find_task_by_address, runtime.rng)
        self._standby: socket.socket | None = None
        """The connection to the standby DNS server, which serves until this process has a table."""
        self._link = ManagerLink(runtime.bus, facts.managers, rng=runtime.rng, takes_turns=True)
        self._owner = TaskOwner("overlay")
        self._stale = asyncio.Event()
        self._reconciled = asyncio.Condition()
        self._leader: Connection | None = None
        self._confirmed = -1
        """The epoch of the current leader's table that has been applied to the kernel, or -1 if there is none.

        It is reset when the leader changes, because epochs from different leaders aren't comparable.
        """
        self._ack_pending = asyncio.Event()
        self._endpoint_changed = asyncio.Event()
        """Set when the tunnel is recreated or the unencrypted device changes, so that other nodes get the new endpoint."""
        self._listener: Listener | None = None
        self._log = Log("overlay")

    async def start(self) -> None:
        """Create the overlay namespace or adopt its existing state, and start serving the agent."""
        if problem := missing_overlay_requirement():
            raise FailedPrecondition(problem)
        try:
            await self._kernel.start()
            for task in await task_namespaces.find_exited_tasks(self._kernel.netns):
                await self._remove_task_namespace(task)
            self._held = await self._kernel.read()
            await asyncio.to_thread(task_namespaces.remove_orphaned_files, self._kernel.netns)
        except (SystemCommandFailed, OSError) as error:
            raise Unavailable(f"this node cannot run overlay networks: {error}") from None
        self._standby = dns_standby.connect_to_standby(self._settings.run_dir)
        table = Table(trusted=True)
        table.on_call(overlay.JOIN, self._handle_join_networks)
        table.on_call(overlay.LEAVE, self._handle_leave_networks)
        table.on_call(overlay.STATUS, self._handle_status)
        self._listener = await self._runtime.bus.listen_local(self._settings.socket("overlay"), table)
        self._log.info(
            "overlay networking started",
            carrier=self._kernel.encapsulation,
            port=self._kernel.port,
            mtu=self._kernel.mtu,
        )

    async def serve(self) -> None:
        self._owner.spawn("kernel", self._reconcile_loop())
        self._owner.spawn("leader", self._watch_leaders())
        self._owner.spawn("facts", self._watch_manager_list())
        self._owner.spawn("sites", self._probe_from_site())
        raise await self._owner.failed()

    async def stop(self) -> None:
        """Stop this process, and remove the node's networks if they are no longer needed.

        The networks stay if tasks or sites use them, or if the supervisor has exited and left the data plane running.
        Connections between overlay namespaces stay open until the data plane closes them, even after the namespace's
        name is removed.
        """
        await self._owner.close()
        await self._link.close()
        if self._listener is not None:
            await self._listener.close()
        # Before the leader's first table arrives, this process may not know its tasks, so also check the kernel state.
        has_tasks = self._known.has_tasks or (self._known.epoch < 0 and self._held.has_tasks)
        if has_tasks and self._known.has_table:
            await self._start_dns_standby()
        await self._dns_server.close()
        if self._standby is not None:
            self._standby.close()
        is_used = has_tasks or await self._keeps_serving_sites()
        if self._listener is not None and not is_used and os.getppid() == self._parent:
            with contextlib.suppress(SystemCommandFailed):
                await self._kernel.remove()

    async def _keeps_serving_sites(self) -> bool:
        """Return whether the tunnel carries the routing mesh, and the data plane outlives this process."""
        if not self._held.is_behind_nat and SITE_TUNNEL not in self._held.routes.values():
            return False
        shutdown = await self._runtime.node.get_shutdown()
        return shutdown is None or shutdown.back_within_s > 0

    async def _probe_from_site(self) -> None:
        while True:
            targets = self._site_health.list_targets(self._known.nodes)
            self._site_health.record_round(await site_probes.probe_namespaces(self._kernel.netns, targets))
            if not targets:
                async with self._reconciled:
                    await self._reconciled.wait_for(lambda: self._held.is_behind_nat)
            await asyncio.sleep(site_probes.INTERVAL_S)

    # -- handing over DNS

    async def _start_dns_standby(self) -> None:
        """Leave a DNS server running, unless the tasks stop with the node."""
        shutdown = await self._runtime.node.get_shutdown()
        state = dns_standby.StandbyState(
            node_id=self._runtime.node.facts.node_id,
            table=self._known.export_table(),
            tasks=tuple(self._known.joined.values()),
            descriptors=self._dns_server.list_descriptors(),
            grace_s=CRASH_GRACE_S if shutdown is None else shutdown.back_within_s,
        )
        if state.grace_s and state.descriptors:
            try:
                await dns_standby.start_standby(self._settings.run_dir, state)
            except OSError as error:
                self._log.error("failed to start temporary DNS server", cause=str(error))

    async def _sync_dns_listeners(self, networks: Iterable[overlay.OverlayNetwork]) -> None:
        if self._standby is not None:
            if not self._known.has_table:
                return
            sockets = await asyncio.to_thread(dns_standby.take_over_sockets, self._standby)
            self._standby = None
            self._dns_server.apply(self._known.names())
            await self._dns_server.adopt_sockets(sockets)
        await self._dns_server.sync_listeners(self._kernel.netns, networks)

    # -- requests from the agent

    async def _handle_join_networks(self, context: Context, request: overlay.JoinNetworks) -> overlay.JoinNetworksReply:
        """Attach a task to its networks, and return when the node has set them up and knows the task's peers."""
        namespace = ""
        if request.makes_namespace:
            try:
                namespace = await task_namespaces.create_task_namespace(
                    request, self._kernel.netns, self._kernel.mtu, self._kernel.host_address
                )
                await self._kernel.connect_namespace_to_host()
                await self._kernel.route_from_node(_get_task_addresses(request))
            except SystemCommandFailed as error:
                raise Unavailable(f"cannot set up the task's network: {error}") from None
        ports = await self._kernel.find_task_bridge_ports(request)
        self._known.add_local_task(request, ports)
        self._stale.set()
        if ports and request.replaces_engine_dns:
            await self._redirect_engine_dns(request)
        addresses, networks = _get_task_addresses(request), [each.network for each in request.networks]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TABLE_WAIT_S), self._reconciled:
                await self._reconciled.wait_for(
                    lambda: (
                        self._known.describe_unavailable(networks)
                        or (
                            self._known.has_task_in_table(request.task_id)
                            and all(each in self._held.routes for each in addresses)
                        )
                    )
                )
        if not all(each in self._held.routes for each in addresses):
            raise Unavailable(
                self._known.describe_unavailable(networks)
                or self._problem
                or "timed out waiting for the overlay network to be configured in the kernel"
            )
        bridges = [await self._kernel.get_bridge(each.network.id) for each in request.networks]
        routers = [one.router for each in request.networks for one in each.network.subnets]
        return overlay.JoinNetworksReply(
            bridges=tuple(bridges),
            # Prefer an IPv4 name server, because a container engine's embedded DNS server forwards queries only over
            # IPv4.
            name_servers=tuple(sorted(routers, key=lambda router: ":" in router)[:1]),
            namespace=namespace,
        )

    async def _redirect_engine_dns(self, request: overlay.JoinNetworks) -> None:
        """Redirect a container's DNS queries. A failure doesn't fail the task, whose ``resolv.conf`` still works."""
        try:
            await redirect_engine_dns(request)
        except (SystemCommandFailed, OSError) as error:
            if await self._kernel.find_task_bridge_ports(request):  # Otherwise, the container has exited.
                self._log.warning("failed to redirect container DNS queries", task=request.task_id, cause=str(error))

    async def _handle_leave_networks(self, context: Context, request: overlay.LeaveNetworks) -> Empty:
        """Remove a task's network resources and state. The task may have exited before this process started."""
        try:
            await self._remove_task_namespace(request.task_id)
        except SystemCommandFailed as error:
            raise Unavailable(f"cannot remove the task's network: {error}") from None
        if self._known.remove_local_task(request.task_id):
            self._stale.set()
        return Empty()

    async def _remove_task_namespace(self, task: TaskId) -> None:
        removed_addresses = await task_namespaces.remove(task)
        # Keep the routes of addresses that another task uses. A task on a new network with the same subnet may already
        # have the same address.
        taken = {*_get_task_addresses(request) for other, request in self._known.joined.items() if other != task}
        await self._kernel.route_from_node([each for each in removed_addresses if each not in taken], remove=True)

    async def _handle_status(self, context: Context, request: Empty) -> overlay.OverlayStatus:
        peers, keys = await self._kernel.read_tunnel_peers(), self._known.get_peer_public_keys()
        nodes, tasks = self._known.count_nodes_and_tasks()
        in_sites = {each.public_key for each in self._known.nodes.values() if each.site}
        return overlay.OverlayStatus(
            epoch=self._confirmed,
            carrier=self._kernel.encapsulation,
            port=self._kernel.port,
            mtu=self._kernel.mtu,
            underlay_mtu=self._kernel.underlay_mtu,
            networks=tuple(each.name or each.id for each in self._known.networks.values()),
            nodes=nodes,
            tasks=tasks,
            problem=self._problem or self._known.describe_unavailable(self._known.networks.values()),
            peers=tuple(replace(peer, is_behind_nat=key in in_sites) for key, peer in peers.items() if key in keys),
            report=self._site_health.build_report(self._known, peers, self._kernel.port),
        )

    # -- reconciling the kernel state

    async def _reconcile_loop(self) -> None:
        loop = asyncio.get_running_loop()
        refresh_at = loop.time() + REFRESH_INTERVAL_S
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(refresh_at):
                    await self._stale.wait()
            # Check the deadline separately, so that constant cluster changes can't postpone the refresh.
            if loop.time() >= refresh_at:
                await self._check_and_repair_kernel_state()
                refresh_at = loop.time() + REFRESH_INTERVAL_S
            if self._stale.is_set():
                self._stale.clear()
                await self._reconcile()

    async def _reconcile(self) -> None:
        leader, epoch = self._leader, self._known.epoch
        try:
            # Read the kernel state again, because a failed change may have left it different from the recorded state.
            if self._problem:
                self._held = await self._kernel.read()
            wanted = self._compute_desired_state(epoch)
            while not all(
                [await self._try_set_up_network(each) for each in diff_kernel_states(self._held, wanted).new_networks]
            ):
                wanted = self._compute_desired_state(epoch)
            step = diff_kernel_states(self._held, wanted)
            endpoint = self._kernel.endpoint
            if step:
                await self._kernel.apply(step, wanted)
            if self._kernel.endpoint != endpoint:
                self._endpoint_changed.set()
            self._held = wanted
            await self._sync_dns_listeners(wanted.networks.values())
            self._problem = ""
        except (SystemCommandFailed, OSError) as error:
            self._record_failure(error)
            return
        self._dns_server.apply(self._known.names())
        if leader is self._leader:
            self._confirmed = epoch
            self._ack_pending.set()
        async with self._reconciled:
            self._reconciled.notify_all()
        await conntrack.reset_flows_to_former_holders(self._kernel.netns, step.new_holders)
        await conntrack.reset_flows(self._kernel.netns, step.redirected)

    def _compute_desired_state(self, epoch: int) -> KernelState:
        wanted = self._known.compute_desired_kernel_state(self._held)
        return merge_without_removals(wanted, self._held) if epoch < 0 else wanted

    async def _try_set_up_network(self, network: overlay.OverlayNetwork) -> bool:
        """Set up a network on this node, and return whether that succeeded. A failure doesn't block other networks."""
        try:
            await self._kernel.add_network(network)
        except (SystemCommandFailed, OSError) as error:
            if network.id in self._held.networks:
                raise  # Don't remove a network that is already set up, because tasks are using it.
            await self._kernel.remove_network(network)
            if self._known.unavailable.get(network.id) != str(error):
                self._log.error(
                    "failed to set up overlay network", network=network.name or network.id, cause=str(error)
                )
            self._known.unavailable[network.id] = str(error)
            return False
        return True

    async def _retry_unavailable_networks(self) -> None:
        """Retry the networks that couldn't be set up."""
        networks = self._known.networks
        for key in tuple(self._known.unavailable):
            if key not in networks or await self._try_set_up_network(networks[key]):
                del self._known.unavailable[key]
                self._stale.set()

    def _record_failure(self, error: Exception) -> None:
        """Record a failure, so that the kernel state is read again before the next attempt."""
        if self._problem != str(error):
            self._log.error("failed to configure overlay networks", cause=str(error))
        self._problem = str(error)

    async def _check_and_repair_kernel_state(self) -> None:
        if not (self._held.networks or self._held.namespace_address or self._known.unavailable or self._problem):
            return
        try:
            if not self._problem:
                if await self._kernel.is_intact(self._held):
                    await self._sync_dns_listeners(self._held.networks.values())
                    await self._retry_unavailable_networks()
                    return
                self._log.warning("node networks were modified externally, repairing them")
                self._problem = "the node's networks were modified externally"
            if not namespaces.exists(self._kernel.netns):
                # Close the DNS sockets, because they would keep the removed namespace alive.
                await self._dns_server.sync_listeners(self._kernel.netns, ())
            endpoint = self._kernel.endpoint
            await self._kernel.start()
            if self._kernel.endpoint != endpoint:
                self._endpoint_changed.set()
        except (SystemCommandFailed, OSError) as error:
            self._record_failure(error)
            return
        self._stale.set()

    # -- the connection to the leader

    async def _watch_manager_list(self) -> None:
        async for facts in self._runtime.node.changes():
            self._link.set_managers(facts.managers)

    async def _watch_leaders(self) -> None:
        back_off = BackOff()
        while True:
            connection: Connection | None = None
            try:
                connection = await self._link.wait_for_connection()
                self._known.on_leader_changed()
                self._leader, self._confirmed = connection, -1
                self._endpoint_changed.clear()
                async with TaskOwner("leader") as owner:
                    parts = (
                        owner.spawn("end", self._endpoint_changed.wait()),
                        owner.spawn("watch", self._watch_overlay_table(connection)),
                        owner.spawn(
                            "confirm",
                            send_on_change(self._ack_pending, partial(self._confirm_applied_epoch, connection)),
                        ),
                    )
                    done, _ = await asyncio.wait(parts, return_when=asyncio.FIRST_COMPLETED)
                    for task in done:
                        await task
            except SwarmError as error:
                self._log.debug("lost the stream of overlay network updates", cause=str(error))
                if connection is not None:
                    await self._link.report(connection, error)
                if self._known.epoch >= 0:
                    back_off.reset()
                if not isinstance(error, Unavailable):
                    await back_off.wait()

    async def _watch_overlay_table(self, connection: Connection) -> None:
        request = replace(self._kernel.endpoint, in_parts=True)
        async with (
            connection.open(overlay.WATCH, request) as parts,
            contextlib.aclosing(join_stream_parts(parts)) as tables,
        ):
            async for table in tables:
                self._link.record_success()
                self._known.apply(table)
                self._stale.set()
        raise Unavailable("the leader closed the stream of overlay network updates")

    async def _confirm_applied_epoch(self, connection: Connection) -> None:
        """Send the leader the epoch of the table that has been applied to the kernel."""
        if self._confirmed >= 0:
            await connection.call(overlay.ACK, overlay.AckOverlays(epoch=self._confirmed))


def _get_task_addresses(request: overlay.JoinNetworks) -> list[str]:
    return [*each.addresses for each in request.networks]
