"""Creates, lists, and removes networks, and validates a service's network attachments.

Subnets are allocated in the transaction that creates the network, so the request fails immediately if none are left.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address, ip_network

from msgspec.structs import replace

from swarmbus.dispatcher.core.allocator.networks import build_ingress_network
from swarmbus.dispatcher.core.allocator.subnet_pools import PoolsExhausted, allocate_ipam_ranges
from swarmbus.dispatcher.core.base.object_lookup import find_by_id_or_name, format_name_list
from swarmbus.dispatcher.core.base.results import RequestResult, build_removal_result
from swarmbus.kit.errors import AlreadyExists, Dependents, Details, FailedPrecondition, NotFound, Problem, reject
from swarmbus.kit.messages.networks import CreateNetworkRequest, RemoveNetworkRequest
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.ids import NetworkId, TaskId
from swarmbus.kit.model.networking.network_rules import OVERLAY, WITHOUT_ENGINE
from swarmbus.kit.model.networking.subnets import contains_address, find_overlapping_subnets
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import IpamConfig, NetworkSpec, PortConfig, ServiceSpec
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.model.validation.validate import validate_network_spec
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import build_remove_op, create
from swarmbus.kit.state.transaction_checks import blocks_network_removal, get_service_network_ids
from swarmbus.kit.state.view import StoreView


def create_network(state: StoreState, request: CreateNetworkRequest, fresh_id: NetworkId) -> RequestResult:
    """Return the write that creates a network with its subnets, or no write if this request already created it.

    A user-defined ingress network replaces the predefined one, which is recreated when no other exists.
    """
    spec = request.spec
    reject(list_limit_problems(spec))
    reject(
        (*validate_network_spec(spec), *_find_subnet_overlaps(state, spec.ipam), *_node_address_conflicts(state, spec))
    )
    network_id = NetworkId(derive_object_id("network", request.request_id, fresh_id))
    known = state.networks.get(network_id)
    if known is not None:
        return RequestResult(obj=known)
    holder = next((each for each in state.networks.values() if each.spec.ingress), None)
    predefined = None if state.cluster is None else build_ingress_network(state.cluster).id
    if spec.ingress and holder is not None and holder.id != predefined:
        raise AlreadyExists(f"an ingress network already exists: {holder.name!r}")
    try:
        ipam = allocate_ipam_ranges(state, spec)
    except PoolsExhausted:
        hint = "specify a subnet, remove networks, or add address pools with `swarmctl cluster update`"
        raise FailedPrecondition(f"no subnet is left in the default address pools; {hint}") from None
    network = Network(id=network_id, spec=spec, ipam=ipam)
    replaced = (build_remove_op(holder),) if spec.ingress and holder is not None else ()
    return RequestResult(ops=(*replaced, create(network)), obj=network)


def remove_network(state: StoreState, request: RemoveNetworkRequest) -> RequestResult:
    """Return the write that removes a network. The request is rejected while the network is in use."""
    network = find_network(state, request.network_id)
    name = network.name
    users = [service.name for service in state.services.values() if network.id in get_service_network_ids(service)]
    if users:
        noun = "service" if len(users) == 1 else "services"
        dependents = Dependents(target_type="network", target=name, noun=noun, names=format_name_list(users))
        raise FailedPrecondition(f"network {name!r} is used by: {dependents.names}", Details(dependents=dependents))
    holders = (state.tasks.get(TaskId(holder)) for holder in state.addresses.get_address_owner_ids(network.id))
    left = sum(task is not None and blocks_network_removal(state, task) for task in holders)
    if left:
        raise FailedPrecondition(f"network {name!r} still has {left} tasks of an earlier version of their service")
    return build_removal_result(network)


def find_network(view: StoreView, ref: str) -> Network:
    return find_by_id_or_name(Table.NETWORK, view.networks, ref)


def with_network_ids(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with network references resolved to IDs.

    Unknown references are left for ``validate_network_attachments`` to report.
    """
    if not spec.task.networks:
        return spec

    def resolve_network_id(target: NetworkId) -> NetworkId:
        try:
            return find_network(view, target).id
        except NotFound, FailedPrecondition:
            return target

    networks = tuple(replace(each, target=resolve_network_id(each.target)) for each in spec.task.networks)
    return replace_task(spec, networks=networks)


def validate_network_attachments(view: StoreView, spec: ServiceSpec) -> Iterable[Problem]:
    """Yield the problems with a service's networks that can only be detected against the store."""
    for index, attachment in enumerate(spec.task.networks):
        path = f"task.networks[{index}].target"
        network = view.networks.get(attachment.target)
        if network is None:
            yield Problem(path=path, reason="no such network", value=attachment.target)
            continue
        name = network.name
        if network.spec.ingress:
            hint = "publish ports instead"
            yield Problem(path=path, reason="services cannot attach to the ingress network", value=name, hint=hint)
        elif spec.task.driver in WITHOUT_ENGINE and network.spec.driver.name != OVERLAY:
            hint = (
                "create the network with --driver overlay, use the docker driver, or omit the network and, "
                "without root, publish at address=127.0.0.1"
            )
            reason = f"the {spec.task.driver} driver attaches tasks to overlay networks only"
            yield Problem(path=path, reason=reason, value=name, hint=hint)
        elif spec.task.driver == "docker" and network.spec.driver.name == OVERLAY and _has_several_ranges(network):
            hint = "create the network with a single, larger --subnet"
            reason = "container engines do not support overlay networks with multiple subnets"
            yield Problem(path=path, reason=reason, value=name, hint=hint)
    if not (spec.task.networks and spec.task.driver in WITHOUT_ENGINE):
        return
    for index, port in enumerate(spec.endpoint.ports):
        if port.publish_mode is PublishMode.HOST:
            reason = f"tasks of the {spec.task.driver} driver cannot use host ports while attached to networks"
            hint = "publish in ingress mode, or remove the networks"
            yield Problem(path=f"endpoint.ports[{index}].publish_mode", reason=reason, value="host", hint=hint)


def find_internal_host_ports(view: StoreView, spec: ServiceSpec, before: ServiceSpec | None) -> Iterable[Problem]:
    """Yield a problem for each host mode port of a container that has only internal networks.

    A port that already had this problem is accepted, so that a stored service can still be scaled and updated.
    """
    existing = () if before is None else _list_internal_host_ports(view, before).values()
    for index, port in _list_internal_host_ports(view, spec).items():
        if port not in existing:
            reason = "container engines do not publish host ports of containers that are only on internal networks"
            hint = "publish in ingress mode, or add a network that is not internal"
            yield Problem(path=f"endpoint.ports[{index}].publish_mode", reason=reason, value="host", hint=hint)


def _list_internal_host_ports(view: StoreView, spec: ServiceSpec) -> dict[int, PortConfig]:
    networks = [view.networks.get(each.target) for each in spec.task.networks]
    if spec.task.driver != "docker" or {each is not None and each.spec.internal for each in networks} != {True}:
        return {}
    return {index: port for index, port in enumerate(spec.endpoint.ports) if port.publish_mode is PublishMode.HOST}


def _has_several_ranges(network: Network) -> bool:
    """Return whether a network has more than one IPv4 subnet or more than one IPv6 subnet."""
    families = [":" in each.subnet for each in network.ipam]
    return len(families) > len(set(families))


def _node_address_conflicts(view: StoreView, spec: NetworkSpec) -> Iterable[Problem]:
    """Yield a problem for each subnet that contains a node's address.

    Other nodes that are attached to such a network couldn't reach that node.
    """
    for index, config in enumerate(spec.ipam if spec.driver.name == OVERLAY else ()):
        for node in view.nodes.values():
            try:
                is_hidden = contains_address(ip_network(config.subnet), ip_address(node.status.addr))
            except ValueError:
                continue  # Skip node addresses that are hostnames. An invalid subnet is reported elsewhere.
            if is_hidden:
                reason = f"contains the address of node {node.name!r}, which would become unreachable from other nodes"
                hint = "specify another subnet, or omit it to have one allocated automatically"
                yield Problem(path=f"ipam[{index}].subnet", reason=reason, value=config.subnet, hint=hint)


def _find_subnet_overlaps(view: StoreView, ipam: tuple[IpamConfig, ...]) -> Iterable[Problem]:
    for index, config in enumerate(ipam):
        for other in view.networks.values():
            try:
                shared = find_overlapping_subnets((config,), other.ipam)
            except ValueError:
                return  # Skip this check, because ``validate_network_spec`` reports the invalid subnet.
            if shared is not None:
                name = other.name
                reason = f"overlaps {shared[1]} of network {name!r}"
                yield Problem(path=f"ipam[{index}].subnet", reason=reason, value=config.subnet)
