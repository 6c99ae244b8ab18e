"""Specs: the desired state that users declare. Field names and meanings follow SwarmKit unless noted.

Durations are in seconds (``_s``), sizes in bytes (``_bytes``), and CPU amounts in billionths of a core (``nano_cpus``).
"""

from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId
from swarmbus.kit.model.ingress_specs import HttpConfig as HttpConfig
from swarmbus.kit.model.ingress_specs import IngressConfig as IngressConfig
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStep
from swarmbus.kit.model.states import (
    Availability,
    DependencyCondition,
    EndpointMode,
    FailureAction,
    Membership,
    MountType,
    Overlap,
    PlacementStrategy,
    Protocol,
    PublishMode,
    RestartCondition,
    Role,
    UpdateOrder,
)
from swarmbus.kit.model.value import Value


class Annotations(Value):
    """Name and labels of an object."""

    name: str = ""
    labels: dict[str, str] = {}


class GenericResource(Value):
    """A countable or named resource of a node, such as a GPU. It's countable if ``names`` is empty."""

    kind: str
    count: int = 0
    names: tuple[str, ...] = ()


class Resources(Value):
    """An amount of a node's resources."""

    nano_cpus: int = 0
    memory_bytes: int = 0
    generic: tuple[GenericResource, ...] = ()


class ResourceRequirements(Value):
    """Resource limits, which the driver enforces, and reservations, which the scheduler uses."""

    limits: Resources = Resources()
    reservations: Resources = Resources()
    swap_bytes: int | None = None
    memory_swappiness: int | None = None


class RestartPolicy(Value):
    """When and how often a task is replaced after it exits."""

    condition: RestartCondition = RestartCondition.ANY
    delay_s: float = 5.0
    max_attempts: int = 0
    """The maximum number of restart attempts. 0 means unlimited."""
    window_s: float = 0.0
    """The period in which restart attempts are counted. 0 means an unlimited period."""
    backoff_factor: float = 1.0
    """Multiplier for the delay of each consecutive restart. This field and the next two aren't in SwarmKit."""
    delay_max_s: float = 300.0
    """Maximum restart delay."""
    jitter: float = 0.0
    """The fraction by which the delay varies randomly in either direction.

    This prevents tasks that fail together from restarting together.
    """


class SpreadPreference(Value):
    """Spread tasks evenly over the values of a label, for example ``node.labels.zone``."""

    descriptor: str


class Platform(Value):
    """CPU architecture and operating system. An empty field matches anything."""

    architecture: str = ""
    os: str = ""


class Placement(Value):
    """The rules for which nodes can run a service's tasks."""

    constraints: tuple[str, ...] = ()
    preferences: tuple[SpreadPreference, ...] = ()
    platforms: tuple[Platform, ...] = ()
    max_replicas: int = 0
    """Maximum number of the service's tasks per node. 0 means unlimited."""
    strategy: PlacementStrategy = PlacementStrategy.SPREAD
    """How the scheduler chooses among eligible nodes. This field and the following ones aren't in SwarmKit."""
    affinity: tuple[str, ...] = ()
    """Names of services that must have a task on the node."""
    anti_affinity: tuple[str, ...] = ()
    """The names of services that must not have a task on the node.

    The rule applies in both directions. Listing the service's own name limits it to one task per node.
    """
    priority: int = 0
    """Tasks with a higher priority are placed first, and can preempt lower ones if the cluster allows it."""


class Mount(Value):
    """A file system mount of a task."""

    type: MountType = MountType.BIND
    source: str = ""
    target: str
    read_only: bool = False
    consistency: str = ""
    propagation: str = ""
    non_recursive: bool = False
    create_mountpoint: bool = False
    no_copy: bool = False
    labels: dict[str, str] = {}
    volume_driver: str = ""
    volume_driver_options: dict[str, str] = {}
    subpath: str = ""
    tmpfs_size_bytes: int = 0
    tmpfs_mode: int = 0
    tmpfs_options: str = ""
    read_only_non_recursive: bool = False
    """Whether mounts below a read-only bind mount stay writable."""
    read_only_force_recursive: bool = False
    """Whether to fail if the mounts below a read-only bind mount can't be made read-only too."""


class FileTarget(Value):
    """The file in which a task finds a secret or config."""

    name: str
    uid: str = "0"
    gid: str = "0"
    mode: int = 0o444


class SecretReference(Value):
    """A task's use of a secret."""

    secret_id: SecretId
    secret_name: str
    target: FileTarget


class ConfigReference(Value):
    """A task's use of a config. Without a target, the config isn't mounted, and only the task's driver reads it."""

    config_id: ConfigId
    config_name: str
    target: FileTarget | None = None


class HealthCheck(Value):
    """A task's health check.

    ``test`` is ("CMD", …), ("CMD-SHELL", line), ("TCP", port), ("HTTP", url), or ("NONE",).
    """

    test: tuple[str, ...] = ()
    interval_s: float = 30.0
    timeout_s: float = 30.0
    retries: int = 3
    start_period_s: float = 0.0
    start_interval_s: float = 5.0


class Ulimit(Value):
    """A kernel resource limit."""

    name: str
    soft: int
    hard: int


class Privileges(Value):
    """Security settings of a container."""

    credential_spec_config: str = ""
    selinux_disable: bool = False
    selinux_user: str = ""
    selinux_role: str = ""
    selinux_type: str = ""
    selinux_level: str = ""
    seccomp_mode: str = "default"
    seccomp_profile: str = ""
    apparmor_mode: str = "default"
    no_new_privileges: bool = False


class ContainerSpec(Value):
    """The workload of a task.

    The process driver uses ``command`` and ``args``. Container drivers use ``image`` and all other fields.
    """

    image: str = ""
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    """Entries of the form ``NAME=value``. Values can be templates."""
    labels: dict[str, str] = {}
    hostname: str = ""
    dir: str = ""
    user: str = ""
    groups: tuple[str, ...] = ()
    init: bool | None = None
    tty: bool = False
    open_stdin: bool = False
    read_only: bool = False
    stop_signal: str = ""
    stop_grace_period_s: float = 10.0
    mounts: tuple[Mount, ...] = ()
    secrets: tuple[SecretReference, ...] = ()
    configs: tuple[ConfigReference, ...] = ()
    health_check: HealthCheck | None = None
    privileges: Privileges = Privileges()
    capability_add: tuple[str, ...] = ()
    capability_drop: tuple[str, ...] = ()
    isolation: str = "default"
    sysctls: dict[str, str] = {}
    ulimits: tuple[Ulimit, ...] = ()
    oom_score_adj: int = 0
    pids_limit: int = 0
    hosts: tuple[str, ...] = ()
    nameservers: tuple[str, ...] = ()
    dns_search: tuple[str, ...] = ()
    dns_options: tuple[str, ...] = ()
    registry_auth: str = ""
    devices: tuple[str, ...] = ()
    shm_size_bytes: int = 0
    """Size of ``/dev/shm``. 0 means the engine's default."""
    privileged: bool = False
    """Whether the container has all capabilities and all of the host's devices, as with ``docker run --privileged``."""


class NetworkAttachmentConfig(Value):
    """A task's requested attachment to a network."""

    target: NetworkId
    aliases: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    driver_options: dict[str, str] = {}


class DriverConfig(Value):
    """A named driver with options."""

    name: str = ""
    options: dict[str, str] = {}

    def __hash__(self) -> int:
        """Hash only the name, because the options aren't hashable."""
        return hash(self.name)


class VolumeCopy(Value):
    """A local volume that a task backs up, restores, or moves. Not in SwarmKit."""

    name: str
    engine: str = ""
    """The task driver whose container engine manages the volume. Empty for a directory that the node manages."""
    is_new: bool = False
    """Whether the task creates the volume on its own node. Otherwise, the task runs on the node that has the volume."""
    stop: bool = False
    """Whether tasks that write to the volume stop first. Their replacements start after it's copied."""
    before: str = ""
    """Shell command to run before the copy, in the task that uses the volume. If it fails, the copy fails."""
    after: str = ""
    """Shell command to run in that task after the copy, even if the copy failed."""
    moves_to: str = ""
    """Destination node of a move. The volume's tasks stop before this task runs, and resume on that node."""

    @property
    def is_backup(self) -> bool:
        """Whether this is a backup, rather than a restore or a move."""
        return not (self.is_new or self.moves_to)


class TaskSpec(Value):
    """The template of a service's tasks."""

    driver: str = "docker"
    """The agent's driver that runs the task: docker, process, oci, or fake."""
    driver_options: dict[str, str] = {}
    container: ContainerSpec = ContainerSpec()
    resources: ResourceRequirements = ResourceRequirements()
    restart: RestartPolicy = RestartPolicy()
    placement: Placement = Placement()
    log_driver: DriverConfig = DriverConfig()
    networks: tuple[NetworkAttachmentConfig, ...] = ()
    force_update: int = 0
    copies: VolumeCopy | None = None


class UpdateConfig(Value):
    """How a change of the spec is rolled out."""

    parallelism: int = 1
    """The number of tasks to update at a time. 0 means unlimited."""
    delay_s: float = 0.0
    failure_action: FailureAction = FailureAction.PAUSE
    monitor_s: float = 5.0
    max_failure_ratio: float = 0.0
    order: UpdateOrder = UpdateOrder.STOP_FIRST
    canary: tuple[CanaryStep, ...] = ()
    """The steps in which the new version receives traffic before any task is replaced. Not in SwarmKit."""


class Replicated(Value, tag="replicated"):
    """A fixed number of identical tasks."""

    replicas: int = 1


class Global(Value, tag="global"):
    """One task on every eligible node."""


class CronSchedule(Value):
    """When a job runs. Not in SwarmKit."""

    cron: str
    """The cron expression, with fields for the minute, hour, day of month, month, and weekday.

    ``@hourly``, ``@daily``, ``@weekly``, ``@monthly``, and ``@yearly`` are also accepted.
    """
    time_zone: str = "UTC"
    overlap: Overlap = Overlap.FORBID
    missed_window_s: float = 600.0
    """How long after its due time a missed run can still start. After this time, the run is skipped.

    If several runs were missed, only the latest one starts.
    """
    keep_last: int = 3
    """Number of runs whose tasks are retained."""
    suspended: bool = False


class ReplicatedJob(Value, tag="replicated-job"):
    """Tasks that run to completion."""

    max_concurrent: int = 1
    total_completions: int = 1
    schedule: CronSchedule | None = None
    """When the job runs. None means that it runs once immediately, and again whenever the spec changes."""


class GlobalJob(Value, tag="global-job"):
    """One task that runs to completion on every eligible node."""

    schedule: CronSchedule | None = None


ServiceMode = Replicated | Global | ReplicatedJob | GlobalJob


def format_mode(mode: ServiceMode) -> str:
    match mode:
        case Replicated():
            return "replicated"
        case Global():
            return "global"
        case ReplicatedJob():
            return "replicated job"
        case GlobalJob():
            return "global job"


class PortConfig(Value):
    name: str = ""
    protocol: Protocol = Protocol.TCP
    target_port: int
    published_port: int = 0
    """The port that clients connect to. If it is 0, the cluster allocates a port from 30000–32767."""
    publish_mode: PublishMode = PublishMode.INGRESS
    ingress: IngressConfig = IngressConfig()


class EndpointSpec(Value):
    """How a service is reached."""

    mode: EndpointMode = EndpointMode.VIP
    ports: tuple[PortConfig, ...] = ()


class Dependency(Value):
    """A condition that another service must meet before a task is placed. Not in SwarmKit."""

    service: str
    """Name of the service, which doesn't have to exist yet."""
    condition: DependencyCondition = DependencyCondition.STARTED


class ServiceSpec(Value):
    """The desired state of a service."""

    annotations: Annotations
    task: TaskSpec = TaskSpec()
    mode: ServiceMode = Replicated()
    update: UpdateConfig = UpdateConfig()
    rollback: UpdateConfig = UpdateConfig()
    endpoint: EndpointSpec = EndpointSpec()
    depends_on: tuple[Dependency, ...] = ()
    rebalance: bool = False
    """Whether running tasks can be moved to balance the nodes, if the cluster allows it. Not in SwarmKit."""
    spelled_out: tuple[str, ...] = ()
    """The Docker API names of settings that were set explicitly to their default, or through a deprecated field.

    They are recorded only so that the Docker API can report these settings the way that they were set.
    """
    autoscale: Autoscale | None = None
    """See ``kit/model/workloads/scaling.py`` for how this affects ``mode``. Not in SwarmKit."""
    metrics: dict[str, str] = {}
    """Shell commands that print a number, by metric name. They run in one of the tasks. Not in SwarmKit."""


def get_argv(container: ContainerSpec) -> tuple[str, ...]:
    """Return the command, followed by its arguments."""
    return (*container.command, *container.args)


def is_job(spec: ServiceSpec) -> bool:
    """Return whether a service's tasks run to completion."""
    return isinstance(spec.mode, ReplicatedJob | GlobalJob)


def is_global(spec: ServiceSpec) -> bool:
    """Return whether a service has one slot per node."""
    return isinstance(spec.mode, Global | GlobalJob)


class NodeSpec(Value):
    """The desired state of a node."""

    annotations: Annotations = Annotations()
    desired_role: Role = Role.WORKER
    membership: Membership = Membership.ACCEPTED
    availability: Availability = Availability.ACTIVE


class SecretSpec(Value):
    """The desired state of a secret, whose data is 1 to 511,999 bytes."""

    annotations: Annotations
    data: bytes = b""
    templating: str = ""
    driver: DriverConfig = DriverConfig()


class ConfigSpec(Value):
    """The desired state of a config, whose data is 1 to 1,023,999 bytes."""

    annotations: Annotations
    data: bytes = b""
    templating: str = ""


class IpamConfig(Value):
    """An address range of a network; an empty subnet means one from the cluster's pools."""

    subnet: str = ""
    range: str = ""
    """The part of the subnet that addresses are allocated from. Empty means the entire subnet."""
    gateway: str = ""
    """The network's default gateway. Empty means the subnet's first address."""
    reserved: dict[str, str] = {}
    """Named addresses that are used outside the cluster, and are never assigned to tasks."""


class NetworkSpec(Value):
    """The desired state of a network. On each node, the driver that runs the tasks implements the network."""

    annotations: Annotations
    driver: DriverConfig = DriverConfig()
    """The network driver.

    Empty means ``bridge``: each node's container engine creates a bridge that connects the tasks on that node.
    """
    ipv6: bool = False
    internal: bool = False
    attachable: bool = False
    ingress: bool = False
    """Whether this is the ingress network, the single network for published ports, which the gateways implement."""
    ipam_driver: DriverConfig = DriverConfig()
    ipam: tuple[IpamConfig, ...] = ()
