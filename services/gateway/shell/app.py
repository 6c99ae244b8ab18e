"""The gateway process, which runs the API listeners for the node's role, and the ingress for published ports.

The ingress runs on every node. It configures the data plane, which consists of the separate worker processes that proxy
traffic.

Invariants:

- A crash of this process doesn't drop any connection on a published port.
- Like the tasks, the data plane keeps running while the node restarts or has lost its supervisor. It stops when the
  tasks stop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from swarmbus import VERSION
from swarmbus.gateway.config import GatewaySettings
from swarmbus.gateway.shell import default_socket, ingress
from swarmbus.gateway.shell.data_plane_routes import localize_route
from swarmbus.gateway.shell.data_plane_workers import Confirmed, DataPlaneWorkerPool
from swarmbus.gateway.shell.dns import DnsServer
from swarmbus.gateway.shell.manager_methods import reject_manager_methods
from swarmbus.gateway.shell.mesh_addresses import MeshAddressFile
from swarmbus.gateway.shell.mesh_certificate import MeshCertificate
from swarmbus.kit.bus.api import Context, Listener
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import control, routes
from swarmbus.kit.messages.control import VersionReply
from swarmbus.kit.messages.logs import ACCESS_LOG
from swarmbus.kit.messages.method import PROTOCOL, Empty
from swarmbus.kit.messages.routes import IngressStatus, Route
from swarmbus.kit.model.networking.exclusive_hostnames import RESERVED_ID_PREFIX
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.host.local_address import find_translated_addresses
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

if TYPE_CHECKING:
    from swarmbus.gateway.shell.discovery import DiscoveryServer
    from swarmbus.gateway.shell.manager_listeners import ManagerListeners


class GatewayApp:
    def __init__(
        self,
        settings: GatewaySettings,
        runtime: AppDependencies,
        *,
        make_plane: Callable[[Confirmed], ingress.DataPlaneInterface] | None = None,
    ) -> None:
        """``make_plane`` creates a substitute for the data plane, so that the app can run without worker processes."""
        self._settings = settings
        self._runtime = runtime
        self._owner = TaskOwner("gateway")
        self._dns = DnsServer(self._list_published_routes, runtime.rng)
        facts = runtime.node.facts
        advertised = parse_address(facts.remote_addr).host if facts.remote_addr and make_plane is None else ""
        translated = find_translated_addresses(advertised)
        self._ingress = ingress.IngressController(
            self._on_route_table_change,
            self._mesh_port,
            self._get_kernel_forwarding_status,
            self._get_data_plane_health,
            serves_discovery=bool(settings.listen_discovery or settings.listen_dns),
            external_ports=self._list_external_ports,
            host=settings.ingress_host,
            localize=lambda route: localize_route(route, facts.node_id, translated),
        )
        self._mesh: MeshCertificate | None = None
        self._mesh_addresses: MeshAddressFile | None = None
        self._discovery: DiscoveryServer | None = None
        self._plane = (make_plane or self._create_data_plane)(self._ingress.on_route_table_applied)
        self._ingress.set_data_plane(self._plane)
        self._link = ManagerLink(runtime.bus, runtime.node.facts.managers, rng=runtime.rng, takes_turns=True)
        self._role: Role | None = None
        self._manager: ManagerListeners | None = None
        self._local: list[Listener] = []
        self._log = Log("gateway")

    def _create_data_plane(self, confirmed: Confirmed) -> ingress.DataPlaneInterface:
        settings, runtime = self._settings, self._runtime
        facts = runtime.node.facts
        plane = DataPlaneWorkerPool(
            settings.run_dir,
            settings.ingress_host,
            workers=settings.worker_count,
            orphan_s=settings.plane_orphan_s,
            clock=runtime.clock,
            confirmed=confirmed,
            node_id=facts.node_id,
            cluster_id=facts.cluster_id,
            mesh_port=settings.mesh_port,
            reserved_ports=settings.reserved_ports,
            on_problems_changed=self._ingress.on_problems_changed,
            on_held_clients=self._ingress.wake.add_held_clients,
            access_log=settings.state_dir / ACCESS_LOG,
        )
        self._mesh = MeshCertificate(settings.run_dir, facts.cluster_id, runtime.clock, plane.set_mesh_identity)
        self._mesh_addresses = MeshAddressFile(settings.run_dir)
        self._ingress.table.mesh_addresses = self._mesh_addresses.load()
        return plane

    def _list_published_routes(self) -> list[Route] | None:
        """Return the routes of the ports that services publish, excluding ports that only redirect or reserve.

        Return None until the first route table arrives. An empty list would report that all services are gone.
        """
        if self._ingress.table.epoch is None:
            return None
        routes = self._ingress.table.routes.values()
        return [
            each for each in routes if not each.redirect_port and not each.service_id.startswith(RESERVED_ID_PREFIX)
        ]

    def _list_external_ports(self) -> tuple[str, ...]:
        return self._plane.list_external_ports() if isinstance(self._plane, DataPlaneWorkerPool) else ()

    def _mesh_port(self) -> int:
        return self._plane.mesh_port if isinstance(self._plane, DataPlaneWorkerPool) else 0

    def _get_kernel_forwarding_status(self) -> ingress.KernelForwardingStatus:
        if not isinstance(self._plane, DataPlaneWorkerPool):
            return ingress.KernelForwardingStatus()
        plane = self._plane
        return ingress.KernelForwardingStatus(
            plane.nftables_data_plane.ports, plane.nftables_data_plane.failure or plane.names.failure
        )

    def _get_data_plane_health(self) -> ingress.DataPlaneHealth:
        if not isinstance(self._plane, DataPlaneWorkerPool):
            return ingress.DataPlaneHealth()
        return ingress.DataPlaneHealth(self._plane.problems.found, self._plane.problems.workers_lost)

    async def start(self) -> None:
        plane = self._owner.spawn("plane", self._plane.start())
        await self._open_listeners(self._runtime.node.facts.role)
        await plane
        if self._settings.listen_discovery:
            from swarmbus.gateway.shell.discovery import DiscoveryServer  # noqa: PLC0415 - imported on demand, because few nodes run a discovery server

            self._discovery = DiscoveryServer(self._list_published_routes, self._ingress.status)
            await self._discovery.open(*parse_address(self._settings.listen_discovery, path="listen-discovery"))
        if self._settings.listen_dns:
            await self._dns.open(*parse_address(self._settings.listen_dns, path="listen-dns"))
        self._owner.spawn("ingress", self._ingress.run(self._link))
        self._owner.spawn("facts", self._watch_node_info())
        if self._settings.claim_well_known_socket:
            self._owner.spawn(
                "well-known",
                default_socket.maintain_default_symlink(
                    self._settings.control_socket, is_open=lambda: bool(self._local)
                ),
            )
        if self._mesh is not None:
            self._owner.spawn("mesh", self._mesh.run_renewal_loop(self._link))

    async def serve(self) -> None:
        """Wait until any component fails, and raise its exception."""
        failures = [
            self._owner.spawn("own-failure", self._owner.failed()),
            self._owner.spawn("plane-failure", self._plane.wait_for_failure()),
        ]
        done, _ = await asyncio.wait(failures, return_when=asyncio.FIRST_COMPLETED)
        raise done.pop().result()

    async def stop(self) -> None:
        """Close the listeners, and stop the data plane unless the node is going to restart."""
        shutdown = await self._runtime.node.get_shutdown()
        await self._owner.close()
        if self._discovery is not None:
            await self._discovery.close()
        await self._dns.close()
        await self._link.close()
        await self._close_listeners()
        if shutdown is not None and not shutdown.back_within_s:
            await self._plane.drain(self._settings.plane_drain_s)
        else:
            back_within_s = shutdown.back_within_s if shutdown else 0.0
            self._log.info(
                "gateway is stopping; its proxy worker processes keep serving published ports",
                alone_s=back_within_s or self._settings.plane_orphan_s,
            )
            await self._plane.detach(back_within_s)

    async def _watch_node_info(self) -> None:
        serial = self._runtime.node.facts.identity_serial
        async for facts in self._runtime.node.changes():
            self._link.set_managers(facts.managers)
            if self._mesh is not None and facts.identity_serial != serial:
                self._mesh.request_renewal()
            serial = facts.identity_serial
            if facts.role is not self._role:
                await self._close_listeners()
                await self._open_listeners(facts.role)
            elif self._manager is not None:
                self._manager.refresh_join_info()

    async def _open_listeners(self, role: Role) -> None:
        """Open the API listeners for a node role.

        The sockets for users open last, because a user can call any method as soon as they are open.
        """
        self._role = role
        local_table = Table(trusted=True)
        if role is Role.MANAGER:
            from swarmbus.gateway.core.authorization.calls import ListenerKind  # noqa: PLC0415 - a worker never authorizes requests
            from swarmbus.gateway.shell.api_listeners import open_to_users  # noqa: PLC0415
            from swarmbus.gateway.shell.manager_listeners import ManagerListeners  # noqa: PLC0415

            manager = self._manager = ManagerListeners(self._settings, self._runtime)
            manager.revoke_public_keys(self._ingress.table.revoked)
            remote = Table(introduce=manager.authenticate_user)
            manager.create_request_authorizer(ListenerKind.REMOTE).register_forwarded_methods(remote)
            remote.on_call(open_to_users(control.VERSION), self._handle_version_request)
            manager.create_request_authorizer(ListenerKind.REMOTE).register_local_method(
                remote, routes.STATUS, self._ingress.status
            )
            await manager.open(remote)
            self._owner.spawn("manager-failure", _propagate_failure(manager))
            manager.create_request_authorizer(ListenerKind.LOCAL).register_forwarded_methods(local_table)
            manager.create_request_authorizer(ListenerKind.LOCAL).register_local_method(
                local_table, routes.STATUS, self._ingress.status
            )
            local_table.on_call(control.VERSION, self._handle_version_request)
        else:
            reject_manager_methods(local_table, self._manager_addresses)
            local_table.on_call(routes.STATUS, self._handle_ingress_status)
        bus = self._runtime.bus
        self._local = [
            await bus.listen_local(self._settings.socket("gateway"), local_table),
            await bus.listen_local(self._settings.control_socket, local_table, keeper=self._settings.socket("keeper")),
        ]
        if self._settings.claim_well_known_socket:
            default_socket.claim_default_symlink(self._settings.control_socket)

    async def _close_listeners(self) -> None:
        default_socket.remove_default_symlink(self._settings.control_socket)
        for listener in self._local:
            await listener.close()
        self._local = []
        if self._manager is not None:
            await self._manager.close()
            self._manager = None

    def _on_route_table_change(self, keys: frozenset[bytes]) -> None:
        """Handle a route table change. ``keys`` are the public keys of removed nodes."""
        self._dns.rebuild_zone()
        if self._mesh_addresses is not None:
            self._mesh_addresses.save_if_changed(self._ingress.table.mesh_addresses)
        if self._manager is not None:
            self._manager.revoke_public_keys(keys)

    def _manager_addresses(self) -> tuple[str, ...]:
        return tuple(manager.addr for manager in self._runtime.node.facts.managers)

    async def _handle_ingress_status(self, context: Context, request: Empty) -> IngressStatus:
        return await self._ingress.status()

    async def _handle_version_request(self, context: Context, request: Empty) -> VersionReply:
        own, now = self._runtime.node.facts.node_id, self._runtime.clock.wall()
        return VersionReply(version=VERSION, protocol=PROTOCOL, node_id=own, at=now)


async def _propagate_failure(manager: ManagerListeners) -> None:
    raise await manager.failed()
