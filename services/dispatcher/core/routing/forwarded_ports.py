"""Assigns the forwarded ports through which a gateway reaches tasks on other nodes over the overlay network's tunnel.

Each node has a network namespace for its overlay networks. A forwarded port is a port in that namespace that forwards
to one of the node's tasks.

The namespace addresses and the port numbers are hashes of node and task IDs, so nothing is stored and every leader
computes the same values. If two values collide, neither is routed, and gateways use their default route to the task.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache

from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.network_drivers import is_overlay
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.state.view import StoreView

FORWARDED_PORTS = range(1024, 32768)
"""The range of forwarded port numbers. It excludes the kernel's ephemeral ports."""


def get_forwarded_port(view: StoreView, task: Task, port: PortConfig) -> int:
    """Return the forwarded port that gateways use for a task's published port, or 0 if there is none."""
    if port.protocol is not Protocol.TCP or not task.networks or not port.target_port or not port.published_port:
        return 0
    if port.publish_mode is not PublishMode.INGRESS or not _is_on_overlay(view, task):
        return 0
    return _derive_port(task.id, port.target_port)


def get_task_forwarded_ports(view: StoreView, task: Task) -> dict[int, int]:
    """Return a task's forwarded ports, mapped to the ports that it listens on."""
    service = view.services.get(task.service_id)
    ports = () if service is None or service.endpoint is None else service.endpoint.ports
    return {
        forwarded_port: port.target_port for port in ports if (forwarded_port := get_forwarded_port(view, task, port))
    }


@lru_cache(1 << 16)
def _derive_port(task: TaskId, port: int) -> int:
    """Derive a forwarded port number from a task ID and port.

    The result is cached because every change to a service recomputes the routes to all its tasks.
    """
    return FORWARDED_PORTS[_hash_to_int("entrance", task, str(port)) % len(FORWARDED_PORTS)]


def _is_on_overlay(view: StoreView, task: Task) -> bool:
    for attachment in task.networks:
        network = view.networks.get(attachment.network_id)
        if network is not None and is_overlay(network):
            return True
    return False


def _hash_to_int(*parts: str) -> int:
    return int.from_bytes(hashlib.sha256("/".join(parts).encode()).digest()[:8], "big")
