"""Defines the service that stores the images of stacks, and the commands that operate on one stack's part of it.

Users with the operator role upload here, and never to the cluster's own image store. The two stores are separate
services, with separate ports and directories.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Global,
    IngressConfig,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import BalanceAlgorithm
from swarmbus.kit.model.syntax.image_names import SERVE_STACK_IMAGES, STACK_IMAGES_PORT, STACK_PEERS_PORT
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.workloads.system_tasks import StackImageStore

SERVICE: Final = "stack-images"
STORE_COMMAND: Final = ("swarmctl", "image", "stack-store")
"""Runs in a task of the service, followed by a ``StoreOperation``, a stack's name, and for most operations a digest."""
_LOOPBACK: Final = ("127.0.0.1",)


class StoreOperation(StrEnum):
    HELD = "held"
    """Print an image's digest if the node has the whole image, and then the digests of the stack's blobs."""
    TAKE = "take"
    """Store the image archive on standard input, and print the image's digest."""
    FETCH = "fetch"
    """Download an image from other nodes."""
    MANIFEST = "manifest"
    """Print an image's manifest."""
    COPY = "copy"
    """Copy an image from another stack or from the cluster's own store. It takes the image's name instead of a digest."""


def build_store_ports(engines: int, nodes: int) -> tuple[PortConfig, PortConfig]:
    """Return an image store's ports for the node's own engine and for other nodes.

    The second uses round robin, so that a node that keeps retrying eventually queries every node.
    """
    local = IngressConfig(addresses=_LOOPBACK, local_first=True)
    rotating = IngressConfig(addresses=_LOOPBACK, algorithm=BalanceAlgorithm.ROUND_ROBIN)
    return (
        PortConfig(name="engines", target_port=engines, published_port=engines, ingress=local),
        PortConfig(name="nodes", target_port=nodes, published_port=nodes, ingress=rotating),
    )


def build_stack_store_spec(name: str = SERVICE) -> ServiceSpec:
    ports = build_store_ports(STACK_IMAGES_PORT, STACK_PEERS_PORT)
    command = (*SERVE_STACK_IMAGES, *(f'{{{{.Task.Port "{port.name}"}}}}' for port in ports))
    # Disable isolation, because the store must write its images to a directory that outlives the task.
    task = TaskSpec(driver="process", container=ContainerSpec(command=command, isolation="none"))
    spec = ServiceSpec(annotations=Annotations(name=name), mode=Global(), task=task, endpoint=EndpointSpec(ports=ports))
    return declare_system_task(spec, StackImageStore())
