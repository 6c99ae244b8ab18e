"""Builds the route table, which lists the backend tasks of each published port. It is streamed to every gateway.

A backend is a RUNNING task that reported the port. A backend is marked as draining if its task is being stopped. It is
also marked as draining if its node is stopping or restarting, as long as other backends are available. The route of
a service that is scaled to zero stays in the table without backends, so that gateways can hold its clients.

A port for one slot or for the lease holder follows the rules in ``single_backends.py`` instead. A task that a
deployment holds is omitted (see ``held_tasks.py``).

Invariants:

- The table's version number, called its epoch, increases by one with each published change.
- A reader that starts with a full table and applies every change has the current table.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from itertools import chain

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.allocator.app_ports import LOOPBACK
from swarmbus.dispatcher.core.base.pacing import ACKS_PER_S, LARGE_CLUSTER_NODES
from swarmbus.dispatcher.core.leases.stored import get_leased_service_id
from swarmbus.dispatcher.core.local_volumes.app_directories import HOLD_S, holds_clients
from swarmbus.dispatcher.core.permissions.reserved_hostnames import RESERVATIONS, read_reserved_ports
from swarmbus.dispatcher.core.planning.time_slicing import Slices, run_to_completion
from swarmbus.dispatcher.core.routing.acme_routes import build_port_80_routes
from swarmbus.dispatcher.core.routing.addresses import is_routable_address
from swarmbus.dispatcher.core.routing.canary_traffic import CanaryTasks, find_canary_tasks
from swarmbus.dispatcher.core.routing.forwarded_ports import get_forwarded_port
from swarmbus.dispatcher.core.routing.reserved_routes import build_reserved_routes
from swarmbus.dispatcher.core.routing.route_policies import (
    find_version_port,
    find_version_spec,
    get_served_port,
    has_references,
    is_route_using,
    read_current_data,
    with_policy_data,
    with_task_socket,
)
from swarmbus.dispatcher.core.routing.single_backends import list_single_backend
from swarmbus.dispatcher.core.tasks.held_tasks import HeldTasks, list_changed_holds
from swarmbus.kit.messages.routes import FAKE_CONTAINER_PREFIX, Backend, MoreBackends, PortProblem, Route, RouteTable
from swarmbus.kit.model import objects
from swarmbus.kit.model.cluster_specs import ClusterIngressConfig
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import has_process
from swarmbus.kit.model.networking.ingress import get_wake_timeout_s
from swarmbus.kit.model.networking.ip_addresses import overlay_namespace_address
from swarmbus.kit.model.networking.port_coverage import list_foreign_login_headers, without_request_headers
from swarmbus.kit.model.networking.port_policies import (
    get_task_options,
    is_restricted,
    list_access_controls,
)
from swarmbus.kit.model.networking.route_costs import MESH_PORT, PROXY_LABELS, TASK_PORTS, is_listed_for_discovery
from swarmbus.kit.model.networking.sites import is_reached_by_tunnel
from swarmbus.kit.model.specs import IngressConfig, PortConfig
from swarmbus.kit.model.states import NodeState, Protocol, PublishMode, TaskState
from swarmbus.kit.model.text import format_address
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.validation.validate import PORT_MAX
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.leases import is_routed_to_holder
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, get_canary_status, is_asleep
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView, get_task_node, get_task_spec

_encode = msgspec.msgpack.Encoder().encode
_ReportedPorts = dict[tuple[int, str, str | None], objects.PortStatus]
_MANAGERS = ("node.role==manager",)
WEIGHT_MAX = 1000.0
BACKENDS_MAX = 1000
"""The maximum number of backends per table entry. Larger routes are split, if the reader supports that."""
CONFIG_BYTES_MAX = 16 << 20
"""The size limit for the settings of all published ports combined.

A gateway sends these settings to its worker processes in one message of at most 32 MiB, which must also fit 100,000
tasks.
"""
TABLE_FULL_MESSAGE = (
    f"the hostnames, paths, and certificates of all published ports would exceed {CONFIG_BYTES_MAX >> 20} MiB in "
    "total: shorten them, or publish fewer ports"
)


class RouteTableBuilder:
    """Maintains the cluster's routes, and publishes their changes as numbered versions (epochs) of the route table."""

    def __init__(self, view: StoreView, *, is_deferred: bool = False) -> None:
        """Build the first table. With ``is_deferred``, the caller must do that with ``prepare`` and ``refresh``."""
        self._routes: dict[str, Route] = {}
        self._fronts: Mapping[str, Route] = {}
        """The port 80 routes for ACME challenges and HTTPS redirects, and the routes of reserved hostnames.

        Their keys never collide with those of other routes.
        """
        self._reserved: Mapping[str, frozenset[int]] = {}
        self._are_reservations_stale = True
        self._challenges: dict[str, str] = {}
        self._of_service: dict[ServiceId, tuple[str, ...]] = {}
        self._dependent: dict[ServiceId, None] = {}
        """The services with a port that can name other objects."""
        self._sizes: dict[ServiceId, int] = {}
        self._omitted: dict[ServiceId, tuple[str, ...]] = {}
        """The ports of services that don't fit in the table."""
        self._revoked: tuple[objects.RevokedCertificate, ...] = ()
        self._stale: dict[ServiceId, None] = dict.fromkeys(view.services)
        self._prepared: dict[ServiceId, tuple[Route, ...]] = {}
        self._is_cluster_stale = True
        self.nodes_with_new_backends: set[NodeId] = set()
        """The nodes whose tasks the last change added to a route."""
        self.is_urgent = False
        """Whether an ACME server, a node that is stopping, or a client without a task waits for a change."""
        self._mesh_ports: dict[NodeId, int] = {}
        self._services_with_standbys: dict[NodeId, dict[ServiceId, None]] = {}
        """The services whose stopping tasks are standbys until a node's gateway connects."""
        self._mesh_port_counts = Counter[int]()
        self._assumed_mesh_port = MESH_PORT if len(view.nodes) > LARGE_CLUSTER_NODES else 0
        """The port of a large cluster's gateways that haven't connected yet. It is the most common one of the others.

        After a leader change, gateways reconnect over many seconds. Until then, their tasks would be unreachable.
        """
        self._logged: set[ServiceId] = set()
        self._ingress_config = _cluster_ingress_config(view)
        self.epoch = 0
        if not is_deferred:
            self.refresh(view)

    @property
    def is_stale(self) -> bool:
        return bool(self._stale or self._prepared) or self._is_cluster_stale or self._are_reservations_stale

    def on_store_event(self, view: StoreView, event: ObjectChangeEvent) -> None:
        if self._prepared:
            self._stale, self._prepared = dict.fromkeys(self._prepared) | self._stale, {}
        obj, old = event.object, event.old
        if isinstance(obj, objects.Task):
            if obj.service_id in self._of_service:
                self._on_task_change(obj.service_id, old, event.new)
        elif (leased := get_leased_service_id(obj)) is not None:
            if any(route.holder_id is not None for route in self._list_routes(leased)):
                self._stale[leased], self.is_urgent = None, True
        elif isinstance(obj, objects.Service):
            if _service_fields_for_routes(old) != _service_fields_for_routes(event.new):
                self._stale[obj.id] = None
                self._mark_dependent_services_stale(obj)
        elif isinstance(obj, objects.Node):
            self._on_node_change(view, event, obj)
        elif isinstance(obj, objects.Secret | objects.Config):
            self._mark_dependent_services_stale(obj)
            self._stale |= dict.fromkeys(self._omitted)  # They may fit with a smaller version.
        elif RESERVATIONS.get_key(obj):
            self._are_reservations_stale = True
        elif isinstance(obj, objects.Resource):
            self._stale |= dict.fromkeys(list_changed_holds(event))
        elif isinstance(obj, objects.Cluster):
            self._is_cluster_stale = self.is_urgent = True
            if self._ingress_config != _cluster_ingress_config(view):
                self._ingress_config = _cluster_ingress_config(view)
                self._stale |= dict.fromkeys(view.services)

    def _on_task_change(self, service_id: ServiceId, old: object, new: object) -> None:
        if _get_backend_fields(old) == _get_backend_fields(new):
            return
        routes = self._list_routes(service_id)
        is_single = any(route.has_single_backend for route in routes)
        if is_single or _is_running(old) or _is_running(new) or any(route.hold_s for route in routes):
            self._stale[service_id] = None
            self.is_urgent |= is_single or any(route.hold_s and not route.backends for route in routes)

    def set_request_logging(self, service_id: ServiceId, *, is_logged: bool) -> None:
        (self._logged.add if is_logged else self._logged.discard)(service_id)
        self._stale[service_id] = None

    def _list_routes(self, service_id: ServiceId) -> list[Route]:
        return [self._routes[key] for key in self._of_service.get(service_id, ()) if key in self._routes]

    def prepare(self, view: StoreView) -> Slices[None]:
        """Do most of the work of the next ``refresh`` in time slices. A store event discards that work."""
        find_nodes = cache(partial(_find_serving_nodes, view))  # Many ports can have the same constraints.
        for service_id in list(self._stale):
            self._stale.pop(service_id, None)
            self._prepared[service_id] = tuple(self._build_service_routes(view, service_id, find_nodes))
            yield

    def refresh(self, view: StoreView) -> RouteTable | None:
        """Return the changes since the last call as the next version of the table, or None if there are none."""
        run_to_completion(self.prepare(view))
        built, self._prepared, self.is_urgent = self._prepared, {}, False
        changed: dict[str, Route] = {}
        removed: dict[str, None] = {}
        for service_id, found in self._select_routes_that_fit(view, built).items():
            routes = {route.key: route for route in found}
            removed |= dict.fromkeys(key for key in self._of_service.get(service_id, ()) if key not in routes)
            changed |= {key: route for key, route in routes.items() if self._routes.get(key) != route}
            self._of_service.pop(service_id, None)
            self._dependent.pop(service_id, None)
            if any(map(has_references, routes.values())):
                self._dependent[service_id] = None
            if routes:
                self._of_service[service_id] = tuple(routes)
        # Another service may now publish a port that a service released.
        published = {*keys for keys in self._of_service.values()} if removed else set()
        removed_keys = [key for key in removed if key not in published]
        challenges = _get_acme_challenge_responses(view)
        new_challenges = challenges if challenges != self._challenges else None
        revoked = self._get_revocations_if_changed(view)
        has_new_fronts = self._refresh_reservations(view) or bool(changed or removed_keys)
        if not has_new_fronts and not revoked and new_challenges is None:
            return None
        for key in removed_keys:
            self._routes.pop(key, None)
        known = {each.task_id for key in changed if key in self._routes for each in self._routes[key].backends}
        backends = (*route.backends for route in changed.values())
        self.nodes_with_new_backends = {each.node_id for each in backends if each.task_id not in known}
        self._routes |= changed
        fronts = self._build_fronts() if has_new_fronts else self._fronts
        changed |= {key: front for key, front in fronts.items() if self._fronts.get(key) != front}
        removed_keys = [key for key in (*removed_keys, *self._fronts) if key not in self._routes and key not in fronts]
        self._fronts, self._challenges = fronts, challenges
        self.epoch += 1
        return RouteTable(
            epoch=self.epoch,
            full=False,
            routes=tuple(changed.values()),
            removed=tuple(removed_keys),
            revoked=_revoked_public_keys(revoked),
            removed_nodes=_revoked_node_ids(revoked),
            answers=new_challenges,
        )

    def _refresh_reservations(self, view: StoreView) -> bool:
        """Return whether the reserved hostnames have changed."""
        before = self._reserved
        if self._are_reservations_stale:
            self._reserved, self._are_reservations_stale = read_reserved_ports(view), False
        return self._reserved != before

    def _build_fronts(self) -> Mapping[str, Route]:
        fronts = build_port_80_routes(self._routes.values())
        return {**fronts, **build_reserved_routes(self._reserved, chain(self._routes.values(), fronts.values()))}

    def _select_routes_that_fit(
        self, view: StoreView, built: dict[ServiceId, tuple[Route, ...]]
    ) -> dict[ServiceId, tuple[Route, ...]]:
        """Return these routes, and those of services that now fit. A service that doesn't fit has none."""
        for service_id, routes in built.items():
            self._sizes.pop(service_id, None)
            if routes:
                self._sizes[service_id] = sum(map(_route_config_size, routes))
        omitted = _select_omitted_services(view, self._sizes)
        find_nodes = cache(partial(_find_serving_nodes, view))
        for service_id in sorted((omitted ^ self._omitted.keys()) - built.keys()):
            built[service_id] = tuple(self._build_service_routes(view, service_id, find_nodes))
        for service_id, routes in built.items():
            self._omitted.pop(service_id, None)
            if service_id in omitted:
                self._omitted[service_id], built[service_id] = tuple(route.port_key for route in routes), ()
        return built

    def get_port_problems(self) -> tuple[PortProblem, ...]:
        """Return a problem for each service whose ports were omitted from the table."""
        return tuple(
            PortProblem(port=port_key, service_id=service_id, cause=TABLE_FULL_MESSAGE)
            for service_id, port_keys in self._omitted.items()
            for port_key in port_keys[:1]
        )

    def build_full_table(self) -> RouteTable:
        return RouteTable(
            epoch=self.epoch,
            full=True,
            routes=(*self._routes.values(), *self._fronts.values()),
            revoked=_revoked_public_keys(self._revoked),
            removed_nodes=_revoked_node_ids(self._revoked),
            answers=self._challenges,
        )

    def record_gateway_mesh_port(self, view: StoreView, node: NodeId, port: int) -> None:
        """Record the port on which a node's gateway accepts connections from other gateways.

        The port is retained while the gateway restarts.
        """
        if not 0 < port <= PORT_MAX:
            return
        self._stale |= self._services_with_standbys.pop(node, {})
        counts = self._mesh_port_counts
        counts[port] += node not in self._mesh_ports
        if self._assumed_mesh_port and counts[port] > counts[self._assumed_mesh_port] + 1:
            self._assumed_mesh_port, self.is_urgent = port, True
            self._stale |= dict.fromkeys((*self._of_service, *self._prepared))
        if self._mesh_ports.get(node, self._assumed_mesh_port) != port:
            self._mark_node_services_stale(view, node)
        self._mesh_ports[node] = port

    def _mark_node_services_stale(self, view: StoreView, node: NodeId) -> None:
        services = (task.service_id for task in view.tasks_of_node(node).values())
        self._stale |= dict.fromkeys(each for each in services if each in self._of_service or each in self._prepared)

    def routes_to(self, task: objects.Task) -> bool:
        """Return whether gateways can send connections to a task that they must stop sending before it stops."""
        if task.service_id not in self._of_service or not _is_running(task) or not _get_task_ports(task):
            return False
        routes = self._list_routes(task.service_id)
        return not routes or not all(route.has_single_backend for route in routes)

    def get_drain_timeout_s(self, service_id: ServiceId, minimum_s: float = 0.0) -> float:
        """Return the time that open connections have to finish before a task of this service is stopped.

        ``minimum_s`` applies only if the service has a TCP port, because a UDP flow has no end to wait for.
        """
        routes = (route for route in self._list_routes(service_id) if not route.has_single_backend)
        return max(
            (max(route.ingress.drain_s, minimum_s if route.protocol is Protocol.TCP else 0.0) for route in routes),
            default=0.0,
        )

    def _mark_dependent_services_stale(self, obj: objects.Secret | objects.Config | objects.Service) -> None:
        """Mark the services whose ports name an object: a certificate, htpasswd file, error page, or login service."""
        for service_id in self._dependent:
            keys = self._of_service.get(service_id, ())
            if any(key in self._routes and is_route_using(self._routes[key], obj) for key in keys):
                self._stale[service_id] = None

    def _on_node_change(self, view: StoreView, event: ObjectChangeEvent, node: objects.Node) -> None:
        """Mark the routes that a node change affects: its tasks' backends, and ports that are limited to certain nodes."""
        old = event.old if event.new is not None else None
        if not isinstance(old, objects.Node) or _node_fields_for_backends(old) != _node_fields_for_backends(node):
            self._mark_node_services_stale(view, node.id)
        if not isinstance(old, objects.Node) or _node_fields_for_constraints(old) != _node_fields_for_constraints(node):
            for service_id, keys in self._of_service.items():
                if any(key in self._routes and _depends_on_nodes(self._routes[key]) for key in keys):
                    self._stale[service_id] = None

    def _build_service_routes(
        self, view: StoreView, service_id: ServiceId, find_nodes: Callable[[tuple[str, ...]], tuple[NodeId, ...]]
    ) -> Iterable[Route]:
        service = view.services.get(service_id)
        if service is None or service.endpoint is None:
            return
        ports = [get_served_port(service, port) for port in service.endpoint.ports if _is_ingress_port(port)]
        if not ports:
            return
        ports = [with_task_socket(service, port) for port in ports]
        tasks = [task for task in view.tasks_of_service(service.id).values() if task.status.state is TaskState.RUNNING]
        is_holding = holds_clients(view, service)
        tasks = HeldTasks(view, service).select_routable(tasks, may_be_empty=is_holding)
        tasks.sort(key=lambda task: (task.slot, task.id))
        canary_tasks = find_canary_tasks(view, service, tasks)
        autoscale, canary = get_active_autoscale(service.spec), get_canary_status(service)
        is_listed = is_listed_for_discovery(service.spec)
        indexed = [(task, _index_reported_ports(task)) for task in tasks]
        # Published ports with the same target share a port of the task, so one of them must not open it for the others.
        restricted = {(port.target_port, port.protocol) for port in ports if is_restricted(port.ingress)}
        build_backends = partial(self._build_backends, view, is_listed=is_listed, restricted=restricted)
        slots = {port.ingress.slot for port in ports if port.ingress.slot or is_routed_to_holder(service.spec)}
        singles = {slot: list_single_backend(view, service, slot) for slot in slots}
        in_use = sorted({task.spec_version for task in chain(tasks, *singles.values())})
        specs = {each: find_version_spec(view, service, each) for each in in_use}
        if service.endpoint.spec == service.spec.endpoint:  # Otherwise, the allocated ports have outdated options.
            specs = {version: spec for version, spec in specs.items() if spec is not service.spec}
        guarded = [port for port in ports if list_access_controls(port.ingress)]
        for port in ports:
            forged, http = list_foreign_login_headers(port, guarded), port.ingress.http
            ingress = without_request_headers(self._resolve_ingress_config(port.ingress), forged)
            options, versions = {get_task_options(ingress): 0} if specs else {}, {}
            for version, spec in specs.items():
                own = find_version_port(spec, service, port)
                resolved = get_task_options(self._resolve_ingress_config(own.ingress))
                index = options.setdefault(without_request_headers(resolved, forged), len(options))
                versions[version] = own.target_port, index
            if (single := singles.get(ingress.slot)) is None:
                backends = list(build_backends(port, indexed, canary_tasks, versions))
                backends = self._add_standbys(service.id, backends, canary_tasks)
            else:
                reported = [(task, _index_reported_ports(task)) for task in single]
                backends = [
                    replace(each, draining=False) for each in build_backends(port, reported, CanaryTasks(), versions)
                ]
            wake_s = get_wake_timeout_s(port.ingress) if autoscale and not autoscale.min_replicas else 0.0
            route = Route(
                service_id=service.id,
                service_name=service.spec.annotations.name,
                published_port=port.published_port,
                port_name=port.name,
                target_port=port.target_port,
                protocol=port.protocol,
                ingress=ingress,
                labels=_get_reverse_proxy_labels(service),
                nodes=find_nodes(port.ingress.nodes) if port.ingress.nodes else None,
                backends=_drain_disconnected_backends(view, backends),
                certificate=read_current_data(view.secrets, port.ingress.tls_secret),
                # The key of a system service's port decrypts the tokens of admins.
                certificate_nodes=find_nodes(_MANAGERS) if port.ingress.task_socket else None,
                is_watched=autoscale is not None or canary is not None,
                hold_s=max(wake_s, HOLD_S * is_holding),
                is_asleep=is_asleep(service),
                is_logged=service.id in self._logged,
                is_listed=is_listed,
                stack=objects.get_stack_name(service) if http and http.basic_auth_secret else "",
                canary_version=0 if canary is None else service.spec_version,
                canary_percent=0.0 if canary is None else canary.percent,
                task_options=tuple(options) if len(options) > 1 else (),
                update_delay_s=float(len(view.nodes) // ACKS_PER_S),
                holder_id=None if single is None or ingress.slot else "".join(task.id for task in single),
            )
            yield with_policy_data(view, route)

    def _add_standbys(self, service: ServiceId, backends: list[Backend], canary_tasks: CanaryTasks) -> list[Backend]:
        """Make the stopping tasks standbys if no other task's gateway has connected to a large cluster's new leader.

        Those gateways may not know their tasks yet. The stopping tasks keep running until they do.
        """
        live = [each for each in backends if not each.draining] if self._assumed_mesh_port else ()
        is_reachable = any(not each.is_private or each.node_id in self._mesh_ports for each in live)
        if is_reachable or len(live) in {0, len(backends)}:
            return backends
        for each in live:
            self._services_with_standbys.setdefault(each.node_id, {})[service] = None
        return [
            replace(each, is_standby=True) if each.draining and each.task_id not in canary_tasks.withdrawn else each
            for each in backends
        ]

    def _resolve_ingress_config(self, ingress: IngressConfig) -> IngressConfig:
        """Return a port's settings, with the cluster-wide settings applied."""
        return replace(ingress, transparent=True) if self._ingress_config.transparent else ingress

    def _build_backends(
        self,
        view: StoreView,
        port: PortConfig,
        tasks: Sequence[tuple[objects.Task, _ReportedPorts]],
        canary_tasks: CanaryTasks,
        versions: Mapping[int, tuple[int, int]],
        *,
        is_listed: bool,
        restricted: set[tuple[int, Protocol]],
    ) -> Iterable[Backend]:
        """``versions`` has the target port and the index in ``Route.task_options`` of each earlier spec version."""
        is_port_restricted = (port.target_port, port.protocol) in restricted
        for task, ports in tasks:
            node = get_task_node(view, task)
            target, options_index = versions.get(task.spec_version, (port.target_port, 0))
            # A process listens once for each target, so a slot's port uses the first port with its target.
            name = None if port.ingress.slot else port.name or None
            reported = ports.get((target, port.protocol, name)) or ports.get((target, port.protocol, ""))
            if node is None or reported is None:
                continue
            is_tunneled = is_reached_by_tunnel(node)
            is_on_loopback = reported.address in LOOPBACK
            needs_gateway = is_port_restricted or is_tunneled or is_on_loopback or _is_on_own_network(task, reported)
            is_private = self._ingress_config.encrypted or needs_gateway or _may_use_loopback(view, task, node)
            forwarded_port = get_forwarded_port(view, task, port) if is_private and target == port.target_port else 0
            yield Backend(
                task_id=task.id,
                slot=task.slot,
                node_id=node.id,
                addr=reported.address if is_on_loopback or is_routable_address(reported.address) else node.status.addr,
                port=reported.port,
                draining=task.desired_state > TaskState.COMPLETE or task.id in canary_tasks.withdrawn,
                is_private=is_private,
                via=self._get_gateway_mesh_address(node) if is_private else "",
                entrance=f"{overlay_namespace_address(node.id)}:{forwarded_port}"
                if forwarded_port and not is_tunneled
                else "",
                weight=_get_node_backend_weight(node, port.ingress.weight_label) if port.ingress.weight_label else 1.0,
                is_isolated=reported.port in TASK_PORTS and _has_own_network_namespace(view, task, reported),
                is_canary=task.id in canary_tasks.current,
                is_discoverable=is_listed and not needs_gateway and not port.ingress.slot,
                options_index=options_index,
                is_node_down=node.status.state is NodeState.DOWN,
                created_at=int(task.meta.created_at) if len(view.nodes) > LARGE_CLUSTER_NODES else 0,
            )

    def _get_gateway_mesh_address(self, node: objects.Node) -> str:
        """Return the address at which a node's gateway accepts connections for its tasks, or an empty string if
        unknown.
        """
        if is_reached_by_tunnel(node):
            return f"{overlay_namespace_address(node.id)}:{MESH_PORT}"
        addr, port = node.status.addr, self._mesh_ports.get(node.id, self._assumed_mesh_port)
        if not (addr and port):
            return ""
        return format_address(addr, port)

    def _get_revocations_if_changed(self, view: StoreView) -> tuple[objects.RevokedCertificate, ...]:
        """Return all revoked node certificates if any was revoked since the last call.

        Otherwise, return an empty tuple.
        """
        if not self._is_cluster_stale:
            return ()
        self._is_cluster_stale = False
        before = set(self._revoked)
        cluster = view.cluster
        self._revoked = () if cluster is None else cluster.revoked
        return self._revoked if set(self._revoked) - before else ()


def _select_omitted_services(view: StoreView, sizes: Mapping[ServiceId, int]) -> set[ServiceId]:
    """Return the largest services of the largest stacks, until the others fit. Every leader selects the same ones.

    Writes are checked in ``port_shares.py``, but the table can be full after an upgrade or a restore.
    """
    omitted: set[ServiceId] = set()
    if (total := sum(sizes.values())) <= CONFIG_BYTES_MAX:
        return omitted
    stacks: Counter[str] = Counter()
    ranked: list[tuple[int, ServiceId]] = []
    for size, service_id in sorted((size, each) for each, size in sizes.items() if each in view.services):
        stack = objects.get_stack_name(view.services[service_id])
        stacks[stack] += size
        ranked.append((stacks[stack], service_id))
    for _, service_id in sorted(ranked, reverse=True):
        if total > CONFIG_BYTES_MAX:
            omitted.add(service_id)
            total -= sizes[service_id]
    return omitted


def _depends_on_nodes(route: Route) -> bool:
    return route.nodes is not None or route.certificate_nodes is not None


def _route_config_size(route: Route) -> int:
    """Return a route's size without its backends. Its settings count twice if it also has a port 80 redirect."""
    return len(_encode(replace(route, backends=()))) + (len(_encode(route.ingress)) if route.ingress.tls_auto else 0)


def _revoked_public_keys(revoked: tuple[objects.RevokedCertificate, ...]) -> tuple[bytes, ...]:
    return tuple(each.public_key for each in revoked)


def _revoked_node_ids(revoked: tuple[objects.RevokedCertificate, ...]) -> tuple[NodeId, ...]:
    return tuple(each.node_id for each in revoked)


def filter_table_for_node(table: RouteTable, node: NodeId) -> RouteTable:
    """Return a table for one node, without the certificates and password hashes of ports that the node doesn't serve."""

    def filter_route(route: Route) -> Route:
        if (route.certificate or route.password_hashes) and route.nodes is not None and node not in route.nodes:
            route = replace(route, certificate=b"", password_hashes={})
        if route.certificate_nodes is not None and node not in route.certificate_nodes:
            route = replace(route, certificate=b"")
        return route

    if not any(map(_depends_on_nodes, table.routes)):
        return table
    routes = tuple(map(filter_route, table.routes))
    return table if routes == table.routes else replace(table, routes=routes)


def split_large_routes(table: RouteTable) -> RouteTable:
    """Split routes with many backends into several entries."""
    if all(len(route.backends) <= BACKENDS_MAX for route in table.routes):
        return table
    more = (
        MoreBackends(key=route.key, backends=route.backends[at : at + BACKENDS_MAX])
        for route in table.routes
        for at in range(BACKENDS_MAX, len(route.backends), BACKENDS_MAX)
    )
    routes = tuple(replace(route, backends=route.backends[:BACKENDS_MAX]) for route in table.routes)
    return replace(table, routes=routes, more_backends=tuple(more))


def _get_acme_challenge_responses(view: StoreView) -> dict[str, str]:
    """Return the ACME HTTP challenge responses that gateways serve."""
    orders = () if view.cluster is None else view.cluster.certificate_orders
    return {**order.answers for order in orders}


def _find_serving_nodes(view: StoreView, expressions: tuple[str, ...]) -> tuple[NodeId, ...]:
    """Return the nodes that satisfy the constraints of a port's ``nodes`` option."""
    constraints = parse_constraints(expressions)
    present = (node for node in view.nodes.values() if not node.status.archived)
    return tuple(sorted(node.id for node in present if satisfies_all_constraints(node, constraints)))


def _node_fields_for_constraints(node: objects.Node) -> object:
    """Return the fields that determine whether a node serves a port."""
    return node.spec, node.role, node.description, node.status.addr, node.status.archived


def _get_reverse_proxy_labels(service: objects.Service) -> dict[str, str]:
    labels = service.spec.annotations.labels
    return {name: value for name, value in labels.items() if name.startswith(PROXY_LABELS)}


def _cluster_ingress_config(view: StoreView) -> ClusterIngressConfig:
    """Return the cluster's settings for gateways."""
    return ClusterIngressConfig() if view.cluster is None else view.cluster.spec.ingress


def _service_fields_for_routes(service: object) -> object:
    """Return the service fields that its routes depend on. The number of replicas matters only if it is zero."""
    if not isinstance(service, objects.Service):
        return None
    status = service.update_status
    update = None if status is None else (status.state, status.canary)
    return service.spec, service.spec_version, service.previous_spec, service.endpoint, update, is_asleep(service)


def _node_fields_for_backends(node: objects.Node) -> object:
    """Return the node fields that the routes to its tasks depend on."""
    state = node.status.state
    is_disconnected, is_down = state is NodeState.DISCONNECTED, state is NodeState.DOWN
    return (
        node.status.addr,
        is_disconnected,
        is_down,
        node.spec,
        is_reached_by_tunnel(node),
    )


def _drain_disconnected_backends(view: StoreView, backends: Sequence[Backend]) -> tuple[Backend, ...]:
    """Mark the backends on disconnected nodes as draining, unless no other backend is available.

    Canary tasks don't count as available, because they must not receive more than their share of the traffic.
    """
    disconnected = {
        each.node_id for each in backends if view.nodes[each.node_id].status.state is NodeState.DISCONNECTED
    }
    if all(each.draining or each.is_canary or each.node_id in disconnected for each in backends):
        return tuple(backends)
    return tuple(replace(each, draining=True) if each.node_id in disconnected else each for each in backends)


def _get_node_backend_weight(node: objects.Node, label: str) -> float:
    """Return the weight that a node's label gives its tasks. A value that is invalid or out of range counts as 1."""
    try:
        weight = float(node.spec.annotations.labels.get(label, "1"))
    except ValueError:
        return 1.0
    return weight if 0 < weight <= WEIGHT_MAX else 1.0


def _get_task_ports(task: objects.Task) -> tuple[objects.PortStatus, ...]:
    """Return the ports that a task listens on.

    A task of the fake driver has none, because the port numbers that it reports were chosen by a user.
    """
    return () if task.status.container_id.startswith(FAKE_CONTAINER_PREFIX) else task.status.ports


def _has_own_network_namespace(view: StoreView, task: objects.Task, reported: objects.PortStatus) -> bool:
    """Return whether a task has its own network namespace."""
    if is_routable_address(reported.address):
        return True
    spec = get_task_spec(view, task)
    if spec is None or spec.task.driver != "docker":
        return False
    return bool(spec.task.networks) or spec.task.driver_options.get("network") != "host"


def _index_reported_ports(task: objects.Task) -> _ReportedPorts:
    """Return a task's valid ports by target port, protocol, and name. The name None selects the first of any name."""
    valid = (each for each in reversed(_get_task_ports(task)) if 0 < each.port <= PORT_MAX)
    return {(each.target_port, each.protocol, name): each for each in valid for name in (each.name, None)}


def find_unrouted_port(task: objects.Task, ports: Iterable[PortConfig]) -> PortConfig | None:
    """Return the first of a running task's ingress ports for which its node has reported no address."""
    if not (task.status.container_id or task.status.pid) or task.status.container_id.startswith(FAKE_CONTAINER_PREFIX):
        return None  # The task has no process that could serve clients.
    reported = {(each.target_port, each.protocol) for each in task.status.ports if 0 < each.port <= PORT_MAX}
    ingress = (port for port in ports if port.publish_mode is PublishMode.INGRESS)
    return next((port for port in ingress if (port.target_port, port.protocol) not in reported), None)


def _may_use_loopback(view: StoreView, task: objects.Task, node: objects.Node) -> bool:
    """Return whether a task is a native process that can have a loopback address in ``LISTEN_HOST``."""
    spec = get_task_spec(view, task)
    return spec is not None and spec.task.driver == "process" and not has_capability(node, NodeCapability.TASK_FIREWALL)


def _is_on_own_network(task: objects.Task, reported: objects.PortStatus) -> bool:
    """Return whether a task listens on an address that is reachable only from its own node and networks."""
    return any(reported.address in attachment.addresses for attachment in task.networks)


def _is_ingress_port(port: PortConfig) -> bool:
    return port.publish_mode is PublishMode.INGRESS and port.published_port > 0


def _is_running(task: object) -> bool:
    return isinstance(task, objects.Task) and task.status.state is TaskState.RUNNING


def _get_backend_fields(task: object) -> object:
    """Return the fields of a task that can affect a route."""
    if not isinstance(task, objects.Task) or not has_process(task):
        return None
    return task.status.state, task.desired_state, task.node_id, task.status.ports
