"""Computes what a service's published ports take from the pools that all stacks share."""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec.msgpack import encode

from swarmbus.kit.model.networking.served_ports import REDIRECT_PORT, list_served_ports
from swarmbus.kit.model.specs import HttpConfig, Replicated, ReplicatedJob, ServiceSpec
from swarmbus.kit.model.states import PublishMode

DYNAMIC_PORTS: Final = range(30000, 32768)
MESH_PORT = 4240
"""The default port on which a gateway accepts connections from other gateways."""
TASK_PORTS: Final = range(20000, 30000)
"""The ports that agents assign to tasks on their hosts.

Each is reserved for its task on all of the node's addresses.
"""
UNCOUNTED_TASK_PORTS_MAX: Final = 10
"""With this few ports for each task, it takes 1,000 tasks on a node to use all task ports. Quotas limit those."""
PROXY_LABELS: Final = "traefik."
DISCOVERY_LABEL: Final = "swarmbus.discovery"
ROUTE_BYTES: Final = 400
"""An upper bound for the names, IDs, and flags of one route."""

RouteCost = Counter[tuple[str, str]]
"""Amounts by kind and name. The kinds ``secret`` and ``config`` count the copies of an object, by lowercase name."""
BYTES: Final = ("pool", "bytes in the route table")
LISTENERS: Final = ("pool", "listeners")
DYNAMIC: Final = ("pool", "ports in the dynamic range")
BACKENDS: Final = ("pool", "pairs of port and task")
"""Only services with several ports count, because a quota on tasks limits the others."""
NODE_PORTS: Final = ("pool", "task ports on one node")
NODE_BACKENDS: Final = ("nodes", "backends")
NODE_LISTS: Final = ("nodes", "")
"""The number of routes that list the nodes that serve them."""
REDIRECTS: Final = ("redirect", "routes")
REDIRECT_BYTES: Final = ("redirect", "bytes")
"""The size of the settings of port 80, which every redirect route in the cluster repeats."""


def is_listed_for_discovery(spec: ServiceSpec) -> bool:
    """Return whether a service's labels allow external clients to find its tasks, and to connect to them directly."""
    labels = spec.annotations.labels
    return any(labels.get(each, "").lower() == "true" for each in (DISCOVERY_LABEL, f"{PROXY_LABELS}enable"))


def compute_route_cost(spec: ServiceSpec) -> RouteCost:
    cost: RouteCost = Counter()
    label_bytes = len(
        encode({key: text for key, text in spec.annotations.labels.items() if key.startswith(PROXY_LABELS)})
    )
    for port in list_served_ports(spec):
        cost[DYNAMIC] += port.published_port in DYNAMIC_PORTS
        cost[NODE_PORTS] += port.published_port in TASK_PORTS
        if port.publish_mode is PublishMode.HOST:
            continue
        ingress, http = port.ingress, port.ingress.http or HttpConfig()
        cost[DYNAMIC] += not port.published_port
        cost[LISTENERS] += len(ingress.addresses) or 1
        cost[BYTES] += ROUTE_BYTES + label_bytes + len(encode((port, http.hosts[:1])))
        cost[NODE_LISTS] += bool(ingress.nodes)
        cost[REDIRECTS] += ingress.tls_auto
        if port.published_port == REDIRECT_PORT:
            shared = encode((ingress.addresses, ingress.nodes, ingress.proxy_from))
            cost[REDIRECT_BYTES] = max(cost[REDIRECT_BYTES], len(shared))
        names = (("secret", ingress.tls_secret), ("secret", http.basic_auth_secret), ("config", http.error_page_config))
        cost.update((kind, name.lower()) for kind, name in names if name)
    return cost + _compute_task_cost(spec)


def _compute_task_cost(spec: ServiceSpec) -> RouteCost:
    """Return the costs that grow with the number of tasks, assuming that as many as possible run on one node."""
    routed = sum(port.publish_mode is PublishMode.INGRESS for port in spec.endpoint.ports)
    assigned = sum(port.publish_mode is PublishMode.INGRESS or not port.published_port for port in spec.endpoint.ports)
    backends = routed if routed > 1 else 0
    ports = assigned if assigned > UNCOUNTED_TASK_PORTS_MAX else 0
    match spec.mode:
        case Replicated(replicas=tasks) | ReplicatedJob(max_concurrent=tasks):
            tasks = max(tasks, spec.autoscale.max_replicas if spec.autoscale else 0)
            on_one_node = min(tasks, spec.task.placement.max_replicas or tasks)
            return Counter({BACKENDS: backends * tasks, NODE_PORTS: ports * on_one_node})
        case _:
            return Counter({NODE_BACKENDS: backends, NODE_PORTS: ports})
