"""Defines the state store: its service, and the requests that the leader runs in its task.

The storage may be hostile, so the leader trusts only the signed and encrypted parts of a reply.
"""

from __future__ import annotations

from typing import Final

from swarmbus.features.recovery.system_tasks import StateStoreTask
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    IngressConfig,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stored_operations import StoredError
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.manager_tasks import constrain_to_managers
from swarmbus.kit.model.workloads.one_off_tasks import IDLE_COMMAND
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

STORE_SERVICE: Final = "backup-state"
SERVE: Final = ("swarmctl", "backup", "serve-repositories")
GRANTS_FILE: Final = "grants.json"
"""The file in the working directory of the task to which the leader writes every ``Grant``."""
_PORT_NAME: Final = "repositories"
LOOPBACK: Final = "127.0.0.1"
READ_BLOBS: Final = ("swarmctl", "backup", "read-blobs")
STATES: Final = "swarmbus:states"
IMAGES: Final = "swarmbus:images"
"""The colon separates these names of repositories from those of volumes."""


def build_store_service(destination: ClusterDestination, port: int = 0) -> ServiceSpec:
    """Return the state store's spec. With a port, it serves the repositories from a manager. The caller can change its name."""
    command = (*SERVE, f'{{{{.Task.Port "{_PORT_NAME}"}}}}') if port else IDLE_COMMAND
    container = ContainerSpec(image=destination.image, command=command, isolation="none", secrets=destination.secrets)
    ingress = IngressConfig(addresses=(LOOPBACK,))
    ports = (PortConfig(name=_PORT_NAME, target_port=port, published_port=port, ingress=ingress),) if port else ()
    spec = ServiceSpec(
        annotations=Annotations(name=STORE_SERVICE),
        task=TaskSpec(driver="process", container=container),
        endpoint=EndpointSpec(ports=ports),
    )
    return declare_system_task(constrain_to_managers(spec) if port else spec, StateStoreTask())


def is_store_service(spec: ServiceSpec) -> bool:
    return isinstance(classify_system_task(spec), StateStoreTask)


class Grant(Value):
    """A node's permission to read one repository, or without a name, those of all clusters at a destination."""

    node_id: str
    to: str
    name: str = ""
    can_append: bool = False
    keep: tuple[str, ...] = ()
    """The retention policy. The node can delete only the backups that it expires."""

    def covers(self, where: str, name: str) -> bool:
        parent, _, cluster_id = where.rpartition("/")
        return (where, name) == (self.to, self.name) if self.name else parent == self.to and cluster_id.isalnum()


class StoreRequest(Value, tag=True):
    to: str
    """``DESTINATION/CLUSTER_ID``."""


class Probe(StoreRequest):
    """Test the permissions that backups need, and return the catalog's ``records``."""


class ReadCatalog(StoreRequest):
    """Return the catalog's ``records``."""


class AddToCatalog(StoreRequest):
    record: bytes


class ListStates(StoreRequest):
    """Return the ``records`` of the states."""


class SaveState(StoreRequest):
    record: bytes
    content: bytes
    images: tuple[str, ...]
    """The images to keep for as long as this state."""


class ReadState(StoreRequest):
    """Return a state's ``content``."""

    snapshot_id: str


class SaveImages(StoreRequest):
    """Upload the images that the destination lacks, and return the ``problems`` of those that can't be read."""

    images: tuple[str, ...]
    skipped: tuple[str, ...] = ()
    """The images to report without searching the nodes for them again."""


class MeasureImages(StoreRequest):
    """Return the ``sizes`` of the images that the destination has."""

    images: tuple[str, ...]


class RestoreImages(StoreRequest):
    """Write images to this node's stores, and return the ``problems`` of those that remain incomplete."""

    images: tuple[str, ...]


class Prune(StoreRequest):
    """Delete the data that neither a state nor one of ``images`` needs."""

    images: tuple[str, ...]


class Poll(StoreRequest):
    """Return the ``records`` of the states, and optionally of the catalog, with as few requests as possible."""

    has_catalog: bool


class Verify(StoreRequest):
    """Return the ``problems`` of the repositories that can't restore their copy, and the intact states' ``records``."""

    snapshots: dict[str, str]
    """The ID of the snapshot that each repository must have. It is empty for ``STATES`` and ``IMAGES``."""
    images: tuple[str, ...] = ()


class StoreReply(Value):
    error: StoredError | None = None
    is_unreachable: bool = False
    """Whether the error is about the destination's address or credentials."""
    records: dict[str, bytes] = {}
    """Signed records, by snapshot ID."""
    is_partial: bool = False
    """Whether a snapshot is unreadable, so that a record may be missing."""
    was_empty: bool = False
    """Whether a saved state is the first in its repository."""
    content: bytes = b""
    sizes: dict[str, int] = {}
    """The bytes that each image adds to the images before it."""
    problems: dict[str, str] = {}


AnyStoreRequest = (
    Probe
    | ReadCatalog
    | AddToCatalog
    | ListStates
    | SaveState
    | ReadState
    | SaveImages
    | MeasureImages
    | RestoreImages
    | Prune
    | Poll
    | Verify
)
RUN_REQUEST: Final = TaskCall[AnyStoreRequest, StoreReply](
    command=("swarmctl", "backup", "run-request"), event=StoreReply, has_input=True, is_binary=True
)
