"""Attaches standalone containers to cluster networks, and detaches them.

See ``kit.model.workloads.standalone_containers``.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.networks import find_network, validate_network_attachments
from swarmbus.dispatcher.core.tasks.exit_reason import describe_exit
from swarmbus.dispatcher.core.tasks.lifecycle import is_standalone_container_task
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, ResourceExhausted, reject
from swarmbus.kit.messages.overlay import to_overlay_network
from swarmbus.kit.messages.standalone_containers import (
    AttachContainer,
    AttachContainerReply,
    ContainerAttachment,
    DetachContainer,
)
from swarmbus.kit.model import specs
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.networking.network_drivers import describe_unsupported_nodes, is_overlay
from swarmbus.kit.model.networking.network_rules import check_task_networks
from swarmbus.kit.model.objects import JobStatus, Network, NetworkAddresses, Service, Task
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.states import Availability, EndpointMode, RestartCondition, TaskState
from swarmbus.kit.model.workloads.standalone_containers import STANDALONE_OPTION, is_standalone
from swarmbus.kit.state.transaction import create
from swarmbus.kit.state.transaction_checks import get_service_network_ids
from swarmbus.kit.state.view import StoreView

CONTAINERS_PER_NODE_MAX = 1000
"""The maximum number of attached containers per node, so that one node can't fill the store."""
_ID_SUFFIX_LENGTH = 6
"""The number of ID characters that distinguish containers with the same name."""
_NAME_MAX = 50
_NOT_IN_NAMES = re.compile("[^a-zA-Z0-9_-]+")


def attach_container(
    view: StoreView, request: AttachContainer, node_id: NodeId, fresh_id: str, now: float
) -> RequestResult:
    """Return the writes that attach a container to networks, or no writes if this request already attached it."""
    service_id = ServiceId(derive_object_id("service", request.request_id, fresh_id))
    known = view.services.get(service_id)
    if known is not None:
        return RequestResult(obj=known)
    networks = tuple(_resolve_network_attachments(view, request))
    _check_node_can_attach(view, node_id, networks)
    name = _NOT_IN_NAMES.sub("-", request.name)[:_NAME_MAX].strip("-_") or "container"
    task = specs.TaskSpec(
        driver_options={STANDALONE_OPTION: request.name},
        container=specs.ContainerSpec(
            image=request.image,
            hostname=request.hostname,
            nameservers=request.name_servers,
            dns_search=request.dns_search,
            dns_options=request.dns_options,
        ),
        restart=specs.RestartPolicy(condition=RestartCondition.NONE),
        placement=specs.Placement(constraints=(f"node.id=={node_id}",)),
        networks=networks,
    )
    spec = specs.ServiceSpec(
        annotations=specs.Annotations(name=f"{name}-{service_id[-_ID_SUFFIX_LENGTH:]}"),
        task=task,
        mode=specs.ReplicatedJob(),
        endpoint=specs.EndpointSpec(mode=EndpointMode.DNSRR),
    )
    problems = Problems()
    check_task_networks(problems, "task", task)
    reject((*problems.found, *validate_network_attachments(view, spec)))
    service = Service(id=service_id, spec=spec, job_status=JobStatus(last_execution=now))
    return RequestResult(ops=(create(service), create(build_spec_version(service))), obj=service)


def _check_node_can_attach(view: StoreView, node_id: NodeId, networks: Iterable[specs.NetworkAttachmentConfig]) -> None:
    """Raise an error if the node can't accept a container now, so that the request fails instead of waiting."""
    node = view.nodes.get(node_id)
    if node is None:
        return  # Skip the checks, because the node has only just joined and isn't in the store yet.
    if node.spec.availability is not Availability.ACTIVE:
        raise FailedPrecondition(
            f"node {node.name} is set to {node.spec.availability.value} and accepts no containers: use another "
            f"node, or run `swarmctl node activate {shlex.quote(node.name)}`"
        )
    if any(is_overlay(view.networks[each.target]) for each in networks) and (
        problem := describe_unsupported_nodes([node])
    ):
        raise FailedPrecondition(problem)
    if (
        sum(is_standalone_container_task(view, task) for task in view.tasks_of_node(node_id).values())
        >= CONTAINERS_PER_NODE_MAX
    ):
        raise ResourceExhausted(
            f"this node has reached the limit of {CONTAINERS_PER_NODE_MAX} containers on cluster networks: remove some"
        )


def _resolve_network_attachments(view: StoreView, request: AttachContainer) -> Iterator[specs.NetworkAttachmentConfig]:
    """Yield the container's networks by ID, with its name as an alias. Raises NotFound or PermissionDenied."""
    for attachment in request.networks:
        network = find_network(view, attachment.target)
        if not network.spec.attachable:
            raise PermissionDenied(
                f"network {network.name} not manually attachable: only services can use it, unless it is created "
                "with --attachable (in a stack file, attachable: true)"
            )
        taken = _names_of_services(view, network)
        aliases = tuple(name for name in _container_name_and_aliases(request, attachment) if name.lower() not in taken)
        yield replace(attachment, target=network.id, aliases=aliases)


def find_name_conflict_warnings(view: StoreView, request: AttachContainer) -> Iterator[str]:
    """Yield a warning for each container name or alias that a service already uses. The service takes precedence."""
    for attachment in request.networks:
        network = find_network(view, attachment.target)
        taken = _names_of_services(view, network)
        for name in _container_name_and_aliases(request, attachment):
            if name.lower() in taken:
                yield f"{name} resolves to the service of that name on network {network.name}, not to this container"


def _container_name_and_aliases(request: AttachContainer, attachment: specs.NetworkAttachmentConfig) -> Iterable[str]:
    return dict.fromkeys(filter(None, (request.name, *attachment.aliases)))


def _names_of_services(view: StoreView, network: Network) -> frozenset[str]:
    """Return the lowercase names that resolve to services on a network."""
    return frozenset(
        name.lower()
        for service in view.services.values()
        if not is_standalone(service.spec.task)
        for attachment in service.spec.task.networks
        if attachment.target == network.id
        for name in (service.name, *attachment.aliases)
    )


def is_attachment_ready_or_failed(view: StoreView, service_id: ServiceId) -> bool:
    """Return whether the node is ready for a standalone container, or the attachment has failed."""
    task = _find_attachment_task(view, service_id)
    return service_id not in view.services or (task is not None and task.status.state >= TaskState.READY)


def build_attachment_reply(view: StoreView, service_id: ServiceId) -> AttachContainerReply:
    """Return a container's network attachments. Raises FailedPrecondition with the reason if it has none."""
    task = _find_attachment_task(view, service_id)
    if task is None:
        raise FailedPrecondition(
            "the container has not been attached yet: check that this node is in the cluster and active"
        )
    if task.status.state < TaskState.READY or task.status.state.terminal:
        raise FailedPrecondition(describe_exit(task) or task.status.message)
    return AttachContainerReply(
        task_id=task.id, places=tuple(_build_container_attachment(view, each) for each in task.networks)
    )


def _build_container_attachment(view: StoreView, held: NetworkAddresses) -> ContainerAttachment:
    network = view.networks[held.network_id]
    routers = [each.router for each in to_overlay_network(network).subnets] if is_overlay(network) else []
    # Prefer an IPv4 address, because the engine's embedded DNS server forwards queries only over IPv4.
    name_server = min(routers, key=lambda router: ":" in router, default="")
    return ContainerAttachment(network_id=network.id, addresses=held.addresses, name_server=name_server)


def has_only_standalone_containers(view: StoreView, network: str) -> bool:
    """Return whether a network is in use, but only by standalone containers.

    Such a network may soon be unused, because a container is detached shortly after it exits.
    """
    found = find_network(view, network)
    users = [service for service in view.services.values() if found.id in get_service_network_ids(service)]
    return bool(users) and all(is_standalone(service.spec.task) for service in users)


def find_attachment_service(view: StoreView, request: DetachContainer, node_id: NodeId) -> ServiceId | None:
    """Return the service that represents a container's attachment, or None.

    A node can detach only its own containers.
    """
    task = view.tasks.get(request.task_id)
    service = None if task is None else view.services.get(task.service_id)
    if task is None or service is None:
        return None
    if task.node_id != node_id or not is_standalone(service.spec.task):
        raise PermissionDenied(f"task {task.id} does not belong to a standalone container on this node")
    return service.id


def _find_attachment_task(view: StoreView, service_id: ServiceId) -> Task | None:
    return next(iter(view.tasks_of_service(service_id).values()), None)
