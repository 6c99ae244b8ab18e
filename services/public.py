"""The public API of ``swarmbus``: the client, its value types and errors, and the workflows."""

from importlib import import_module
from typing import TYPE_CHECKING

from swarmbus.client.api_part import list_public_names, load_public_name
from swarmbus.client.blocking import BlockingClient
from swarmbus.client.build import service_spec
from swarmbus.client.client import Client
from swarmbus.client.connection import SocketUnavailable
from swarmbus.client.watch import ObjectChange
from swarmbus.kit.errors import (
    AlreadyExists,
    Cancelled,
    Conflict,
    DataLoss,
    DeadlineExceeded,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Problem,
    ResourceExhausted,
    SwarmError,
    Unauthenticated,
    Unavailable,
    Unimplemented,
)
from swarmbus.kit.messages.control import Filters, ServiceStatus
from swarmbus.kit.messages.logs import LogBatch, LogLine
from swarmbus.kit.messages.registry_logins import LoginCheck
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.objects import Cluster, Node, SavedVolume, Service, Task
from swarmbus.kit.model.quotas import QuotaLimits, QuotaStatus, QuotaUsage
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStep, ScaleTarget
from swarmbus.kit.model.security.stored_logins import RegistryLogin
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Global,
    GlobalJob,
    HealthCheck,
    Mount,
    NodeSpec,
    Placement,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    ServiceSpec,
    SpreadPreference,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import Availability, LogStream, NodeState, Role, TaskState
from swarmbus.kit.model.status.progress import Progress, SlotProgress, Stage
from swarmbus.kit.model.storage.local_volumes import VolumeKey

if TYPE_CHECKING:
    from swarmbus.features.applications.workflows.deploy import deploy_directory
    from swarmbus.features.databases.workflows.attach_api import attach_database
    from swarmbus.features.databases.workflows.management import (
        create_database,
        get_database_url,
        list_databases,
        remove_database,
        set_database_availability,
        switch_over_database,
    )
    from swarmbus.features.databases.workflows.status import DatabaseStatus
    from swarmbus.features.volume_backups.workflows.backup import BackupResult, back_up_volume
    from swarmbus.features.volume_backups.workflows.restore import RestoreResult, restore_volume
    from swarmbus.features.volume_moves.workflows.move import MoveResult, move_volume
    from swarmbus.operations.context import ProgressEvent
    from swarmbus.releases.workflows.deploy import DeployChange, DeployFailed, DeployResult, deploy_stack

__all__ = [
    "AlreadyExists",
    "Annotations",
    "Autoscale",
    "Availability",
    "BackupResult",
    "BlockingClient",
    "CanaryStep",
    "Cancelled",
    "Client",
    "Cluster",
    "ClusterSpec",
    "Conflict",
    "ContainerSpec",
    "DataLoss",
    "DatabaseStatus",
    "DeadlineExceeded",
    "DeployChange",
    "DeployFailed",
    "DeployResult",
    "EndpointSpec",
    "FailedPrecondition",
    "Filters",
    "Global",
    "GlobalJob",
    "HealthCheck",
    "Internal",
    "InvalidArgument",
    "LogBatch",
    "LogLine",
    "LogStream",
    "LoginCheck",
    "Mount",
    "MoveResult",
    "Node",
    "NodeSpec",
    "NodeState",
    "NotFound",
    "ObjectChange",
    "PermissionDenied",
    "Placement",
    "PortConfig",
    "Problem",
    "Progress",
    "ProgressEvent",
    "QuotaLimits",
    "QuotaStatus",
    "QuotaUsage",
    "RegistryLogin",
    "Replicated",
    "ReplicatedJob",
    "ResourceExhausted",
    "ResourceRequirements",
    "Resources",
    "RestartPolicy",
    "RestoreResult",
    "Role",
    "SavedVolume",
    "ScaleTarget",
    "Service",
    "ServiceSpec",
    "ServiceStatus",
    "SlotProgress",
    "SocketUnavailable",
    "SpreadPreference",
    "Stage",
    "SwarmError",
    "Task",
    "TaskSpec",
    "TaskState",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "UpdateConfig",
    "VolumeKey",
    "attach_database",
    "back_up_volume",
    "create_database",
    "deploy_directory",
    "deploy_stack",
    "get_database_url",
    "list_databases",
    "move_volume",
    "remove_database",
    "restore_volume",
    "service_spec",
    "set_database_availability",
    "switch_over_database",
]
_LAZY_NAMES = {
    "ProgressEvent": "swarmbus.operations.context",
    **dict.fromkeys(
        ("DeployChange", "DeployFailed", "DeployResult", "deploy_stack"), "swarmbus.releases.workflows.deploy"
    ),
}
if not TYPE_CHECKING:  # Type checkers need the literal list, but an installation can lack a feature.
    __all__[:] = sorted({*(globals().keys() & __all__), *_LAZY_NAMES, *list_public_names()})


def __getattr__(name: str) -> object:
    """Import the workflows on first use, so that they don't slow down programs that only use the client."""
    if name in _LAZY_NAMES:
        return getattr(import_module(_LAZY_NAMES[name]), name)
    if name in __all__ and (found := load_public_name(name)) is not None:
        return found
    raise AttributeError(name)
