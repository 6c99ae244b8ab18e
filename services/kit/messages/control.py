"""Messages of the control API: user requests from swarmctl or the client, which the leader's dispatcher handles.

Reads are linearizable unless the request sets ``stale``. In that case, the receiving manager responds from its own copy
of the store, even without a quorum. After a restart, it first waits until that copy is reasonably up to date.
"""

from typing import Literal

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import (
    MANAGERS,
    NODES,
    Call,
    Empty,
    Feed,
    Owner,
    declare_node_report,
    declare_user_list,
    declare_user_query,
    declare_user_write,
)
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Cluster, Node, Service, SpecVersion, Task
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import NodeSpec, ServiceSpec
from swarmbus.kit.model.states import Membership, Role, TaskState
from swarmbus.kit.model.value import Value


class Filters(Value):
    """Selects the objects to list.

    Fields are combined with AND, and the values of a field with OR. A label without a value matches any value.
    """

    names: tuple[str, ...] = ()
    name_prefixes: tuple[str, ...] = ()
    id_prefixes: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    node_labels: dict[str, str] = {}
    roles: tuple[Role, ...] = ()
    memberships: tuple[Membership, ...] = ()
    service_ids: tuple[ServiceId, ...] = ()
    node_ids: tuple[NodeId, ...] = ()
    desired_states: tuple[TaskState, ...] = ()
    kinds: tuple[str, ...] = ()
    """For resources only: the names of the extensions that define the resources' types."""
    archived: bool = False
    """For nodes only: whether to include nodes that were archived after being down for a long time."""


class ListRequest(Value):
    """List objects. The method that is called determines their type."""

    filters: Filters = Filters()
    stale: bool = False
    bare: bool = False
    """Whether to omit bulky data: the contents of configs and resources, and the specs of tasks."""
    most: int = 0
    """The maximum number of tasks, or 0 for all. Tasks that should be running but aren't come first."""


class GetRequest(Value):
    """Get one object by ID, exact name, or unambiguous ID prefix."""

    ref: str
    stale: bool = False


class ClusterReply(Value):
    """The cluster without its keys. Join tokens are included."""

    cluster: Cluster


ImageCopyState = Literal["", "copying", "failed", "unknown"]
"""The progress of copying the services' images that only one node serves. Empty if there is nothing to copy."""


class NodeReply(Value):
    """One node, with ``manager_status`` filled in."""

    node: Node
    image_copies: ImageCopyState = ""


class NodeList(Value):
    """Nodes, sorted by hostname and then ID."""

    nodes: tuple[Node, ...] = ()


class ServiceReply(Value):
    """One service."""

    service: Service


class ServiceList(Value):
    """Services, sorted by name."""

    services: tuple[Service, ...] = ()


class TaskReply(Value):
    """One task and its spec."""

    task: Task
    spec: SpecVersion | None = None


class TaskList(Value):
    """Tasks, sorted by service, slot, and then newest first, with the specs that they refer to."""

    tasks: tuple[Task, ...] = ()
    specs: tuple[SpecVersion, ...] = ()


class UpdateClusterRequest(Order):
    """Update the cluster's spec, and rotate the selected tokens and keys."""

    version: int
    spec: ClusterSpec
    rotate_worker_token: bool = False
    rotate_manager_token: bool = False
    rotate_unlock_key: bool = False
    token_lives_s: float = 0.0
    """How long the new join tokens are valid. 0 means until they are rotated."""
    token_uses: int = 0
    """The number of nodes that can join with each new token. 0 means no limit."""
    disable_autolock: bool = False
    """Whether the spec may disable autolock."""
    remove_external_ca: bool = False
    """Whether the spec may remove the external CAs, or rotate to a root whose key is stored in the cluster."""


class UpdateNodeRequest(Order):
    """Change a node's spec: availability, labels, desired role."""

    node_id: NodeId
    version: int
    spec: NodeSpec
    force: bool = False
    """Whether to drain the node even if a service with a volume per slot would lose the majority of its replicas."""


class RemoveNodeRequest(Order):
    """Remove a node. Removing a READY node requires ``force``."""

    node_id: NodeId
    force: bool = False


class DepartRequest(Value):
    """A node's request to leave the cluster permanently.

    The node is demoted if it is a manager, and its tasks are moved. It then stops and is removed.
    """

    is_stopped: bool = False
    """Whether the node has stopped all of its tasks and can be removed now."""
    keeps_volumes: bool = False
    """Whether to reject the removal if a volume was pinned to the node after it was drained."""
    is_draining: bool = False
    """Whether an earlier request has started the drain, so that the images aren't checked again."""


class DepartReply(Value):
    """The progress of a node that is leaving."""

    tasks: int = 0
    """The number of the node's tasks that haven't stopped yet."""
    is_manager: bool = False
    """Whether the node is, or may still be, a voting member."""
    abandoned: str = ""
    """A description of the pinned volumes that the cluster lost with the removed node."""
    stranded: str = ""
    """A description of the bind mounts that services last used on the removed node."""
    image_copies: ImageCopyState = ""
    """While this is ``copying``, the drain hasn't started."""
    lineage: str | None = None
    """See ``RaftStatus.get_lineage_for``."""


ALL_PROTECTIONS = "*"


class CreateServiceRequest(Order):
    """Create a service. Repeating a request with the same request ID creates only one service."""

    spec: ServiceSpec
    request_id: str = ""
    dropped_protections: tuple[str, ...] = ()
    """The options that a port may lose if the service takes it over in its stack. ``*`` matches every option."""


class UpdateServiceRequest(Order):
    """Replace a service's spec, roll back to the previous spec, or pause or resume its update.

    ``version`` is the version of the service that the client read, for optimistic locking.
    """

    service_id: ServiceId
    version: int
    spec: ServiceSpec | None = None
    rollback: bool = False
    pause: bool = False
    resume: bool = False
    knows_port_policies: bool = False
    """Whether the update removes port options such as ``allow`` on purpose."""
    promote: bool = False
    """Whether to advance a canary release to its next step."""
    promote_fully: bool = False
    """With ``promote``, whether to skip all remaining steps."""
    abort: bool = False
    """Whether to roll back an update that is in progress. Unlike ``rollback``, it fails if there is none."""
    known_features: tuple[str, ...] = ()
    """The features in ``spec_features.py`` that the update removes on purpose, other than port policies."""
    restores_volumes: bool = False
    """With ``rollback``, whether the service also returns to its earlier data."""
    drops_protections: bool = False
    """Whether ports may lose protections, such as ``basic-auth``. Otherwise, an update fails, and a rollback keeps them."""


def build_spec_update(service: Service, spec: ServiceSpec) -> UpdateServiceRequest:
    """Return the request that replaces a service's spec. It has no field that the service's managers don't know."""
    from swarmbus.kit.model.previous_release.spec_features import PORT_POLICIES, list_removed_features  # noqa: PLC0415 - slow to import

    removed = list_removed_features(service.spec, spec)
    return UpdateServiceRequest(
        service_id=service.id,
        version=service.meta.version,
        spec=spec,
        knows_port_policies=PORT_POLICIES in removed,
        known_features=tuple(each for each in removed if each != PORT_POLICIES),
    )


class RemoveServiceRequest(Order):
    """Remove a service and its tasks."""

    service_id: ServiceId


class RemoveTaskRequest(Order):
    """Delete a task from the store, regardless of its state."""

    task_id: TaskId


class ServiceStatus(Value):
    """Counts of a service's tasks."""

    service_id: ServiceId
    desired: int
    running: int
    completed: int = 0
    unknown: int = 0
    """The number of running tasks whose node isn't responding."""
    canary: int = 0
    """The number of running canary tasks, which ``running`` doesn't include."""


class TaskCount(Value):
    """The number of a service's tasks in one observed state. The service may have been removed."""

    service_id: ServiceId
    state: TaskState
    tasks: int


class CountTasksRequest(Value):
    """Count tasks by service and state."""

    stale: bool = False


class TaskCounts(Value):
    """The task counts. Counts of 0 are omitted."""

    counts: tuple[TaskCount, ...] = ()


class StatusesRequest(Value):
    """Request the task counts of these services, or of all services if the list is empty."""

    service_ids: tuple[ServiceId, ...] = ()
    stale: bool = False


class StatusesReply(Value):
    """The counts, in the requested order."""

    statuses: tuple[ServiceStatus, ...] = ()


class WatchObjects(Value):
    """Watch objects for changes, starting now (version 0), after a version, or at a time."""

    tables: tuple[str, ...] = ()
    """The object types to watch.

    The types are node, service, task, cluster, secret, config, network, volume, spec, and local_volume. Empty means all
    except local_volume.
    """
    service_ids: tuple[ServiceId, ...] = ()
    version: int = 0
    ids: tuple[str, ...] = ()
    """Only watch objects with these IDs. Empty means all."""
    with_old: bool = False
    """Whether to include each object's previous state."""
    since: float = 0.0
    """If no version is set, start at this time, in seconds since the epoch.

    Only events that are still in the audit log are available.
    """
    follow: bool = True
    """Whether to keep streaming new events. Otherwise, the stream closes after the past events."""


class ObjectEvent(Value):
    """A change to one object."""

    action: str
    """One of create, update, or remove."""
    table: str
    object: bytes
    """The encoded object. ``kit.state.tables`` decodes it based on ``table``."""
    old: bytes = b""
    """The object's previous state, if it was requested."""


class ObjectEvents(Value):
    """The events of one transaction. The first item of a watch has no events and gives the starting version."""

    version: int
    """The store version up to which all events have been sent.

    If a large transaction is split into several items, only the last item has the transaction's version. The others
    have the previous version.
    """
    events: tuple[ObjectEvent, ...] = ()
    actor: str = ""
    """The user or component that made the transaction."""
    cause: str = ""
    """The method that was called, or the control loops that made the change."""
    at: float = 0.0
    """The time of the transaction, by the leader's clock."""
    account: str = ""
    """The name of the actor's account on its host, if known. It is only for display."""


class VersionReply(Value):
    """The version and identity of the responding node."""

    version: str
    protocol: int
    node_id: NodeId
    at: float = 0.0
    """The node's current time, in seconds since the epoch."""


class CallerInfo(Value):
    """The caller's identity, as determined by this gateway."""

    name: str = ""
    """The user's name. Empty for a caller with full access through one of the node's own endpoints."""
    role: UserRole = UserRole.ADMIN
    stacks: tuple[str, ...] = ()
    """The names and patterns of the stacks that the user is limited to. Empty means no limit."""
    ends_at: float = 0.0
    """The time when access expires, in seconds since the epoch, or 0 for never."""
    session_id: str = ""
    """The dashboard session whose token the caller presented, if any."""
    public_key: bytes = b""
    """The user's key. In its name, the web process continues work that must outlast the user's session."""


GET_CLUSTER = declare_user_query("control.get_cluster", GetRequest, ClusterReply)
UPDATE_CLUSTER = declare_user_write("control.update_cluster", UpdateClusterRequest, ClusterReply)
LIST_NODES = declare_user_list("control.list_nodes", ListRequest, NodeList)
GET_NODE = declare_user_query("control.get_node", GetRequest, NodeReply)
UPDATE_NODE = declare_user_write("control.update_node", UpdateNodeRequest, NodeReply)
REMOVE_NODE = declare_user_write("control.remove_node", RemoveNodeRequest, Empty)
LEAVE = declare_node_report("control.leave", DepartRequest, DepartReply)
LIST_SERVICES = declare_user_list("control.list_services", ListRequest, ServiceList)
GET_SERVICE = declare_user_query("control.get_service", GetRequest, ServiceReply)
CREATE_SERVICE = declare_user_write("control.create_service", CreateServiceRequest, ServiceReply)
UPDATE_SERVICE = declare_user_write("control.update_service", UpdateServiceRequest, ServiceReply)
REMOVE_SERVICE = declare_user_write("control.remove_service", RemoveServiceRequest, Empty)
SERVICE_STATUSES = declare_user_list("control.service_statuses", StatusesRequest, StatusesReply)
LIST_TASKS = declare_user_list("control.list_tasks", ListRequest, TaskList)
COUNT_TASKS = declare_user_list("control.count_tasks", CountTasksRequest, TaskCounts)
GET_TASK = declare_user_query("control.get_task", GetRequest, TaskReply)
REMOVE_TASK = declare_user_write("control.remove_task", RemoveTaskRequest, Empty)
WATCH = Feed(name="control.watch", request=WatchObjects, item=ObjectEvents, owner=Owner.DISPATCHER, roles=MANAGERS)
VERSION = Call(
    name="control.version", request=Empty, reply=VersionReply, owner=Owner.GATEWAY, roles=NODES, idempotent=True
)
WHOAMI = Call(
    name="control.who_am_i", request=Empty, reply=CallerInfo, owner=Owner.GATEWAY, roles=MANAGERS, idempotent=True
)
