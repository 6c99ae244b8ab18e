"""The cluster settings that users can configure."""

from __future__ import annotations

from swarmbus.kit.model.specs import Annotations, DriverConfig
from swarmbus.kit.model.value import Value


class OrchestrationConfig(Value):
    task_history_retention_limit: int = 5
    """The number of tasks to retain per slot, including running ones.

    For a job, this is the number of runs to retain. A negative value means no limit.
    """
    ghost_nodes_after_s: float = 0.0
    """Workers that have been down for this long are permanently removed. 0 means never. Not in SwarmKit."""
    archive_nodes_after_s: float = 7 * 24 * 3600.0
    """Workers that have been down for this long are archived until they reconnect. 0 means never. Not in SwarmKit."""
    keep_volumes: bool = True
    """Whether tasks are pinned to the node that has their local volumes.

    Otherwise, they can run anywhere, as in Docker.
    """


class RaftConfig(Value):
    """Settings of the Raft store. Election timeouts aren't included, because each manager sets its own."""

    snapshot_interval: int = 10000
    keep_old_snapshots: int = 0
    log_entries_for_slow_followers: int = 500


class DispatcherConfig(Value):
    """Settings of agent sessions."""

    heartbeat_period_s: float = 5.0


class ExternalCa(Value):
    """An external CA that signs the certificate for the cluster's signing key."""

    protocol: str = "cfssl"
    url: str
    """The URL of the CA's signing endpoint."""
    options: dict[str, str] = {}
    """The CFSSL options: ``profile``, ``label``, and ``auth_key`` (the hex-encoded secret for authenticated signing)."""
    ca_cert: bytes = b""
    """The certificate that the external CA signs with, in PEM format. Defaults to the cluster's current root."""

    def serves_root(self, certificate: bytes) -> bool:
        """Return whether this CA may hold the key of a root certificate. Without ``ca_cert``, it may hold any."""
        return self.ca_cert.split() in ([], certificate.split())


class CaConfig(Value):
    """Settings of the certificate authority."""

    node_cert_expiry_s: float = 90 * 24 * 3600.0
    expired_return_s: float = 366 * 24 * 3600.0
    """How long after its certificate expires a node can rejoin automatically, identified by its key.

    Not in SwarmKit.
    """
    external_cas: tuple[ExternalCa, ...] = ()
    signing_ca_cert: bytes = b""
    signing_ca_key: bytes = b""
    force_rotate: int = 0


class SchedulingConfig(Value):
    """Scheduler settings. Not in SwarmKit."""

    evictions_max: int = 0
    """The maximum number of tasks being preempted for higher-priority tasks at one time. 0 disables preemption."""
    cpu_overcommit: float = 1.0
    """The CPU that can be reserved on a node, as a multiple of its capacity."""
    memory_overcommit: float = 1.0
    moves_max: int = 0
    """The maximum number of tasks being moved by rebalancing at one time. 0 disables automatic rebalancing."""
    moves_interval_s: float = 60.0
    """The minimum interval between rebalancing rounds."""


class ClusterIngressConfig(Value):
    """Settings for traffic between gateways. Not in SwarmKit."""

    encrypted: bool = True
    """Whether a gateway's connections to tasks on other nodes are encrypted.

    If so, they use TLS between gateways or the overlay network tunnel. Otherwise, they are direct and unencrypted.
    """
    transparent: bool = False
    """Whether to enable transparent proxying on every published port, regardless of the port's own setting."""


class NetworkingConfig(Value):
    """The address pools for networks that specify no subnet, and the settings for overlay networks."""

    default_address_pools: tuple[str, ...] = ("10.0.0.0/8",)
    subnet_size: int = 24
    """The prefix length of the subnets that are allocated from the pools."""
    overlay_encrypted: bool = True
    """Whether traffic between tasks on different nodes is encrypted.

    If not, anyone on the hosts' network can read it.
    """


LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
ACME_DISABLED_LABEL = "acme-disabled"
"""The label of a cluster whose admin has cleared the ACME directory, so that no command selects a default."""


class AcmeConfig(Value):
    """Settings for automatic TLS certificates for published ports, using ACME (RFC 8555). Not in SwarmKit.

    No certificates are ordered until ``directory`` is set, which accepts the CA's terms of service.
    """

    directory: str = ""
    """The HTTPS URL of the ACME server's directory."""
    contact: str = ""
    """The contact email address, which is optional."""
    dns_driver: str = ""
    """An executable on the managers that sets DNS TXT records for ACME challenges.

    If it is set, DNS validation is tried first. Wildcard certificates require it.
    """


UNVERIFIED_TLS = "tls=unverified"
"""The query of an SMTP server's URL that turns off the verification of its certificate."""
NO_TLS = "tls=none"
"""The query of an SMTP server's URL that turns off STARTTLS."""


class MailConfig(Value):
    """The outgoing email settings for alerts. Not in SwarmKit."""

    server: str = ""
    """``smtps://USER@HOST:PORT``, or ``smtp://…`` for a server that uses STARTTLS or no TLS."""
    sender: str = ""
    """The sender's email address."""
    password_secret: str = ""
    """The name of the secret that contains the password for the SMTP server."""


class ClusterSpec(Value):
    """The cluster's settings."""

    annotations: Annotations = Annotations(name="default")
    orchestration: OrchestrationConfig = OrchestrationConfig()
    raft: RaftConfig = RaftConfig()
    dispatcher: DispatcherConfig = DispatcherConfig()
    ca: CaConfig = CaConfig()
    log_driver: DriverConfig = DriverConfig()
    """The default log driver for services that don't set one. It applies to tasks that are created afterward."""
    auto_lock_managers: bool = False
    ingress: ClusterIngressConfig = ClusterIngressConfig()
    scheduling: SchedulingConfig = SchedulingConfig()
    networking: NetworkingConfig = NetworkingConfig()
    acme: AcmeConfig = AcmeConfig()
    mail: MailConfig = MailConfig()
