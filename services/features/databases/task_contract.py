"""Defines what the services of a database pass to their programs, and what the programs report.

Stored services contain these names and values, so later releases must accept them. A new field needs a default.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.records import HISTORY_DAYS, Configuration, Engine, Origin
from swarmbus.kit.model.specs import HealthCheck
from swarmbus.kit.model.value import Value

PROGRAM: Final = ("swarmctl", "db", "task")
"""The start of each program's command. The next argument is a ``Program``."""

DATA_VARIABLE: Final = "SWARMBUS_DATABASE_DATA"
"""The path of the server's volume."""
ARCHIVE_VARIABLE: Final = "SWARMBUS_DATABASE_ARCHIVE"
"""The path of the archiver's volume. restic can read it at any time, without hooks (``programs/archive/files.py``)."""
SOURCE_VARIABLE: Final = "SWARMBUS_DATABASE_SOURCE"
"""The path of the origin's volume, which a program must not change."""
SLOT_VARIABLE: Final = "SWARMBUS_DATABASE_SLOT"
"""The slot of a member of a highly available database."""

FORMER_GENERATION_SETTING: Final = "swarmbus.former_generation"
"""The PostgreSQL setting with ``ServerSettings.former_generation``, which tells the archiver about missed failovers."""

RUNTIME: Final = "database"
"""The name of the runtime with the engine, whose path is in ``SWARMBUS_RUNTIME_DATABASE``."""
PREVIOUS_RUNTIME: Final = "previous"
"""The name of the runtime with the old major version during an upgrade."""

APP_PASSWORD_FILE: Final = "app-password"
"""The name of a secret's file. A server sets its passwords from these files at each start.

After a rotation, the file with this name in ``RUN_DIRECTORY`` takes precedence.
"""
ARCHIVER_PASSWORD_FILE: Final = "archiver-password"
MEMBER_PASSWORD_FILE: Final = "member-password"
"""The password with which members replicate, rewind, and call each other's Patroni."""
STATUS_FILE: Final = "status.json"
"""The file in a program's working directory with its status report, which the program replaces atomically."""
UNRECOVERABLE_EXIT_CODE: Final = 78
"""The exit code of a program that would fail again, such as a restore of a time that the archive doesn't cover."""

RUN_DIRECTORY: Final = "database-run"
"""The private directory in a server's working directory with its Unix socket."""
APPEND_DIRECTORY: Final = "appendonlydir"
"""The directory in Valkey's data directory to which the server writes every change."""
READY_FILE: Final = "ready"
"""Exists in ``RUN_DIRECTORY`` once the server has its data and passwords, and accepts clients."""
STOP_GRACE_PERIOD_S: Final = 120.0
"""The time that a server gets for its last checkpoint after SIGTERM."""
_HEALTH_TESTS: Final = {
    # Exit code 1 means that the server responds but rejects connections, as it does during crash recovery.
    Engine.POSTGRES: '{ "$bin/pg_isready" -t 20 -h /proc/self/cwd -p "$PORT" -U postgres -d postgres; [ $? -le 1 ]; }',
    # Any reply counts, including the one that requests a password.
    Engine.VALKEY: '"$bin/valkey-cli" -s valkey.sock ping',
}
HEALTH_CHECKS: Final = {
    engine: HealthCheck(
        test=(
            "CMD-SHELL",
            f'bin="$SWARMBUS_RUNTIME_DATABASE/bin"; cd {RUN_DIRECTORY} && [ -e {READY_FILE} ] && {test}',
        ),
        interval_s=10.0,
        timeout_s=30.0,
        retries=6,
        # A restore or a recovery can take hours, and a restart would repeat it. A server that can't start exits.
        start_period_s=7 * 86400.0,
        start_interval_s=0.5,
    )
    for engine, test in _HEALTH_TESTS.items()
}
"""The health check of each engine's server."""
MEMBER_HEALTH_CHECK: Final = replace(
    HEALTH_CHECKS[Engine.POSTGRES], test=("CMD-SHELL", f"[ -e {RUN_DIRECTORY}/{READY_FILE} ]")
)
"""A member first passes it as the primary, or as a standby that has caught up and that could take over.

It doesn't fail afterward, because a rewind or a clone stops PostgreSQL for a long time. A member whose Patroni hangs exits.
"""
MEMBER_API_PORT: Final = 8008
"""The target port of Patroni's API. Without a network, a member listens on ``$PORT_8008``."""
LEASE_S: Final = 10


class Program(StrEnum):
    SERVE = "serve"
    """The server's main process."""
    ARCHIVE = "archive"
    """The archiver's main process."""
    SQL = "sql"
    """In the server's task: runs psql or valkey-cli with the remaining arguments, as applications connect."""
    CONFIGURE = "configure"
    """In any server's task: applies the ``ConfigurationChange`` on standard input. A rejected one changes nothing."""
    PASSWORD = "password"
    """In the server's task: prints the password of the additional role in the next argument."""
    SESSIONS = "sessions"
    """In the server's task: prints the clients' sessions as a JSON list of objects."""
    SLOW_QUERIES = "slow-queries"
    """In the server's task: prints the slowest queries in that form. The argument ``reset`` then clears them."""
    END_SESSION = "end-session"
    """In the server's task: ends the client's session whose ID is the next argument."""
    POSITION = "position"
    """In the server's task: commits a transaction, and prints a WAL position that includes all earlier commits."""
    EXPORT = "export"
    """In the server's task: writes a dump to standard output. The next argument is an optional ``DumpFormat``.

    The dump is complete only if the exit code is 0. Valkey writes an RDB file, and takes no argument.
    """
    IMPORT = "import"
    """In the server's task: fills a PostgreSQL database, and prints an ``ImportResult`` as JSON.

    Standard input has either a ``postgres://`` URL, or the output of pg_dump (plain, custom, or tar, and optionally
    gzipped). The next argument is an optional locale, such as ``en-US`` or ``C``, that replaces the source's unless it
    is empty. ``ImportOptions`` can follow as JSON. Progress goes to standard error. After a failure, the database is
    unchanged.
    """
    SWITCH_OVER = "switch-over"
    """In the primary's task: hands over to the slot in the next argument, or to any standby, and prints that slot.

    It exits with 0 only after the new primary has committed a transaction.
    """
    DESCRIBE_SEED = "describe-seed"
    """In a task with slot 1's volume: prints ``true`` if no other member can have later data, and otherwise ``false``."""
    DESCRIBE_GENERATION = "describe-generation"
    """In a task with a server's volume: prints the generation in its marker, or an empty line."""
    WRITE_COPY = "write-copy"
    """In a Valkey server's task: writes the consistent copy for a volume backup, as that backup's ``before`` hook."""
    REMOVE_COPY = "remove-copy"
    """In a Valkey server's task: deletes that copy, as the backup's ``after`` hook."""
    DESCRIBE_ARCHIVE = "describe-archive"
    """In a task with ``ARCHIVE_VARIABLE``: prints an ``ArchiveSummary`` as JSON. It changes nothing."""
    WAIT_FOR_ARCHIVE = "wait-for-archive"
    """In the archiver's task: exits when the archive can restore the WAL position in the next argument."""
    BACK_UP = "back-up"
    """In the archiver's task: takes a base backup now."""
    TEST_RESTORE = "test-restore"
    """In the archiver's task: tests a restore now."""


class MemberAddress(Value):
    """The address at which the other members reach a member."""

    host: str
    port: int
    api_port: int


class ServerSettings(Value):
    """The server listens on ``$PORT``."""

    name: str
    engine: Engine
    major_version: int
    has_network: bool = False
    """Whether the task has its own address to listen on. Otherwise, it listens on 127.0.0.1."""
    has_archiver: bool = True
    memory_bytes: int = 0
    extensions: tuple[str, ...] = ()
    generation: str = ""
    """``Instance.generation``. If it is set, the server is a member, whose port gets clients while it holds the lease."""
    former_generation: str = ""
    members: tuple[MemberAddress, ...] = ()
    """In the order of the slots."""
    start_settings: dict[str, str] = {}
    """The user's settings that the engine reads only when it starts."""


class ServerInput(Value):
    """The input file of a server's task."""

    settings: ServerSettings
    configuration: Configuration = Configuration()
    """The configuration with which the task was created."""
    origin: Origin | None = None
    """None if the data must exist."""


class ConfigurationChange(Value):
    configuration: Configuration
    next_password: str = ""
    """The password that a rotation introduces."""
    adopted_hash: str = ""
    """At the end of a rotation, the hash of the password that replaces the application's."""


class ArchiverSettings(Value):
    name: str
    major_version: int
    host: str
    port: int
    extensions: tuple[str, ...] = ()
    history_days: int = HISTORY_DAYS


class ArchiverInput(Value):
    """The input file of an archiver's task."""

    settings: ArchiverSettings


class DumpFormat(StrEnum):
    CUSTOM = "custom"
    """The default: a compressed archive for pg_restore."""
    PLAIN = "plain"


class ImportOptions(Value):
    """The flags of ``db import``. A name has no quotes, and one without a schema refers to ``public``."""

    app_roles: tuple[str, ...] = ()
    """The source's roles whose privileges the application had. Empty to infer them."""
    excluded_schemas: tuple[str, ...] = ()
    excluded_tables: tuple[str, ...] = ()
    excluded_extensions: tuple[str, ...] = ()
    excluded_objects: tuple[str, ...] = ()
    replaces: bool = False
    """Whether the database may have data, which the import then drops."""


class ImportedTable(Value):
    name: str
    """``SCHEMA.TABLE``. A partitioned table includes its partitions."""
    rows: int
    """The number of rows, which is the same in the source and in the database."""


class ImportResult(Value):
    tables: tuple[ImportedTable, ...] = ()
    extensions: tuple[str, ...] = ()
    locale: str = ""
    """The ICU locale that sorts text, such as ``en-US``. Empty if text is sorted by code point."""
    warnings: tuple[str, ...] = ()
    """What the import omitted or couldn't determine, to show to the user."""
    loaded_at: float = 0.0
    """The last whole second before the imported data took effect, in Unix time."""


class Period(Value):
    """A range of Unix times, in which every second can be restored."""

    start: float
    end: float


class ArchiveSummary(Value):
    """What an archive can restore. The archiver also reports it, as JSON in the status fact ``ARCHIVE_FACT``."""

    major_version: int
    extensions: tuple[str, ...] = ()
    periods: tuple[Period, ...] = ()
    """Oldest first. There are several after a gap, and none before the first base backup."""
    size_bytes: int = 0
    tested_at: float | None = None
    """The time of the last test restore that succeeded."""


class MemberRole(StrEnum):
    PRIMARY = "primary"
    STANDBY = "standby"
    CLONING = "cloning"
    WAITING = "waiting"
    """The member is starting or rewinding, or has no primary to follow."""


class Standby(Value):
    """A member that streams from the primary."""

    slot: int
    lag_bytes: int = 0
    """The WAL that the standby hasn't replayed."""
    is_synchronous: bool = False
    """Whether it belongs to the quorum that confirms commits, and so could take over."""


ROLE_FACT: Final = "role"
"""A status fact of a member: its ``MemberRole``."""
STANDBYS_FACT: Final = "standbys"
"""A status fact of the primary: a list of ``Standby`` as JSON."""
UNPROTECTED_FACT: Final = "unprotected"
"""A status fact of the primary: ``true`` while it accepts writes although no standby could take over yet."""
ARCHIVE_FACT: Final = "archive"
VERSION_FACT: Final = "version"
"""A status fact of the server, such as ``18.6``."""
SIZE_FACT: Final = "size_bytes"
CRASHES_FACT: Final = "crashes"
"""The Unix times of the engine's last crashes that its task survived, separated by spaces."""
CONNECTIONS_FACT: Final = "connections"
"""A status fact of the server: the connections of clients and their limit, such as ``3/100``."""
RESTORED_TO_FACT: Final = "restored_to"
"""A status fact of a restored server: the Unix time of the last transaction that the restore replayed."""
