"""The read-only interface to the cluster state, for control loops and request handlers.

A view is valid until the next transaction is applied or absorbed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from swarmbus.kit.model import objects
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
from swarmbus.kit.model.storage.local_volumes import VolumeKey


class StoreView(Protocol):
    """A consistent view of the store. Iteration is deterministic, in creation order."""

    @property
    def version(self) -> int:
        """The number of transactions that this view includes."""

    @property
    def cluster(self) -> objects.Cluster | None:
        """The cluster, or None until the first leader has created it."""

    @property
    def nodes(self) -> Mapping[NodeId, objects.Node]: ...

    @property
    def services(self) -> Mapping[ServiceId, objects.Service]: ...

    @property
    def tasks(self) -> Mapping[TaskId, objects.Task]: ...

    @property
    def secrets(self) -> Mapping[SecretId, objects.Secret]: ...

    @property
    def configs(self) -> Mapping[ConfigId, objects.Config]: ...

    @property
    def networks(self) -> Mapping[NetworkId, objects.Network]: ...

    @property
    def volumes(self) -> Mapping[VolumeId, objects.Volume]: ...

    @property
    def extensions(self) -> Mapping[ExtensionId, objects.Extension]: ...

    @property
    def resources(self) -> Mapping[ResourceId, objects.Resource]: ...

    @property
    def local_volumes(self) -> Mapping[LocalVolumeId, objects.LocalVolume]: ...

    def find_pinned_volume(self, key: VolumeKey) -> objects.LocalVolume | None:
        """The pinned local volume with this name. Tasks that mount the name are scheduled on its node."""

    def spec(self, service: ServiceId, version: int) -> objects.SpecVersion | None:
        """The task template of one version of a service's spec."""

    def get_spec_versions(self, service: ServiceId) -> Mapping[int, objects.SpecVersion]:
        """All stored task templates of a service, by spec version."""

    def find_service_by_name(self, name: str) -> objects.Service | None:
        """The service with this name, ignoring case."""

    def find_secret_by_name(self, name: str) -> objects.Secret | None:
        """The current version of the secret with this name, ignoring case."""

    def tasks_of_service(self, service: ServiceId) -> Mapping[TaskId, objects.Task]:
        """A service's tasks, both active and finished."""

    def tasks_of_node(self, node: NodeId) -> Mapping[TaskId, objects.Task]:
        """The tasks that are assigned to a node, both active and finished."""


def get_node_name(view: StoreView, node_id: NodeId) -> str:
    """Return a node's name, or its ID if the node has no name or doesn't exist."""
    node = view.nodes.get(node_id)
    return node_id if node is None else node.name or node_id


def get_task_spec(view: StoreView, task: objects.Task) -> objects.SpecVersion | None:
    """Return the template that a task was created from."""
    return view.spec(task.service_id, task.spec_version)


def get_task_node(view: StoreView, task: objects.Task) -> objects.Node | None:
    """Return the node of a task, unless the task is unassigned or the node was removed."""
    return None if task.node_id is None else view.nodes.get(task.node_id)
