"""Attaches the local engine's standalone containers to cluster networks. Does no I/O.

This module builds the request that admits a container to the cluster's networks. It then rewrites the client's
container creation request for the engine.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import ip_address

import msgspec

from swarmbus.kit.messages.standalone_containers import AttachContainer, AttachContainerReply, ContainerAttachment
from swarmbus.kit.model.ids import NetworkId, TaskId
from swarmbus.kit.model.networking.engine_names import (
    ATTACHMENTS_LABEL,
    NAME_LABEL,
    NETWORK_LABEL,
    STANDALONE_LABEL,
    is_cluster_network,
    to_engine_network_name,
)
from swarmbus.kit.model.networking.network_rules import ENGINE_BUILTIN_NETWORKS
from swarmbus.kit.model.specs import NetworkAttachmentConfig
from swarmbus.spec.json import Json

RESOLVER = "/etc/resolv.conf"
_OTHER_CONTAINERS = "container:"
_ADDRESSES = ("IPv4Address", "IPv6Address")


def networks_of_container(wanted: Json) -> tuple[str, ...]:
    """Return the user-defined networks of a new container, by the names in its request."""
    mode = str(_get_dict_field(wanted, "HostConfig").get("NetworkMode") or "")
    names = dict.fromkeys((mode, *map(str, _get_endpoints_config(wanted))))
    own = {*ENGINE_BUILTIN_NETWORKS, "", "default"}
    return tuple(name for name in names if name not in own and not name.startswith(_OTHER_CONTAINERS))


def build_attach_request(wanted: Json, name: str, networks: Iterable[str]) -> AttachContainer:
    """Return the cluster admission request for a new container."""
    host, endpoints = _get_dict_field(wanted, "HostConfig"), _get_endpoints_config(wanted)
    return AttachContainer(
        networks=tuple(parse_network_attachment(each, endpoints.get(each)) for each in networks),
        name=name.lstrip("/"),
        image=str(wanted.get("Image") or ""),
        hostname=str(wanted.get("Hostname") or ""),
        name_servers=_get_string_list_field(host, "Dns"),
        dns_search=_get_string_list_field(host, "DnsSearch"),
        dns_options=_get_string_list_field(host, "DnsOptions"),
    )


def parse_network_attachment(network: str, endpoint: object) -> NetworkAttachmentConfig:
    """Return a container's requested attachment to a network, with any addresses that it specifies."""
    config = endpoint if isinstance(endpoint, Mapping) else {}
    addresses = _get_dict_field(config, "IPAMConfig")
    return NetworkAttachmentConfig(
        target=NetworkId(network),
        aliases=_get_string_list_field(config, "Aliases"),
        addresses=tuple(str(addresses[key]) for key in _ADDRESSES if addresses.get(key)),
    )


def engine_create_request(
    wanted: Json, attachments: Mapping[str, ContainerAttachment], labels: Json, resolver: str
) -> Json:
    """Rewrite a container creation request for the engine.

    ``attachments`` has the allocated attachments, by the network names in the request. ``resolver`` is the path of the
    container's resolv.conf on the node, or empty if there is none.
    """
    host, endpoints = {**_get_dict_field(wanted, "HostConfig")}, {**_get_endpoints_config(wanted)}
    mode = str(host.get("NetworkMode") or "")
    if mode in attachments:
        host["NetworkMode"] = to_engine_network_name(attachments[mode].network_id)
        endpoints.setdefault(mode, None)
    servers = [each.name_server for each in attachments.values() if each.name_server]
    if resolver and set(networks_of_container(wanted)) == attachments.keys() and not _has_resolv_conf_mount(host):
        host["Mounts"] = [*_get_list_field(host, "Mounts"), {"Type": "bind", "Source": resolver, "Target": RESOLVER}]
    elif servers:
        # Use only the cluster's DNS server, which forwards other queries to the servers that the user specified.
        host["Dns"] = servers[:1]
    joined = {
        to_engine_network_name(attachments[name].network_id) if name in attachments else name: build_endpoint_settings(
            attachments.get(name), config
        )
        for name, config in endpoints.items()
    }
    return {
        **wanted,
        "HostConfig": host,
        "Labels": {**_get_dict_field(wanted, "Labels"), **labels},
        "NetworkingConfig": {"EndpointsConfig": joined},
    }


def build_endpoint_settings(allocated: ContainerAttachment | None, config: object) -> object:
    """Return the engine's endpoint settings for a container's network attachment.

    Aliases on overlay networks are omitted, so that the cluster's DNS resolves them. The engine's DNS would return only
    the containers on this node.
    """
    if allocated is None:
        return config
    known = config if isinstance(config, Mapping) else {}
    addresses = {f"IPv{ip_address(each).version}Address": each for each in allocated.addresses}
    aliases = [] if allocated.name_server else [*_get_string_list_field(known, "Aliases")]
    return {**known, "Aliases": aliases, "IPAMConfig": addresses}


def engine_network_name(ref: str, networks: Iterable[Json]) -> str:
    """Return the engine's name for a cluster network given by name or ID, or an empty string if the engine doesn't have
    it.
    """
    for each in networks:
        labels = _get_dict_field(each, "Labels")
        if ref in {labels.get(NETWORK_LABEL), labels.get(NAME_LABEL)}:
            return str(each["Name"])
    return ""


def with_cluster_network_names(container: Json, networks: Iterable[Json]) -> Json:
    """Replace the engine's network names in a container's details with the cluster's names.

    Clients compare these names with those in their request. The IPAM configuration is cleared, because the user didn't
    choose the addresses.
    """
    engine_networks = {
        each["Name"]: _get_dict_field(each, "Labels")
        for each in networks
        if NETWORK_LABEL in _get_dict_field(each, "Labels")
    }
    host, settings = _get_dict_field(container, "HostConfig"), _get_dict_field(container, "NetworkSettings")
    mode = host.get("NetworkMode")
    joined = {
        engine_networks[name][NAME_LABEL] if name in engine_networks else name: (
            {**endpoint, "NetworkID": engine_networks[name][NETWORK_LABEL], "IPAMConfig": {}}
            if name in engine_networks
            else endpoint
        )
        for name, endpoint in _get_dict_field(settings, "Networks").items()
    }
    return {
        **container,
        "HostConfig": {**host, "NetworkMode": engine_networks[mode][NAME_LABEL] if mode in engine_networks else mode},
        "NetworkSettings": {**settings, "Networks": joined},
    }


def build_attachment_labels(admitted: AttachContainerReply) -> Json:
    """Return the labels that record a container's attachments."""
    attachments = msgspec.json.encode(
        {to_engine_network_name(each.network_id): each for each in admitted.places}
    ).decode()
    return {STANDALONE_LABEL: admitted.task_id, ATTACHMENTS_LABEL: attachments}


def find_recorded_attachment(engine_name: str, container: Json) -> ContainerAttachment | None:
    """Return a container's recorded attachment to a cluster network, even if the container isn't connected now."""
    encoded = _get_dict_field(_get_dict_field(container, "Config"), "Labels").get(ATTACHMENTS_LABEL)
    return msgspec.json.decode(encoded, type=dict[str, ContainerAttachment]).get(engine_name) if encoded else None


def is_never_started(container: Json) -> bool:
    """Return whether a container has never been started. Its attachments stay reserved until then."""
    return _get_dict_field(container, "State").get("Status") == "created"


def task_if_last_network(engine_name: str, container: Json) -> TaskId | None:
    """Return the task that holds a container's attachments, if this is the container's only cluster network."""
    joined = _get_dict_field(_get_dict_field(container, "NetworkSettings"), "Networks").keys() - {engine_name}
    task_id = _get_dict_field(_get_dict_field(container, "Config"), "Labels").get(STANDALONE_LABEL)
    return TaskId(task_id) if task_id and not any(map(is_cluster_network, joined)) else None


def _has_resolv_conf_mount(host: Json) -> bool:
    targets = [each.get("Target") for each in _get_list_field(host, "Mounts") if isinstance(each, dict)]
    return RESOLVER in targets or any(RESOLVER in bind.split(":") for bind in _get_string_list_field(host, "Binds"))


def _get_endpoints_config(wanted: Json) -> Json:
    return _get_dict_field(_get_dict_field(wanted, "NetworkingConfig"), "EndpointsConfig")


def _get_dict_field(value: Mapping[str, object], key: str) -> Json:
    found = value.get(key)
    return found if isinstance(found, dict) else {}


def _get_string_list_field(value: Mapping[str, object], key: str) -> tuple[str, ...]:
    return tuple(map(str, _get_list_field(value, key)))


def _get_list_field(value: Mapping[str, object], key: str) -> list[object]:
    found = value.get(key)
    return found if isinstance(found, list) else []
