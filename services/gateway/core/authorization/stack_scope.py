"""Determines which objects a user may see when the user's access is limited to certain stacks.

``stack_permissions`` uses this module.

Invariant: objects of a type that this module doesn't handle are hidden.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import product
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from swarmbus.kit.errors import NotFound, SwarmError, from_wire
from swarmbus.kit.messages.control import ServiceStatus, TaskCount
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.rebalance import Move
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.networking.engine_names import GLIBC_LABEL
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    EngineDescription,
    Network,
    Node,
    NodeCertificate,
    NodeDescription,
    NodeStatus,
    RootCa,
    Secret,
    Service,
    SpecVersion,
    Task,
    Volume,
)
from swarmbus.kit.model.security.stack_ownership import Owned, StackObjects, StackOwnership
from swarmbus.kit.model.specs import Annotations, NodeSpec
from swarmbus.kit.model.stacks import get_allowed_stack_patterns, matches_any_stack
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.status.issues import SAFE_MODE_ID
from swarmbus.kit.model.syntax.wildcards import NameSet
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES, HOST_FIREWALL
from swarmbus.kit.model.typed_data.report_types import NodeCapability

_MASK = "(outside your stacks)"


class ClusterObjectSnapshot(StackObjects):
    """The cluster objects that are needed to resolve the names in a request and to filter its reply."""

    tasks: tuple[Task, ...] = ()
    """Only the tasks of the user's own services."""
    local_volumes: tuple[LocalVolumeEntry, ...] = ()


class StackScope(StackOwnership):
    """A user's view of the cluster for the duration of one request."""

    inventory: ClusterObjectSnapshot

    def can_see(self, obj: Owned) -> bool:
        """Return whether the user owns an object, or the object is shared with a stack name that the user may use.

        The ingress network is visible to all users.
        """
        if self.owns(obj) or (isinstance(obj, Network) and obj.spec.ingress):
            return True
        if isinstance(obj, Service):
            return False
        pairs = product(get_allowed_stack_patterns(obj.spec.annotations.labels), self.user.stacks)
        return any(matches_any_stack(one, (mine,)) or matches_any_stack(mine, (one,)) for one, mine in pairs)

    def find[OwnedT: (Service, Secret, Config, Network, Volume)](
        self, noun: str, objects: Iterable[OwnedT], ref: str
    ) -> OwnedT:
        """Find a visible object by ID, name, or ID prefix. Raises NotFound.

        Hidden objects are ignored, so they can't make a name or prefix ambiguous.
        """
        own = [each for each in objects if self.can_see(each)]
        current = [each for each in own if getattr(each, "superseded_by", None) is None]
        found = (
            [each for each in own if each.id == ref]
            or [each for each in current if each.name.lower() == ref.lower()]
            or [each for each in own if ref and each.id.startswith(ref)]
        )
        if len(found) != 1:
            raise self.not_found_error(noun, ref)
        return found[0]

    def find_owned_object[OwnedT: (Service, Secret, Config, Network, Volume)](
        self, noun: str, objects: Iterable[OwnedT], ref: str
    ) -> OwnedT:
        """Like ``find``, but only for objects that the user may change, which excludes those shared by other stacks."""
        found = self.find(noun, objects, ref)
        if not self.owns(found):
            raise self.not_found_error(noun, ref)
        return found

    # -- filtering replies

    def filter_reply[ValueT](self, value: ValueT) -> ValueT:
        """Remove hidden objects from a reply. Raises NotFound if a required object is hidden."""
        filtered: dict[str, object] = {}
        for field in msgspec.structs.fields(type(value)):  # type: ignore[arg-type]
            field_value = getattr(value, field.name)
            if isinstance(field_value, tuple):
                filtered[field.name] = tuple(
                    each for visible_part in field_value if (each := self.filter_object(visible_part)) is not None
                )
            elif isinstance(field_value, Struct):
                filtered[field.name] = self.filter_object(field_value)
                if filtered[field.name] is None and field.required:
                    raise NotFound(f"object not found in {self.stacks_description}")
        return replace(value, **filtered)  # type: ignore[type-var]

    def filter_object(self, obj: Any) -> object | None:
        """Return the visible part of an object, or None if it is hidden."""
        match obj:
            case Node():
                return _strip_node_details(obj)
            case Cluster():
                return _strip_cluster_settings(obj)
            case str():
                return obj if obj in self.own_service_names else None  # Strings in a reply's lists are service names.
            case _:
                return self._filter_stack_object(obj)

    def _filter_stack_object(self, obj: Any) -> object | None:
        match obj:
            case Service():
                return self.hide_foreign_previous_spec(obj) if self.owns(obj) else None
            case Secret() | Config() | Network() | Volume():
                return obj if self.can_see(obj) else None
            case SpecVersion():
                return obj if self.owns(obj) or self._is_current_version(obj) else None
            case Task() | ServiceStatus() | TaskCount():
                return obj if obj.service_id in self.own_services else None
            case LocalVolumeEntry():
                return self._filter_local_volume(obj)
            case VolumeProblem():
                is_owned = obj.service in self.own_service_names if obj.service else self.sees_local_volume(obj.volume)
                return obj if is_owned else None
            case Move():
                return obj if obj.service_name in self.own_service_names else None
            case Issue() if obj.id == SAFE_MODE_ID:  # It stops every stack. Its details can name any object.
                text = "the leader is in safe mode, and runs no releases until an admin has repaired it"
                return Issue(kind=obj.kind, id=obj.id, name=obj.name, severity=obj.severity, since=obj.since, text=text)
            case Issue():
                cause = obj.caused_by.partition(":/")[0]  # The key of a disk's issue ends with a path on its node.
                return replace(obj, caused_by=cause) if matches_any_stack(obj.stack, self.user.stacks) else None
            case _:
                return None

    def _is_current_version(self, version: SpecVersion) -> bool:
        """Return whether one of the user's services still uses this version of a task spec.

        The version may have been created while the service belonged to another stack.
        """
        service = self.own_services.get(version.service_id)
        return service is not None and service.spec.task == version.task

    def _filter_local_volume(self, entry: LocalVolumeEntry) -> LocalVolumeEntry | None:
        if not self.sees_local_volume(entry.volume.name):
            return None
        return replace(entry, used_by=tuple(each for each in entry.used_by if self._is_own_slot(each)))

    def _is_own_slot(self, name: str) -> bool:
        """Return whether a name is one of the user's services or one of their slots, such as ``db.1``."""
        return name in self.own_service_names or name.rpartition(".")[0] in self.own_service_names

    # -- masking names in messages

    def mask_hidden_names(self, value: Any, requested_name: str = "") -> Any:
        """Recursively mask the names and IDs of hidden objects in text.

        ``requested_name``, a name from the user's request, is preserved.
        """
        match value:
            case str() if self._hidden_object_names is not None:
                return self._hidden_object_names.replace(
                    value, lambda name: requested_name if name == requested_name else _MASK
                )
            case tuple():
                return tuple(self.mask_hidden_names(each, requested_name) for each in value)
            case Struct():
                fields = {
                    name: self.mask_hidden_names(getattr(value, name), requested_name)
                    for name in value.__struct_fields__
                }
                return replace(value, **fields)
            case _:
                return value

    def mask_names_in_error(self, error: SwarmError, requested_name: str) -> SwarmError:
        """Return an error that reveals only the existence of hidden objects, and not their names."""
        problems, dependents = self.mask_hidden_names(
            (error.details.problems, error.details.dependents), requested_name
        )
        details = replace(error.details, problems=problems, dependents=dependents)
        return from_wire(error.code, self.mask_hidden_names(error.message, requested_name), details)

    @cached_property
    def _hidden_object_names(self) -> NameSet | None:
        inventory = self.inventory
        objects: Sequence[Owned] = (
            *self.others, *inventory.secrets, *inventory.configs, *inventory.networks, *inventory.volumes,
        )  # fmt: skip
        hidden = {name for each in objects if not self.can_see(each) for name in (each.id, each.name)}
        hidden |= {each.volume.name for each in inventory.local_volumes if not self.sees_local_volume(each.volume.name)}
        hidden |= self.other_stacks
        hidden -= {*self.own_service_names, ""}
        return NameSet(hidden) if hidden else None


def _strip_node_details(node: Node) -> Node:
    """Reduce a node to the fields that deployments need, plus a manager's certificate.

    Omits labels, metrics, and settings.
    """
    is_manager = node.role is Role.MANAGER
    description, status = node.description, node.status
    needed = {
        NodeCapability.OVERLAY,
        NodeCapability.CONFINEMENT,
        NodeCapability.TASK_FIREWALL,
        NodeCapability.LOOPBACK_PORTS,
        NodeCapability.RUNTIMES,
        NodeCapability.APP_PACKAGES,
    }
    labels = {name: value for name, value in description.engine.labels.items() if name == GLIBC_LABEL}
    visible = NodeDescription(
        hostname=description.hostname,
        platform=description.platform,
        engine=EngineDescription(labels=labels),
        drivers=description.drivers,
    )
    visible = CAPABILITIES.add(visible, CAPABILITIES.read(node) & needed)
    return Node(
        id=node.id,
        meta=node.meta,
        spec=NodeSpec(annotations=Annotations(name=node.spec.annotations.name), availability=node.spec.availability),
        description=HOST_FIREWALL.add(visible, HOST_FIREWALL.read(node)),
        status=NodeStatus(
            state=status.state, since=status.since, archived=status.archived, addr=status.addr if is_manager else ""
        ),
        manager_status=node.manager_status,
        certificate=NodeCertificate(certificate=node.certificate.certificate) if is_manager else NodeCertificate(),
        role=node.role,
        remote_addr=node.remote_addr,
    )


def _strip_cluster_settings(cluster: Cluster) -> Cluster:
    """Reduce a cluster to its identity, without any settings."""
    root = RootCa(ca_cert=cluster.root_ca.ca_cert, digest=cluster.root_ca.digest)
    return Cluster(
        id=cluster.id,
        meta=cluster.meta,
        spec=ClusterSpec(annotations=cluster.spec.annotations),
        root_ca=root,
        migrated=cluster.migrated,
    )
