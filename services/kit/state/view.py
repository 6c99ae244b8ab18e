"""The read-only interface to the cluster state, for control loops and request handlers.

A view is valid until the next transaction is applied or absorbed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from swarmbus.kit.model.ids import (
    ConfigId,
    ExtensionId,
    LocalVolumeId,
    NetworkId,
    NodeId,
    ResourceId,
    SecretId,
    ServiceId,
    TaskId,
    VolumeId,
)
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    Extension,
    LocalVolume,
    Network,
    Node,
    Resource,
    Secret,
    Service,
    SpecVersion,
    Task,
    Volume,
)
from swarmbus.kit.model.storage.local_volumes import VolumeKey


class StoreView(Protocol):
    """A consistent view of the store. Iteration is deterministic, in creation order."""

    @property
    def version(self) -> int:
        """The number of transactions that this view includes."""

    @property
    def cluster(self) -> Cluster | None:
        """The cluster, or None until the first leader has created it."""

    @property
    def nodes(self) -> Mapping[NodeId, Node]: ...

    @property
    def services(self) -> Mapping[ServiceId, Service]: ...

    @property
    def tasks(self) -> Mapping[TaskId, Task]: ...

    @property
    def secrets(self) -> Mapping[SecretId, Secret]: ...

    @property
    def configs(self) -> Mapping[ConfigId, Config]: ...

    @property
    def networks(self) -> Mapping[NetworkId, Network]: ...

    @property
    def volumes(self) -> Mapping[VolumeId, Volume]: ...

    @property
    def extensions(self) -> Mapping[ExtensionId, Extension]: ...

    @property
    def resources(self) -> Mapping[ResourceId, Resource]: ...

    @property
    def local_volumes(self) -> Mapping[LocalVolumeId, LocalVolume]: ...

    def find_pinned_volume(self, key: VolumeKey) -> LocalVolume | None:
        """The pinned local volume with this name. Tasks that mount the name are scheduled on its node."""

    def spec(self, service: ServiceId, version: int) -> SpecVersion | None:
        """The task template of one version of a service's spec."""

    def get_spec_versions(self, service: ServiceId) -> Mapping[int, SpecVersion]:
        """All stored task templates of a service, by spec version."""

    def find_service_by_name(self, name: str) -> Service | None:
        """The service with this name, ignoring case."""

    def tasks_of_service(self, service: ServiceId) -> Mapping[TaskId, Task]:
        """A service's tasks, both active and finished."""

    def tasks_of_node(self, node: NodeId) -> Mapping[TaskId, Task]:
        """The tasks that are assigned to a node, both active and finished."""


def get_node_name(view: StoreView, node_id: NodeId) -> str:
    """Return a node's name, or its ID if the node has no name or doesn't exist."""
    node = view.nodes.get(node_id)
    return node_id if node is None else node.name or node_id
