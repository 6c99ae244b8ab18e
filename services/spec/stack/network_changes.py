"""Plans the network changes of a deployment.

Networks are immutable, so an existing network with different settings is an error, and must be removed first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.networking.network_rules import BRIDGE
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.spec_edits import replace_labels, replace_task, without_keys
from swarmbus.kit.model.specs import (
    NetworkSpec,
    ServiceSpec,
)
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL
from swarmbus.spec.stack.networks import NOUN, StackNetwork
from swarmbus.spec.stack.secret_changes import ObjectDeployStep


def plan_network_changes(
    wanted: Iterable[StackNetwork], existing: Mapping[str, Network], label: str, stack: str, *, prune: bool
) -> tuple[ObjectDeployStep, ...]:
    """Return a step for each network.

    Raises NotFound if an external network is missing, and FailedPrecondition if a network exists with different
    settings.
    """
    steps = []
    names = set()
    for network in wanted:
        names.add(network.name)
        known = existing.get(network.name)
        if network.spec is None:
            if known is None and not network.is_engine_builtin:
                raise NotFound(f"external network {network.name!r} not found")
            continue
        if known is not None and known.spec != _normalize_spec_for_comparison(network, known.spec):
            hint = "networks can't be changed: use a different name, or first remove the network and its services"
            raise FailedPrecondition(f"network {network.name!r} already exists with different settings; {hint}")
        steps.append(ObjectDeployStep(verb="create" if known is None else "leave", noun=NOUN, name=network.name))
    gone = sorted(set(list_stack_network_names(existing, label, stack)) - names) if prune else []
    return (*steps, *(ObjectDeployStep(verb="remove", noun=NOUN, name=name) for name in gone))


def _normalize_spec_for_comparison(wanted: StackNetwork, existing: NetworkSpec) -> NetworkSpec:
    """Return the desired network spec, adjusted for comparison with the existing network.

    The existing drivers are used if the file specifies none or equivalent ones. The stack expiry label is also copied
    from the existing network. A preview stack may have become permanent, but networks are immutable, so the label can't
    be updated.
    """
    assert wanted.spec is not None, "external networks aren't compared"
    spec = replace(wanted.spec, ipam_driver=existing.ipam_driver)
    labels = without_keys(spec.annotations.labels, EXPIRY_LABEL)
    labels |= {name: value for name, value in existing.annotations.labels.items() if name == EXPIRY_LABEL}
    spec = replace_labels(spec, labels)
    if not wanted.any_driver and (spec.driver.name or BRIDGE) != (existing.driver.name or BRIDGE):
        return spec
    return replace(spec, driver=replace(spec.driver, name=existing.driver.name))


def list_stack_network_names(existing: Mapping[str, Network], label: str, stack: str) -> list[str]:
    """Return the names of a stack's networks, except the retained ones."""
    own = ((name, each.spec.annotations) for name, each in existing.items())
    return sorted(name for name, each in own if each.labels.get(label) == stack and not is_retained(each))


def with_network_ids(spec: ServiceSpec, existing: Mapping[str, Network]) -> ServiceSpec:
    """Replace network names in a spec with IDs. A network that doesn't exist yet keeps its name."""
    networks = tuple(
        replace(each, target=existing[each.target].id) if each.target in existing else each
        for each in spec.task.networks
    )
    return replace_task(spec, networks=networks)
