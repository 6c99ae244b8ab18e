"""Groups the tasks of one service version, which have the same node requirements and are scheduled together.

The scheduler creates a group from a stored spec version, and the filters and placement strategies read it.

Invariant: a group is immutable. Each new version of a service gets a new group.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec import Struct
from msgspec.structs import force_setattr

from swarmbus.dispatcher.core.scheduler.node_index.free_resources import size_class
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.states import PlacementStrategy, Protocol
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.constraints import Constraint

GroupKey = tuple[ServiceId, int]
"""A service ID and spec version."""
HostPort = tuple[int, Protocol]
ResourceKey = str | HostPort
"""Something that a task reserves on its node: a resource, or a host port."""
CPU = "cpu"
MEMORY = "memory"
GENERIC = "generic/"
"""The prefix that distinguishes the names of generic resources from ``CPU`` and ``MEMORY``."""

_encode = msgspec.msgpack.Encoder().encode


class ResourceRequirement(Struct, frozen=True, gc=False):
    """An amount of one resource."""

    resource: str
    amount: int
    size: int
    """The amount's size class, as computed by ``size_class``."""


class VolumeRequirement(Struct, frozen=True, gc=False):
    """A mount of type cluster."""

    source: str
    """A volume name, or ``group:`` followed by a group name, which matches any volume in the group."""
    target: str
    read_only: bool = False


def build_requirements(amounts: Mapping[str, int]) -> tuple[ResourceRequirement, ...]:
    """Return a requirement for each positive amount."""
    return tuple(
        ResourceRequirement(resource, amount, size_class(amount)) for resource, amount in amounts.items() if amount > 0
    )


class SchedulingGroup(FrozenStruct, eq=False, gc=False):
    """The requirements that all tasks of a group share."""

    service: ServiceId
    version: int = 1
    name: str = ""
    """The service name, which other services use in affinity and anti-affinity rules."""
    needs: tuple[ResourceRequirement, ...] = ()
    drivers: tuple[str, ...] = ()
    """The required drivers and plugins, as capability names from ``node_attributes.py``."""
    constraints: tuple[Constraint, ...] = ()
    platforms: tuple[Platform, ...] = ()
    host_ports: tuple[HostPort, ...] = ()
    volumes: tuple[VolumeRequirement, ...] = ()
    max_replicas: int = 0
    """The maximum number of the service's tasks per node, or 0 for no limit."""
    preferences: tuple[str, ...] = ()
    """The labels to spread tasks by, most important first."""
    affinity: tuple[str, ...] = ()
    """Services that must have a task on the node."""
    anti_affinity: tuple[str, ...] = ()
    """Services that must not have a task on the node."""
    is_system: bool = False
    """Whether this is a system service, which the anti-affinity rules of other services don't restrict."""
    priority: int = 0
    strategy: PlacementStrategy = PlacementStrategy.SPREAD
    key: GroupKey = (ServiceId(""), 0)
    signature: tuple[object, ...] = ()
    """A key that is equal for groups with the same node requirements.

    It doesn't cover anti-affinity rules in other services that name this service.
    """
    has_individual_assignments: bool = False
    """Whether each task gets its own assignment of generic resources or volumes."""

    def __post_init__(self) -> None:
        force_setattr(self, "key", (self.service, self.version))
        own = (self.service, self.max_replicas) if self.max_replicas else ()
        needs = tuple([(need.resource, need.amount) for need in self.needs])
        requirements = (self.drivers, self.constraints, self.platforms, self.host_ports, self.volumes)
        # Encode the requirements as bytes, which compare quickly, because groups are often looked up by signature.
        rest = _encode((*requirements, self.affinity, self.anti_affinity, own))
        force_setattr(self, "signature", (needs, rest))
        has_individual_assignments = bool(self.volumes) or any(need.resource.startswith(GENERIC) for need in self.needs)
        force_setattr(self, "has_individual_assignments", has_individual_assignments)

    def required_amount(self, resource_key: ResourceKey) -> int:
        """Return the amount of a resource that a task needs, or 1 for a host port that it uses."""
        if isinstance(resource_key, tuple):
            return int(resource_key in self.host_ports)
        return next((need.amount for need in self.needs if need.resource == resource_key), 0)
