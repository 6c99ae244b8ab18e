"""The objects in the Raft store. Each has an ID and a ``Meta``, and most have a spec that the user controls.

Each field has one writer. The dispatcher writes ``Task.desired_state``. ``Task.status`` is written by the dispatcher up
to the state ASSIGNED, and by the agent from the state ACCEPTED on. Only the store sets ``meta``.
"""

from collections.abc import Iterable

from swarmbus.kit.model.cluster_specs import AcmeConfig, ClusterSpec
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import (
    ClusterId,
    ConfigId,
    ExtensionId,
    LocalVolumeId,
    NetworkId,
    NodeId,
    ResourceId,
    SecretId,
    ServiceId,
    SpecVersionId,
    TaskId,
    VolumeId,
)
from swarmbus.kit.model.quotas import Quota
from swarmbus.kit.model.scaling_specs import CanaryStatus, ScaleStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    DriverConfig,
    EndpointSpec,
    GenericResource,
    IpamConfig,
    NetworkSpec,
    NodeSpec,
    Platform,
    PortConfig,
    Resources,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import (
    FailureAction,
    IssuanceState,
    NameProof,
    NodeState,
    Reachability,
    Role,
    TaskState,
    UpdateState,
)
from swarmbus.kit.model.status.reasons import Reason, UpdateReason
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.storage.volumes import Publication, VolumeDriverNode, VolumeInfo, VolumeSpec, VolumeUse
from swarmbus.kit.model.value import Value


class Meta(Value):
    """Metadata that the store maintains."""

    version: int = 0
    """Version of the transaction that last wrote the object, or 0 if it hasn't been stored."""
    created_at: float = 0.0
    """The creation time in seconds since the epoch, by the wall clock of the manager that proposed the change."""
    updated_at: float = 0.0


class EngineDescription(Value):
    """A task driver's description of its container engine."""

    name: str = ""
    version: str = ""
    labels: dict[str, str] = {}
    plugins: tuple[str, ...] = ()
    """The engine's plugins, each in the form ``Type/name``, and the encoded reports of ``node_reports.py``."""


class TlsInfo(Value):
    """The root CA that a node trusts, and the issuer of its certificate."""

    trust_root: bytes = b""
    cert_issuer_subject: bytes = b""
    cert_issuer_public_key: bytes = b""


class NodeDescription(Value):
    hostname: str = ""
    platform: Platform = Platform()
    resources: Resources = Resources()
    engine: EngineDescription = EngineDescription()
    drivers: tuple[str, ...] = ()
    """The task drivers that are available on this node."""
    unenforced: tuple[str, ...] = ()
    """Limits that this node cannot enforce, for example ``process.memory``."""
    tls: TlsInfo = TlsInfo()
    volume_drivers: tuple[VolumeDriverNode, ...] = ()
    """The cluster volume drivers that are available on this node."""


class NodeStatus(Value):
    """The dispatcher's view of a node."""

    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    addr: str = ""
    """Host name or IP address at which other nodes reach the node."""
    since: float = 0.0
    """When the node entered this state, in seconds since the epoch."""
    archived: bool = False
    """Whether the node has been down long enough to be archived. It retains its identity and spec, and can return."""
    reason: Reason | None = None
    """The typed form of the text, if it was stored. Read it with ``status_reasons.get_node_reason``."""


class ManagerStatus(Value):
    """A manager's Raft status. Computed on read, and never stored."""

    raft_addr: str = ""
    leader: bool = False
    reachability: Reachability = Reachability.UNKNOWN
    is_older: bool = False
    """Whether the manager has stale Raft state because it was restored. It can't vote until it has caught up."""


class NodeCertificate(Value):
    """The record of the certificate that was issued to a node."""

    role: Role = Role.WORKER
    public_key: bytes = b""
    """The node's 32-byte X25519 key."""
    state: IssuanceState = IssuanceState.UNKNOWN
    error: str = ""
    certificate: bytes = b""
    """The certificate chain in PEM format, with the leaf followed by any intermediates."""
    issued_at: float = 0.0
    """When the certificate was issued, or 0 if that wasn't recorded."""
    not_after: float = 0.0
    issuer: bytes = b""
    """The public key, in DER format, that signed the certificate that the node has confirmed it uses.

    A root CA rotation waits until this is the new key.
    """


class Node(Value):
    """A member of the cluster."""

    id: NodeId
    meta: Meta = Meta()
    spec: NodeSpec = NodeSpec()
    description: NodeDescription = NodeDescription()
    status: NodeStatus = NodeStatus()
    manager_status: ManagerStatus | None = None
    certificate: NodeCertificate = NodeCertificate()
    role: Role = Role.WORKER
    """The node's observed role, as opposed to the desired role in its spec."""
    remote_addr: str = ""
    """Address of a manager's remote API, as ``host:port``."""
    backed_up_at: float | None = None
    """Set only for a former node, which a cluster backup of this time recorded and whose host hasn't rejoined."""

    @property
    def name(self) -> str:
        """The name that the user set, or else the hostname."""
        return self.spec.annotations.name or self.description.hostname


class Named(Value):
    """An object with a user-assigned name."""

    @property
    def name(self) -> str:
        return self.spec.annotations.name  # type: ignore[attr-defined,no-any-return]


class UpdateStatus(Value):
    """The status of a service's update."""

    state: UpdateState = UpdateState.UPDATING
    started_at: float = 0.0
    completed_at: float = 0.0
    message: str = ""
    on_failure: FailureAction | None = None
    """Overrides the spec's failure action for this update."""
    canary: CanaryStatus | None = None
    reason: UpdateReason | None = None
    """The typed form of the text, if it was stored. Read it with ``status_reasons.get_update_reason``."""


class NetworkAddresses(Value):
    """The addresses of a service or task on one network, one for each of the network's IP versions."""

    network_id: NetworkId
    addresses: tuple[str, ...] = ()


class Endpoint(Value):
    """A service's allocated endpoint: its ports with every published port filled in, and its virtual addresses."""

    spec: EndpointSpec = EndpointSpec()
    ports: tuple[PortConfig, ...] = ()
    virtual_ips: tuple[NetworkAddresses, ...] = ()
    """The service's virtual IPs, in the order of the spec's networks. Empty in DNS round-robin (dnsrr) mode."""


class SavedVolume(Value):
    """A backup of a local volume."""

    id: str
    """The snapshot's ID in the repository."""
    at: float
    """When the backup started, in seconds since the epoch."""
    size_bytes: int = 0
    """Size of the volume's contents, or 0 if unknown."""
    stored_bytes: int = 0
    """Number of bytes that the backup added to the repository."""
    unchanged_since: float = 0.0
    """The original ``at``, if a later run has advanced it because the data is unchanged. Otherwise 0."""


class JobStatus(Value):
    """A job's current run, and the results of earlier runs."""

    iteration: int = 0
    last_execution: float = 0.0
    """When the run started. For a scheduled job, the time at which it was due."""
    saved: tuple[SavedVolume, ...] = ()
    """For a backup job, the backups in its repository, oldest first."""


class Service(Named):
    id: ServiceId
    meta: Meta = Meta()
    spec: ServiceSpec
    spec_version: int = 1
    previous_spec: ServiceSpec | None = None
    previous_spec_version: int = 0
    endpoint: Endpoint | None = None
    """None until the allocator has assigned ports."""
    update_status: UpdateStatus | None = None
    job_status: JobStatus | None = None
    has_policy_labels: bool = False
    """Unused. Stored services can have it."""
    scale: ScaleStatus | None = None
    """None unless the service is autoscaled."""


class SpecVersion(Value):
    """One version of a service's task template, kept while a task refers to it."""

    id: SpecVersionId
    meta: Meta = Meta()
    service_id: ServiceId
    version: int
    annotations: Annotations
    task: TaskSpec
    endpoint: EndpointSpec = EndpointSpec()


class PortStatus(Value):
    """A port on which a task actually listens."""

    name: str = ""
    target_port: int
    port: int
    """The port number on the node's address."""
    protocol: str = "tcp"
    address: str = ""
    """The address that the task listens on. Empty means the node's address."""


class TaskStatus(Value):
    state: TaskState = TaskState.NEW
    timestamp: float = 0.0
    message: str = ""
    error: str = ""
    container_id: str = ""
    pid: int = 0
    exit_code: int | None = None
    ports: tuple[PortStatus, ...] = ()
    applied_by: str = ""
    """The manager that stored this status."""
    applied_at: float = 0.0
    """When the manager stored this state, by its own clock."""
    ran_s: float = 0.0
    """How long the task was RUNNING. Set when it leaves that state."""
    saved: tuple[SavedVolume, ...] = ()
    """For a backup task, all backups that are in the repository after it ran, oldest first."""
    reason: Reason | None = None
    """The typed form of the text, if it was stored. Read it with ``status_reasons.get_task_reason``."""


class Task(Value):
    """One unit of work. It refers to its spec by (service_id, spec_version)."""

    id: TaskId
    meta: Meta = Meta()
    service_id: ServiceId
    spec_version: int
    slot: int = 0
    """The task's slot number. It is 0 for tasks of global services, which are identified by their node instead."""
    node_id: NodeId | None = None
    desired_state: TaskState = TaskState.RUNNING
    status: TaskStatus = TaskStatus()
    job_iteration: int = 0
    attempt: int = 0
    """Number of consecutive restarts that preceded this task."""
    reason: str = ""
    """The reason that the task is being shut down, if that isn't evident from the task itself."""
    generic: tuple[GenericResource, ...] = ()
    """Generic resources that are assigned to this task."""
    volumes: tuple[VolumeUse, ...] = ()
    """Cluster volumes for the task's mounts of type cluster. They are chosen together with its node."""
    networks: tuple[NetworkAddresses, ...] = ()
    """The task's addresses, in the order of its template's networks. They are reserved until it finishes."""
    log_driver: DriverConfig | None = None
    """The cluster's default log driver when the task was created. Not used if its template specifies a log driver."""


class TokenLimits(Value):
    """The expiry time and use limit of a join token. SwarmKit has no equivalent."""

    expires_at: float = 0.0
    """The expiry time in seconds since the epoch, or 0 if the token never expires."""
    uses_left: int | None = None
    """The number of remaining uses, or None for no limit."""


class JoinTokens(Value):
    """The join token for each role."""

    worker: str = ""
    manager: str = ""
    worker_limits: TokenLimits = TokenLimits()
    manager_limits: TokenLimits = TokenLimits()


class RootRotation(Value):
    ca_cert: bytes = b""
    ca_key: bytes = b""
    intermediates: bytes = b""
    """The PEM chain from the new signing key to an external root CA, like ``RootCa.intermediates``."""
    cross_signed_cert: bytes = b""


class RootCa(Value):
    """The cluster's root CA."""

    ca_cert: bytes = b""
    """The root certificates, as a PEM bundle."""
    ca_key: bytes = b""
    """PEM key that signs node certificates: the root's own key, or one that an external CA has certified."""
    intermediates: bytes = b""
    """PEM chain from the signing key to an external root CA. Included with every certificate."""
    digest: str = ""
    join_tokens: JoinTokens = JoinTokens()
    rotation: RootRotation | None = None
    last_forced_rotation: int = 0
    problem: str = ""
    """The reason that the CA settings can't be applied yet, if any."""


class RevokedCertificate(Value):
    """The certificate of a removed node. Retained until it expires."""

    node_id: NodeId
    public_key: bytes
    expires_at: float


class AcmeAccount(Value):
    """The cluster's account at an ACME server."""

    settings: AcmeConfig
    """The settings with which the account was created."""
    key: bytes = b""
    """The account's private key, in PEM format."""
    url: str = ""
    """Empty until the key is registered with the ACME server."""


class CertificateOrder(Value):
    """A pending ACME certificate order, tracked from the request until the certificate's secret exists.

    After a leader change, the new leader resumes the order.
    """

    secret: str
    """Name of the secret that will store the certificate."""
    names: tuple[str, ...]
    url: str = ""
    """URL of the order at the ACME server. Empty until the order is placed."""
    key: bytes = b""
    """The certificate's private key, in PEM format."""
    answers: dict[str, str] = {}
    """The challenge responses that gateways serve, keyed by path for port 80 and by hostname for port 443."""
    failures: int = 0
    """Number of consecutive rejections by the ACME server."""
    problem: str = ""
    """The last error, using the ACME server's message if there was one."""
    not_before: float = 0.0
    """When to retry, in seconds since the epoch."""
    silences: int = 0
    """Number of consecutive failures to reach the ACME server."""
    ways: tuple[NameProof, ...] = ()
    """The ACME challenge types to use: the current one, followed by the fallbacks. Empty until validation starts."""
    records: dict[str, str] = {}
    """TXT records that were set for challenges and must be removed. Maps each record's text to its name."""


class Cluster(Value):
    """The cluster object. There is exactly one."""

    id: ClusterId
    meta: Meta = Meta()
    spec: ClusterSpec = ClusterSpec()
    root_ca: RootCa = RootCa()
    revoked: tuple[RevokedCertificate, ...] = ()
    unlock_key: bytes = b""
    acme_account: AcmeAccount | None = None
    certificate_orders: tuple[CertificateOrder, ...] = ()
    quotas: tuple[Quota, ...] = ()
    """The stacks' resource quotas.

    They aren't part of the spec, because a client from a release without quotas would drop them when it updates the
    spec.
    """
    migrated: int = 0
    """The number of the last step in ``migrations/steps.py`` that the store has completed. Backups omit it."""


class Secret(Named):
    """One version of a secret; its data never changes."""

    id: SecretId
    meta: Meta = Meta()
    spec: SecretSpec
    number: int = 1
    """Version number among the secrets with this name."""
    superseded_by: SecretId | None = None
    """The version that replaced this one, or None for the current version."""


class Config(Named):
    """One version of a config; its data never changes."""

    id: ConfigId
    meta: Meta = Meta()
    spec: ConfigSpec
    number: int = 1
    """Version number among the configs with this name."""
    superseded_by: ConfigId | None = None
    """The version that replaced this one, or None for the current version."""


class Network(Named):
    """A network. It is immutable."""

    id: NetworkId
    meta: Meta = Meta()
    spec: NetworkSpec
    ipam: tuple[IpamConfig, ...] = ()
    """The network's address ranges, with all defaults filled in.

    Empty for the ingress network, which has no attachments.
    """


class Volume(Named):
    id: VolumeId
    meta: Meta = Meta()
    spec: VolumeSpec
    info: VolumeInfo | None = None
    """None until the driver has created the volume."""
    publications: tuple[Publication, ...] = ()
    """The volume's publication state, with one entry for each node that it is published to."""
    pending_delete: bool = False
    """Whether to delete the volume as soon as no node uses it."""
    message: str = ""
    """The driver's last error."""


class VolumeMove(Value):
    """A move of a local volume to another node, while that move is in progress.

    The tasks that use the volume have stopped or are stopping, and resume on the target node.
    """

    service: ServiceId
    """The job that copies the volume's final changes to the target node."""
    target: NodeId
    is_still: bool = False
    """Whether the volume's tasks have stopped, so that the copy job can run.

    No task that uses the volume starts until the move finishes.
    """


class LocalVolume(Value):
    """A named volume that is stored on one node."""

    id: LocalVolumeId
    meta: Meta = Meta()
    node_id: NodeId
    held: HeldVolume
    """The volume as its node last reported it. Before the first report, it has no creation time."""
    kept: bool = False
    """Whether this copy is pinned, so that tasks that mount this volume name run on this node or wait for it.

    Only one of the volumes that share a name can be pinned.
    """
    is_chosen: bool = False
    """Whether a user has pinned this copy, which confirms that it has the right data."""
    slot: int = 0
    """The slot whose task owns this data, if the service has been scaled to several tasks. 0 means all slots."""
    missing: bool = False
    """Whether the node can't find the volume, although no removal was recorded."""
    move: VolumeMove | None = None
    moved_to: NodeId | None = None
    """The node that the data was moved to. If set, this is an old copy, which no task uses unless a user pins it."""

    @property
    def name(self) -> str:
        return self.held.name


class Extension(Named):
    """A custom resource type. It is immutable."""

    id: ExtensionId
    meta: Meta = Meta()
    spec: ExtensionSpec


class Resource(Named):
    """An object of a type that an extension declares. The cluster stores it but doesn't act on it."""

    id: ResourceId
    meta: Meta = Meta()
    spec: ResourceSpec


Object = (
    Node
    | Service
    | SpecVersion
    | Task
    | Cluster
    | Secret
    | Config
    | Network
    | Volume
    | Extension
    | Resource
    | LocalVolume
)


class ManagerPeer(Value):
    """The information needed to connect to a manager.

    It includes the manager's certificate, because ZeroMQ's CURVE handshake needs the server's public key in advance.
    """

    node_id: NodeId
    addr: str
    """The address of the manager's remote API, as ``host:port``."""
    certificate: bytes = b""
    """The manager's certificate chain in PEM format, with the leaf followed by any intermediates."""


def select_objects[ObjectT: Object](objects: Iterable[Object], kind: type[ObjectT]) -> list[ObjectT]:
    return [obj for obj in objects if isinstance(obj, kind)]


def get_job_iteration(service: Service) -> int:
    """Return a job's current iteration, or 0 if the service isn't a job."""
    return 0 if service.job_status is None else service.job_status.iteration


def get_stack_name(item: Service | Secret | Config | Network | Volume | Resource) -> str:
    """Return the name of the stack that owns an object, or an empty string."""
    return item.spec.annotations.labels.get(STACK_LABEL, "")


def get_spec_stack(spec: ServiceSpec | SpecVersion) -> str:
    """Return the name of the stack that a spec belongs to, or an empty string."""
    return spec.annotations.labels.get(STACK_LABEL, "")


def get_allocated_ports(service: Service) -> tuple[PortConfig, ...]:
    return () if service.endpoint is None else service.endpoint.ports


def format_node_name(node: Node) -> str:
    return node.name or node.id
