"""Defines what the cluster stores about a database.

A database is a ``DatabaseRecord``, from which the leader derives a server service and an archiver service. Those have
volumes, secrets, and a network.

Invariants:

- These types are stored. A field is never renamed or removed, and a new field needs a default.
- The name determines the URL. The instance determines the data. ``db promote`` gives a name another instance.
- A server fills an empty volume only while its status has an origin. The origin is removed once the server has run.
- The superuser has no password. It can connect only through the Unix socket inside the server's task.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from swarmbus.kit.model.value import Value

MEMBER_LABEL: Final = "swarmbus.database.name"
"""The label of each of a database's objects, with the database's name."""
FIRST_NODE_LABEL: Final = "swarmbus.database.first-node"
"""The label of a server or an archiver whose last constraint, which is the label's value, is the leader's own."""
ADMIN_LABEL: Final = "swarmbus.database.by-admin"
"""The label of a secret or a network that an admin's command created. Only admins can set it."""

APP_ROLE: Final = "app"
"""The PostgreSQL role of applications, which owns ``APP_DATABASE``."""
APP_DATABASE: Final = "app"
ARCHIVER_ROLE: Final = "archiver"
"""The PostgreSQL role that streams WAL and takes base backups. It isn't a superuser."""
SUPERUSER: Final = "postgres"
ARCHIVE_SLOT: Final = "archiver"
"""The physical replication slot that retains WAL for the archiver."""
HISTORY_DAYS: Final = 7
MEMBERS: Final = 3
"""The number of servers of a highly available database. Each is one slot of the server service."""


class Engine(StrEnum):
    POSTGRES = "postgres"
    VALKEY = "valkey"


class Instance(Value):
    """One history of data. A restore, a fork, and an upgrade each start a new one, so no two share an archive."""

    major_version: int
    data_volume: str
    archive_volume: str = ""
    """Empty for Valkey and for previews."""
    generation: str = ""
    """A random token while the data is replicated to ``MEMBERS`` volumes, of which ``data_volume`` is slot 1's.

    It is new each time that the data becomes highly available, so an earlier member's copy is never mistaken for current.
    """
    former_generation: str = ""
    """The generation whose last primary was in slot 1 when the data became single again. No other can start alone."""


class Term(Value):
    """The time in which a name's backups went to one volume. It lasts until the next term."""

    volume: str
    """An archive, or Valkey's data volume."""
    since: float = 0.0
    """A Unix time, or 0 for the volume with which the database was created."""
    periods: tuple[tuple[float, float], ...] = ()
    """The restorable periods when the archiver last stopped. Only the status uses them."""
    snapshot_id: str = ""
    """The copy of the previous term that a recovery restored completely. A second recovery can use it again."""


class RemoteBackup(Value):
    """A copy of the backups outside the cluster."""

    to: str
    """A destination of ``volume backup``."""
    secrets: dict[str, str] = {}
    """The names of the secrets with its credentials, by restic's variable name."""


class Operation(StrEnum):
    RESTORE = "restore"
    FORK = "fork"
    PROMOTE = "promote"
    UPGRADE = "upgrade"


class Unfinished(Value):
    """Marks the database that an operation creates or promotes, so that other commands don't use its data.

    After a cluster restore, it has no stored operation. The same command then starts one from it.
    """

    operation: Operation
    other: str
    """The source of a restore or a fork, or the database that a promotion or an upgrade replaces."""
    at: str = ""
    """The time of a restore, as the user wrote it."""
    instance: str = ""
    """The volume whose remote copy a restore uses, if the user chose one."""
    retired: str = ""
    """The name of the stopped database that gets the replaced instance, once it is chosen."""
    stopped_version: int = 0
    """The spec version with which an upgrade stopped the other database's server, once it has."""


class Access(StrEnum):
    READ = "read"
    WRITE = "write"
    """Reads and changes rows, but not the schema."""
    OWNER = "owner"
    """Acts as ``APP_ROLE``."""


class Role(Value):
    """An additional PostgreSQL login."""

    access: Access
    salt: str = ""
    """The server derives the password from this and from one of the database's secrets, so a copy has another."""


class Configuration(Value):
    """The fields of a ``Database`` whose change restarts no task."""

    roles: dict[str, Role] = {}
    settings: dict[str, str] = {}
    locale: str = ""
    next_password_hash: str = ""


class Database(Value):
    """The definition of a database."""

    name: str
    """Also the name of the server service."""
    engine: Engine
    instance: Instance
    port: int
    """The port at 127.0.0.1 of every node. It is allocated once."""
    stack: str = ""
    """The stack whose users and quota apply, if any."""
    declared_as: str = ""
    """The name of the service with ``x-database`` in the stack's file, or empty if a command created the database."""
    variable_prefix: str = ""
    """The prefix that the stack file's ``depends_on`` gives its variables, if a deployment created the database."""
    has_network: bool = False
    """Whether the database has an overlay network of its own, which attached services join."""
    lacks_host_name: bool = False
    """Whether the name isn't a valid host name, and the server has no alias that is."""
    is_confined: bool = False
    is_highly_available: bool = False
    """The user's choice. ``Instance.generation`` has the state, which differs during a conversion or an upgrade."""
    member_ports: tuple[int, ...] = ()
    """Without a network, the ports at 127.0.0.1 that lead to single members: PostgreSQL's and Patroni's for each slot."""
    is_public: bool = False
    """Whether ``port`` is open on every address of the nodes."""
    is_stopped: bool = False
    is_stopped_to_convert: bool = False
    """Whether the members were stopped only to become a single server, so that the same command may continue."""
    is_preview: bool = False
    """Whether the database has no backups, and is deleted with its stack."""
    memory_bytes: int = 0
    """The server's memory limit, from which its settings follow. 0 means no limit."""
    constraints: tuple[str, ...] = ()
    """The server's placement constraints."""
    extensions: tuple[str, ...] = ()
    roles: dict[str, Role] = {}
    settings: dict[str, str] = {}
    """The engine's settings that a user has chosen."""
    locale: str = ""
    """The ICU locale with which the data was created or imported, or empty to sort by code point."""
    is_reloadable: bool = False
    """Unread. Without it, 0.5.0 removes the variable with the configuration, which restarts the server."""
    alternates_logins: bool = False
    """Whether attached services choose their login by the password, as they do from the first rotation on."""
    next_password_hash: str = ""
    """During a rotation, the SHA-256 hash of the new, random password."""
    history_days: int = HISTORY_DAYS
    remote_backup: RemoteBackup | None = None
    """Only admins can change it."""
    expires_at: float | None = None
    """The Unix time at which a fork is deleted. The leader reads it from an expiry record, and not from here."""
    unfinished: Unfinished | None = None
    terms: tuple[Term, ...] = ()
    """The history of the name. Only the leader writes it, and ``read_terms`` reads it."""
    former_name: str = ""
    """The database that had this instance until a promotion or an upgrade. Its repository has the earlier snapshots."""

    @property
    def is_temporary(self) -> bool:
        return self.is_preview or self.expires_at is not None


class EmptyOrigin(Value, tag="empty"):
    """A new database without data."""


class ArchiveOrigin(Value, tag="archive"):
    """A restore from another instance's archive, which the server mounts read-only."""

    archive_volume: str
    at: float | None = None
    """The Unix time to restore, or None for everything that the archive has."""
    reaches_lsn: str = ""
    """A WAL position, such as ``0/3000060``, that the restore must reach. A fork sets it to the source's position."""


class UpgradeOrigin(Value, tag="upgrade"):
    """An upgraded copy of a stopped instance's data, which the server mounts read-only."""

    data_volume: str
    major_version: int


Origin = EmptyOrigin | ArchiveOrigin | UpgradeOrigin


class Runtime(Value):
    """The image with a database's engine."""

    image: str
    architectures: tuple[str, ...] = ()
    """The architectures that the image has packages for."""
    upgrade_image: str = ""
    """The image that also has the previous major version, for a server with an ``UpgradeOrigin``."""


class Status(Value):
    """The progress of a database, which only the leader writes."""

    origin: Origin | None = None
    """The source of the data, until the server has run."""
    server_constraint: str = ""
    """Selects the node on which the server creates its volume, until it has run."""
    archiver_constraint: str = ""
    """Keeps a new archive off the server's node until the archiver has run, or makes the archiver wait."""
    password_ids: tuple[str, ...] = ()
    """The versions of the application's password between which the server switches without a restart."""
    is_removing: bool = False
    """Whether ``db rm`` has started to delete the volumes. Such a database never starts again."""


class DatabaseRecord(Value):
    spec: Database
    runtime: Runtime
    status: Status = Status()
