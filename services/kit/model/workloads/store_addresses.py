"""Translates the names of uploaded images to the addresses from which nodes pull them. Does no I/O.

A name has no port, so it stays valid wherever the store listens. The leader translates each name that it sends to a node.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import CLUSTER_IMAGES_PORT, CLUSTER_STORE, STACK_IMAGES_PORT, STACK_STORE
from swarmbus.kit.model.typed_data.keys import ServiceKey
from swarmbus.kit.model.workloads.system_tasks import ImageStore, classify_system_task

FORMER_PORTS: Final = ServiceKey("swarmbus.former-ports", msgspec.json.Decoder(tuple[int, ...]))
"""The ports that a recovered cluster's store had before. Up to 0.5.0, the names of its images contain them."""


def list_store_ports(store: ServiceSpec) -> tuple[int, ...]:
    """Return the port from which nodes pull a store's images, followed by its former ones."""
    current = (port.published_port for port in store.endpoint.ports if port.name == "engines")
    return (next(current, CLUSTER_IMAGES_PORT), *(FORMER_PORTS.read(store) or ()))


def map_store_addresses(services: Iterable[Service]) -> dict[str, str]:
    """Return the current address for each host that the name of an uploaded image can have."""
    stores = (service for service in services if isinstance(classify_system_task(service.spec), ImageStore))
    store = min(stores, key=lambda service: service.meta.created_at, default=None)
    ports = (CLUSTER_IMAGES_PORT,) if store is None else list_store_ports(store.spec)
    hosts = (CLUSTER_STORE, *(f"127.0.0.1:{port}" for port in ports))
    return dict.fromkeys(hosts, f"127.0.0.1:{ports[0]}") | {STACK_STORE: f"127.0.0.1:{STACK_IMAGES_PORT}"}


def locate_image(image: str, addresses: Mapping[str, str]) -> str:
    """Return the name by which a node pulls an image. That of another registry is unchanged."""
    host, slash, path = image.partition("/")
    return f"{addresses[host]}/{path}" if slash and host in addresses else image
