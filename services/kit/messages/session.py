"""Sessions: the protocol between an agent and the leader's dispatcher.

The agent opens ``SESSION``, whose first message has the session ID. It then opens ``ASSIGNMENTS``, sends heartbeats,
and reports statuses. If any part fails, the whole session closes, and the agent registers again with its previous
session ID.
"""

from __future__ import annotations

from enum import StrEnum

from swarmbus.kit.messages import method
from swarmbus.kit.messages.exec import ExecRequest
from swarmbus.kit.messages.host_usage import DiskUsage as DiskUsage
from swarmbus.kit.messages.host_usage import HostUsage
from swarmbus.kit.messages.images import ImageQuestion
from swarmbus.kit.messages.logs import LogRequest
from swarmbus.kit.messages.needed_images import ImageInstructions, ImageReport
from swarmbus.kit.messages.node_storage import StorageQuestion
from swarmbus.kit.messages.service_load import MetricCommand, MetricValue
from swarmbus.kit.messages.task_reports import MemoryKills, StatusResult
from swarmbus.kit.model import objects
from swarmbus.kit.model.ids import NodeId, SessionId, TaskId, VolumeId
from swarmbus.kit.model.storage.app_directories import AppDirectoryReport, AppRole, RetainedFiles
from swarmbus.kit.model.storage.local_volumes import HeldVolume, VolumeKey
from swarmbus.kit.model.storage.volumes import AccessMode, VolumeSecret
from swarmbus.kit.model.value import Value


class SessionRequest(Value):
    """Register this node."""

    description: objects.NodeDescription
    session_id: SessionId = SessionId("")
    """The previous session, which is resumed if it is still valid."""
    addr: str = ""
    """The address at which other nodes reach this node. Empty means the source address of the connection."""
    answers_about_images: bool = False
    """Always set. Without it, a 0.5.0 leader sends no ``SessionMessage.image_questions``."""
    run: str = ""
    """An ID that changes each time the agent starts. It distinguishes two hosts that have the same node identity."""
    uses_stored_logins: bool = False
    """Always set. Without it, a 0.5.0 leader has the node check no logins."""
    description_number: int = 0
    """The ``UpdateDescription.number`` of ``description``."""
    measures_storage: bool = False
    """Always set. The leader rejects a node without it as unsupported."""
    source_addr: str = ""
    """The connection's source address before any NAT, if the agent knows it."""


class UpdateDescription(Value):
    """Replaces the node's description within its session. The call returns once the description is stored."""

    session_id: SessionId
    description: objects.NodeDescription
    number: int
    """Increases with each description that an agent sends, so that the leader can ignore a delayed request."""


class VolumePin(Value):
    """Reports to a node whether its copy of a volume is the pinned one.

    The node stores this fact, because a cluster that is restored from an older backup doesn't have it.
    """

    volume: VolumeKey
    is_elsewhere: bool
    """Whether another node has the pinned copy."""


class SessionMessage(Value):
    """An update for the agent. The first message has the full state, and later ones have only the changes."""

    session_id: SessionId
    node: objects.Node | None = None
    managers: tuple[objects.ManagerPeer, ...] = ()
    """Empty means unchanged."""
    root_bundle: bytes = b""
    log_requests: tuple[LogRequest, ...] = ()
    """Log subscriptions to start, or to close if ``closed`` is set."""
    exec_requests: tuple[ExecRequest, ...] = ()
    """Exec sessions to start, or to close if ``closed`` is set."""
    image_questions: tuple[ImageQuestion, ...] = ()
    """Images to resolve. The agent responds to each once, with ``image.answer``."""
    doomed_volumes: tuple[HeldVolume, ...] = ()
    """Local volumes to delete with their data, unless a task uses them. The node reports when they are deleted."""
    volume_pins: tuple[VolumePin, ...] = ()
    storage_questions: tuple[StorageQuestion, ...] = ()
    has_sites: bool = False
    """Whether a worker is behind NAT, so that this node must run its tunnel. Every message has the current value."""
    lineage: str | None = None
    """See ``RaftStatus.get_lineage_for``. Every message has the current value."""


class Heartbeat(Value):
    """A node's periodic liveness signal."""

    session_id: SessionId
    disks: tuple[DiskUsage, ...] = ()
    """The disks on which the node and its drivers store files. Empty until they have been measured."""
    at: float = 0.0
    """The node's current time, in seconds since the epoch, or 0 if it isn't reported."""
    host: HostUsage | None = None
    """The host's CPU and memory usage, or None if it isn't reported."""
    usage: bytes | None = None
    """The packed ``ServiceUsage`` rows (``service_load.py``), or None if this heartbeat has no new measurement."""
    metrics: tuple[MetricValue, ...] = ()
    images: ImageReport | None = None
    """Sent when the node's copies or the leader's list have changed, and before the node deletes blobs."""
    status_results: tuple[StatusResult, ...] | None = None
    """The results of some or all of the node's status commands."""
    memory_kills: tuple[MemoryKills, ...] | None = None
    """The node's current results, or None if this heartbeat doesn't report them."""


class HeartbeatReply(Value):
    """The reply to a heartbeat, with the time until the next one is due."""

    period_s: float
    metrics: tuple[MetricCommand, ...] = ()
    """All of the metric commands that the node should run."""
    images: ImageInstructions | None = None


class AwayNotice(Value):
    """Notifies the leader that the node is stopping.

    The call returns once the gateways have stopped sending this node's tasks any clients that other tasks could serve.
    """

    session_id: SessionId
    """The node's session, which this notice closes. Empty if it has none."""
    back_within_s: float = 0.0
    """If set, the node's tasks keep running, and the node is expected back within this time.

    0 means that the tasks stop together with the node.
    """


class PortAccess(StrEnum):
    """The clients that connect to a task's port."""

    MESH = "mesh"
    """Only the gateway on the task's node needs to."""
    RESTRICTED = "restricted"
    """Only the gateway on the task's node may, because it enforces access controls."""
    LISTED = "listed"
    """Service discovery sends other hosts to it."""


class AssignedTask(Value):
    """A task that is assigned to this node. The spec of each version is sent only once."""

    task: objects.Task
    stop_grace_period_s: float = 0.0
    """The minimum time that the task has to stop before it is killed.

    This is sent separately because the service's current grace period may be longer than the one in the task's spec.
    """
    has_changed_stack: bool = False
    """Whether the service is in another stack than the one in the task's spec. This affects who may read its log."""
    pinned_volumes: tuple[str, ...] = ()
    """The task's local volumes that allow only one writer, by name, even if their pins aren't stored yet.

    The task doesn't start while a container or process that isn't one of the node's tasks writes to one of them.
    """
    required_volumes: tuple[str, ...] = ()
    """The task's pinned volumes that have existed on this node. If one is gone, the node rejects the task."""
    isolated_volumes: tuple[str, ...] = ()
    """The task's volumes that an operator chose. If one is a host volume on this node, the node rejects the task."""
    required_directories: dict[str, str] = {}
    """The sources of the bind mounts that the node must not create, each with the node that last had the data."""
    login_ids: tuple[str, ...] = ()
    """The secrets with the stack's and the cluster's logins for the task's image, in the order in which to try them."""
    checks_registry: bool = False
    """Whether an operator may have chosen the image's registry, which then must not be loopback or link-local."""
    used_directories: dict[str, float] = {}
    """The sources of the bind mounts that the service has used on any node, each with the time of that use."""
    unpinned_directories: tuple[str, ...] = ()
    """The sources of the bind mounts that may lose their data. The task's spec can have an older setting."""
    port_access: dict[str, PortAccess] = {}
    """By target port, such as ``80/tcp``. It is set only for a node without a firewall for task ports."""
    app_role: AppRole = AppRole.SERVICE
    allowed_hosts: tuple[str, ...] | None = None
    """In a rehearsal, the only addresses of other hosts that the task may connect to."""


class AssignedVolume(Value):
    """A cluster volume that this node may use, with the information that its driver needs."""

    id: VolumeId
    driver: str
    driver_options: dict[str, str] = {}
    volume_id: str
    """The driver's own ID for the volume."""
    access_mode: AccessMode = AccessMode()
    volume_context: dict[str, str] = {}
    publish_context: dict[str, str] = {}
    secrets: tuple[VolumeSecret, ...] = ()
    """The data of these secrets is sent with the assignment's other secrets."""


class AssignmentsRequest(Value):
    """Request this node's assignments."""

    session_id: SessionId


class Assignments(Value):
    """A node's assignments. The first message has the full set, and later ones have changes.

    ``applies_to`` identifies the previous message. If it doesn't match, a message was missed, and the agent must reopen
    the stream.
    """

    full: bool
    applies_to: int
    results_in: int
    more_follows: bool = False
    """Whether the full set continues in the next message.

    Until the last part arrives, the agent must not treat a missing item as removed.
    """
    tasks: tuple[AssignedTask, ...] = ()
    """Tasks to add or replace."""
    removed_tasks: tuple[TaskId, ...] = ()
    specs: tuple[objects.SpecVersion, ...] = ()
    secrets: tuple[objects.Secret, ...] = ()
    removed_secrets: tuple[str, ...] = ()
    configs: tuple[objects.Config, ...] = ()
    removed_configs: tuple[str, ...] = ()
    volumes: tuple[AssignedVolume, ...] = ()
    removed_volumes: tuple[VolumeId, ...] = ()
    """Volumes to unpublish once no task uses them, and then to report with ``UPDATE_VOLUMES``."""
    networks: tuple[objects.Network, ...] = ()
    removed_networks: tuple[str, ...] = ()


class StatusUpdate(Value):
    """The newest status of one task."""

    task_id: TaskId
    status: objects.TaskStatus


class UpdateTaskStatus(Value):
    """A batch of statuses. The call returns when they are stored."""

    session_id: SessionId
    updates: tuple[StatusUpdate, ...]


class UpdateVolumes(Value):
    """Volumes that the node has unpublished. The call returns when this is stored."""

    session_id: SessionId
    unpublished: tuple[VolumeId, ...]


class ReportVolumes(Value):
    """All of the node's local volumes. It is sent on registration and after every change."""

    session_id: SessionId
    engines: tuple[str, ...] = ()
    """The container engines for which the list of volumes is complete.

    It has ``""`` for the node's own volumes, and the name of each driver whose engine responded. The volumes of other
    engines stay as last reported.
    """
    volumes: tuple[HeldVolume, ...] = ()
    removed: tuple[HeldVolume, ...] = ()
    """The volumes that the node observed being removed.

    They are listed explicitly because a volume that is merely missing may be on an unmounted disk.
    """
    unrequested: tuple[VolumeKey, ...] = ()
    """The volumes in ``removed`` that were deleted outside the cluster, for example by ``docker volume prune``."""
    superseded: tuple[VolumeKey, ...] = ()
    """The volumes for which the last ``VolumePin``, from any cluster, named another node's copy."""
    former_ids: tuple[NodeId, ...] = ()
    """The IDs of the nodes that used this state directory before, newest first."""
    app_directories: tuple[AppDirectoryReport, ...] = ()
    retained_files: tuple[RetainedFiles, ...] = ()


SESSION = method.declare_leader_stream("session.open", SessionRequest, SessionMessage, method.NODES)
HEARTBEAT = method.declare_leader_call(
    "session.heartbeat", Heartbeat, HeartbeatReply, method.Owner.DISPATCHER, method.NODES, timeout_s=5.0
)
ASSIGNMENTS = method.declare_leader_stream("session.assignments", AssignmentsRequest, Assignments, method.NODES)
AWAY = method.declare_node_report("session.away", AwayNotice, method.Empty)
UPDATE_STATUS = method.declare_node_report("session.update_status", UpdateTaskStatus, method.Empty)
UPDATE_DESCRIPTION = method.declare_node_report("session.update_description", UpdateDescription, method.Empty)
REPORT_VOLUMES = method.declare_node_report("session.tell_volumes", ReportVolumes, method.Empty)
UPDATE_VOLUMES = method.declare_node_report("session.update_volumes", UpdateVolumes, method.Empty)
