"""Restricts the DNS names that a service can have on a shared network if its user has access only to certain stacks.

This prevents the user from capturing traffic that is meant for another stack.

A network is shared if it belongs to another stack, is labeled as shared with one, or has a service of one. The services
on that network that are outside the user's stacks are called neighbors. A name is rejected if a neighbor could use the
same name to refer to something else.

Names are case-insensitive, and a hostname is checked after template expansion. A service keeps the names that it
already has, because an admin may have set them.

Stack files give every service its short name as an alias, so names like ``db`` are common. Such a name is allowed if
the only conflict is with a service in a neighbor's own stack, on another overlay network. In that case,
``overlay.core.names`` resolves the name to the neighbor's own stack. This exception doesn't apply to bridge networks,
where Docker resolves names and has no such preference.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.networking.host_names import to_host_name
from swarmbus.kit.model.networking.network_drivers import is_overlay
from swarmbus.kit.model.objects import Network, Service, get_spec_stack, get_stack_name
from swarmbus.kit.model.security.stack_ownership import StackOwnership
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import get_allowed_stack_patterns, matches_any_stack
from swarmbus.kit.model.syntax.template_parser import Action, BadTemplate, Budget, Call, parse_template
from swarmbus.kit.model.validation.validate import NAME_LENGTH_MAX

HOSTNAME_CHARACTERS_MAX = 1024
"""The length limit for hostname templates and their expansions. No valid hostname is that long."""
_LABEL_FIELD = ".Service.Labels."
_SLOT = re.compile(r"[a-z0-9]{25}|[0-9]+")
"""The values of ``{{.Task.Slot}}``: a node ID in a global service, and a number otherwise."""
_RESERVED = re.compile(r"localhost|[0-9a-f]{12}")
"""Matches the names that no service can use: ``localhost``, and short container IDs, which resolve to their containers."""


class _DnsName(NamedTuple):
    text: str
    """The name in lowercase, with 1 substituted for the slot number."""
    has_slot: bool = False


class _DnsNameSet:
    """The DNS names of other services.

    A name that contains ``{{.Task.Slot}}`` matches every name that differs from it only in numbers or node IDs.
    """

    def __init__(self, names: set[_DnsName]) -> None:
        self._texts = {name.text for name in names}
        self._shapes = {_SLOT.sub("1", name.text) for name in names}
        self._slot_shapes = {_SLOT.sub("1", name.text) for name in names if name.has_slot}

    def __contains__(self, name: _DnsName) -> bool:
        shapes = self._shapes if name.has_slot else self._slot_shapes
        return name.text in self._texts or _SLOT.sub("1", name.text) in shapes


class NeighborNames:
    """The names that other stacks' services use on one network. They are computed only if a write adds a name."""

    def __init__(self, bounds: StackOwnership, network: Network) -> None:
        self.network = network
        neighbors = [each for each in bounds.others if _is_attached_to_network(each.spec, network)]
        patterns = get_allowed_stack_patterns(network.spec.annotations.labels)
        is_offered = not all(matches_any_stack(each, bounds.user.stacks) for each in patterns)
        self.is_shared = not bounds.owns(network) or bool(neighbors) or is_offered
        self._bounds = bounds
        self._neighbors = neighbors

    @cached_property
    def taken(self) -> _DnsNameSet:
        return _DnsNameSet({*_get_dns_names_on_network(each.spec, self.network) for each in self._neighbors})

    @cached_property
    def shadowed(self) -> _DnsNameSet:
        return _DnsNameSet(
            _find_neighbor_dns_names(self._bounds, self.network, self._neighbors) if self._neighbors else set()
        )


def find_dns_name_conflicts(
    bounds: StackOwnership, neighbors: NeighborNames, spec: ServiceSpec, before: ServiceSpec
) -> Iterator[Problem]:
    """Yield a problem for each new DNS name of a service that could misdirect other stacks' traffic on a network."""
    network = neighbors.network
    if not neighbors.is_shared:
        return
    if _expand_hostname_template(spec) is None and not (
        _is_attached_to_network(before, network) and _is_hostname_unchanged(spec, before)
    ):
        yield Problem(
            path="task.container.hostname",
            reason=f"must be known before deployment, because network {network.name} is shared",
            value=spec.task.container.hostname[:HOSTNAME_CHARACTERS_MAX],
            hint="use only {{.Service.Name}}, {{.Service.Labels.KEY}}, and {{.Task.Slot}} in it, or ask an admin",
        )
    new = _get_dns_names_on_network(spec, network) - _get_dns_names_on_network(before, network)
    stack = get_spec_stack(spec)
    for name in sorted(new):
        hint = "rename the service, or change its alias or hostname"
        if name in neighbors.taken:
            reason = f"the name is taken on network {network.name}"
        elif name in neighbors.shadowed:
            reason = f"the name is taken on another network of a service on network {network.name}"
        elif "." in name.text and name != _DnsName(to_host_name(spec.annotations.name)):
            reason, hint = (
                f"contains a dot, so it could shadow another name on network {network.name}",
                "remove the dot, or ask an admin",
            )
        elif (
            _RESERVED.fullmatch(name.text)
            or _has_foreign_prefix(bounds, stack, name.text)
            or _has_listed_prefix(bounds, stack, network, name.text)
        ):
            reason = f"the name is reserved on network {network.name}"
        else:
            continue
        yield Problem(path="task.networks", reason=reason, value=name.text, hint=hint)


def _find_neighbor_dns_names(bounds: StackOwnership, shared: Network, neighbors: list[Service]) -> set[_DnsName]:
    """Return the names that neighboring services resolve on their other networks.

    A service with one of these names on the shared network could receive those services' traffic instead.
    """
    networks = {ref: each for each in bounds.inventory.networks for ref in (each.name, each.id)}
    members: defaultdict[str, list[Service]] = defaultdict(list)
    for service in bounds.others:
        for network in _get_service_networks(service, networks):
            members[network.id].append(service)
    # Each entry is a network ID and the stack whose names on that network can't be shadowed.
    exposed: set[tuple[str, str]] = set()
    for neighbor in neighbors:
        attached = _get_service_networks(neighbor, networks)
        preferred = get_stack_name(neighbor) if all(map(is_overlay, attached)) else ""
        for network in attached:
            is_searched_first = bool(preferred) and get_stack_name(network) == preferred != get_stack_name(shared)
            if network.id != shared.id and not is_searched_first:
                exposed.add((network.id, preferred))
    return {
        *_get_dns_names_on_network(service.spec, networks[network_id])
        for network_id, preferred in exposed
        for service in members[network_id]
        if not preferred or get_stack_name(service) != preferred
    }


def _has_foreign_prefix(bounds: StackOwnership, stack: str, name: str) -> bool:
    """Return whether a name starts with the prefix of another stack.

    If several stacks match, the longest prefix applies. For example, ``site_old_db`` belongs to ``site_old``, not
    ``site``.
    """
    own_length = len(stack) if name.startswith(f"{stack.lower()}_") else 0
    return any(len(other) > own_length and name.startswith(f"{other.lower()}_") for other in bounds.other_stacks)


def _has_listed_prefix(bounds: StackOwnership, stack: str, network: Network, name: str) -> bool:
    """Return whether a name starts with the prefix of another stack that the network is shared with.

    That stack doesn't have to be deployed yet. A stack pattern that starts with a wildcard reserves no prefix, because
    it would match ordinary names like ``my_app``.
    """
    if name.startswith(f"{stack.lower()}_"):
        return False
    listed = [
        each.lower() for each in get_allowed_stack_patterns(network.spec.annotations.labels) if each[0] not in "*?"
    ]
    own = [each.lower() for each in bounds.user.stacks]
    prefixes = (name[:end] for end, letter in enumerate(name[:NAME_LENGTH_MAX]) if letter == "_")
    return any(matches_any_stack(prefix, listed) and not matches_any_stack(prefix, own) for prefix in prefixes)


def _get_service_networks(service: Service, networks: dict[str, Network]) -> list[Network]:
    return [networks[each.target] for each in service.spec.task.networks if each.target in networks]


def _is_attached_to_network(spec: ServiceSpec, network: Network) -> bool:
    return any(each.target in {network.id, network.name} for each in spec.task.networks)


def _get_dns_names_on_network(spec: ServiceSpec, network: Network) -> set[_DnsName]:
    """Return the names of a service and its tasks on a network. All other names, like ``tasks.db``, derive from these."""
    attachments = [each for each in spec.task.networks if each.target in {network.id, network.name}]
    if not attachments:
        return set()
    texts = (spec.annotations.name, *(*each.aliases for each in attachments))
    names = (*(_DnsName(text.lower()) for text in texts), _expand_hostname_template(spec))
    return {name for name in names if name is not None and name.text}


def _expand_hostname_template(spec: ServiceSpec) -> _DnsName | None:
    """Return a service's hostname with its template expanded, or None if the result isn't known before deployment.

    The template can contain only text, the service's name and labels, and the slot. Conditions and functions aren't
    evaluated, because their result can differ for a single slot or node.
    """
    template, labels = spec.task.container.hostname, spec.annotations.labels
    if len(template) > HOSTNAME_CHARACTERS_MAX:
        return None
    try:
        nodes = parse_template(template, Budget())
    except BadTemplate:
        return None
    text, has_slot = "", False
    for node in nodes:
        match node:
            case str():
                text += node
            case Action(variable="", expression=Call(name=".Task.Slot", arguments=())):
                text, has_slot = f"{text}1", True
            case Action(variable="", expression=Call(name=".Service.Name", arguments=())):
                text += spec.annotations.name
            case Action(variable="", expression=Call(name=field, arguments=())) if field.startswith(_LABEL_FIELD):
                text += labels.get(field.removeprefix(_LABEL_FIELD), "")
            case _:
                return None
        if len(text) > HOSTNAME_CHARACTERS_MAX:
            return None
    return _DnsName(text.lower(), has_slot)


def _is_hostname_unchanged(spec: ServiceSpec, before: ServiceSpec) -> bool:
    """Return whether an update leaves a hostname template and its inputs unchanged."""
    template = spec.task.container.hostname
    has_same_inputs = "Labels" not in template or spec.annotations.labels == before.annotations.labels
    return template == before.task.container.hostname and has_same_inputs
