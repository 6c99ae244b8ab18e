"""Filters for list requests. An object must match every filter type, and any one value within a type."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import NamedT
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import Filters, ListRequest
from swarmbus.kit.model.objects import (
    Config,
    Extension,
    Network,
    Node,
    Resource,
    Secret,
    Service,
    Volume,
)
from swarmbus.kit.model.objects_part import list_unlisted_kinds
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.view import StoreView

_LISTS = ("names", "service_ids", "node_ids", "kinds")


PREFIXES_MAX = 1000
"""The maximum number of prefixes in a request. Each prefix is compared with every object."""


def with_indexed_filters[RequestT: Value](request: RequestT) -> RequestT:
    """Return the request with its filter values indexed for constant-time lookup. Raises InvalidArgument."""
    if not isinstance(request, ListRequest):
        return request
    filters = request.filters
    for field in ("name_prefixes", "id_prefixes"):
        if len(getattr(filters, field)) > PREFIXES_MAX:
            hint = "split the request, or list all objects"
            raise InvalidArgument.at(f"filters.{field}", f"has more than {PREFIXES_MAX} values", hint=hint)
    listed = {name: values for name in _LISTS if len(values := getattr(filters, name)) > 1}
    # Replace each tuple with a dict's keys, which preserve its order and have constant-time lookup.
    return replace(request, filters=replace(filters, **{name: dict.fromkeys(listed[name]) for name in listed}))


def list_services(view: StoreView, filters: Filters) -> tuple[Service, ...]:
    found = (each for each in view.services.values() if matches_any(each.id, filters.service_ids))
    return _sort_by_name(each for each in found if _matches_name_and_labels(filters, each))


def list_networks(view: StoreView, filters: Filters) -> tuple[Network, ...]:
    return _sort_by_name(each for each in view.networks.values() if _matches_name_and_labels(filters, each))


def list_volumes(view: StoreView, filters: Filters) -> tuple[Volume, ...]:
    return _sort_by_name(each for each in view.volumes.values() if matches_filters(each, filters))


def list_extensions(view: StoreView, filters: Filters) -> tuple[Extension, ...]:
    found = (
        each
        for each in view.extensions.values()
        if each.name not in list_unlisted_kinds() or each.name in filters.names
    )
    return _sort_by_name(each for each in found if matches_filters(each, filters))


def list_resources(view: StoreView, filters: Filters) -> tuple[Resource, ...]:
    kinds = {kind.lower() for kind in filters.kinds}
    listed = (each for each in view.resources.values() if kinds or each.spec.kind not in list_unlisted_kinds())
    found = (each for each in listed if matches_any(each.spec.kind.lower(), kinds))
    return _sort_by_name(each for each in found if matches_filters(each, filters))


def list_nodes(view: StoreView, filters: Filters) -> tuple[Node, ...]:
    """Return nodes sorted by hostname, then ID.

    ``labels`` filters on engine labels, ``node_labels`` on user-set labels.
    """
    found = (
        node
        for node in view.nodes.values()
        if (filters.archived or not node.status.archived)
        and _matches_name_and_id(filters, node.id, node.name)
        and matches_labels(filters.labels, node.description.engine.labels)
        and matches_labels(filters.node_labels, node.spec.annotations.labels)
        and matches_any(node.role, filters.roles)
        and matches_any(node.spec.membership, filters.memberships)
        and matches_any(node.id, filters.node_ids)
    )
    return tuple(sorted(found, key=lambda node: (node.description.hostname, node.id)))


def matches_filters(obj: Secret | Config | Volume | Extension | Resource, filters: Filters) -> bool:
    """Return whether an object matches the filters.

    As in SwarmKit, an object of these types needs to match only one of the name, name prefix, and ID prefix filters.
    """
    name = obj.name
    if filters.names or filters.name_prefixes or filters.id_prefixes:
        is_named = name in filters.names or any(name.startswith(prefix) for prefix in filters.name_prefixes)
        if not is_named and not any(obj.id.startswith(prefix) for prefix in filters.id_prefixes):
            return False
    return matches_labels(filters.labels, obj.spec.annotations.labels)


def _sort_by_name(objects: Iterable[NamedT]) -> tuple[NamedT, ...]:
    return tuple(sorted(objects, key=lambda each: each.name))


def _matches_name_and_labels(filters: Filters, obj: Service | Network) -> bool:
    annotations = obj.spec.annotations
    return _matches_name_and_id(filters, obj.id, annotations.name) and matches_labels(
        filters.labels, annotations.labels
    )


def _matches_name_and_id(filters: Filters, object_id: str, name: str) -> bool:
    if filters.names and name not in filters.names:
        return False
    if filters.name_prefixes and not any(name.startswith(prefix) for prefix in filters.name_prefixes):
        return False
    return matches_id_prefix(filters, object_id)


def matches_id_prefix(filters: Filters, object_id: str) -> bool:
    return not filters.id_prefixes or any(object_id.startswith(prefix) for prefix in filters.id_prefixes)


def matches_labels(wanted: Mapping[str, str], labels: Mapping[str, str]) -> bool:
    """Return whether the labels match. An empty filter value requires only that the key exists."""
    return all(key in labels and (not value or labels[key] == value) for key, value in wanted.items())


def matches_any(value: object, wanted: Collection[object]) -> bool:
    return not wanted or value in wanted
