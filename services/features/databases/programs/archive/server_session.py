"""The archiver's SQL connection to its server.

One psql process serves all statements, so a heartbeat starts no process. The connection uses the database ``postgres``
and only ``pg_catalog``, where an application can't create objects.

Invariant: no statement waits for a standby. Such a session would stay on the server even after its client has left.
"""

from __future__ import annotations

import os
import select
from contextlib import suppress
from typing import Final, Self

from swarmbus.features.databases.core.archive_manifest import Ancestor
from swarmbus.features.databases.core.archive_progress import Heartbeat
from swarmbus.features.databases.core.archive_timelines import RECEIVER_NAME, Source, parse_timeline_history
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.features.databases.records import ARCHIVE_SLOT, ARCHIVER_ROLE
from swarmbus.features.databases.task_contract import FORMER_GENERATION_SETTING, ArchiverSettings
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.model.value import Value

KEEPALIVES: Final = "keepalives_idle=30 keepalives_interval=10"
"""The connection options that end a stream from a lost host."""
_QUERY_TIMEOUT_S: Final = 30.0
_SLOT: Final = f"pg_replication_slots where slot_name = '{ARCHIVE_SLOT}'"


def build_client_variables(settings: ArchiverSettings, password: str) -> dict[str, str]:
    """Return the variables with which PostgreSQL's programs reach the server."""
    return {
        "PGHOST": settings.host,
        "PGPORT": str(settings.port),
        "PGUSER": ARCHIVER_ROLE,
        "PGPASSWORD": password,
        "PGDATABASE": "postgres",
        "PGCONNECT_TIMEOUT": "10",
        "PGGSSENCMODE": "disable",
        "PGSSLMODE": "disable",
        "PGOPTIONS": "-c search_path=pg_catalog,pg_temp -c synchronous_commit=local",
    }


class ServerState(Value):
    source: Source
    """Its history lacks the ancestors."""
    flushed_lsn: int
    synchronous_standby_names: str
    standby_lsns: tuple[int, ...]
    """The positions that the synchronous standbys have flushed."""


class ServerWal(Value):
    flushed_lsn: int
    oldest_segments: tuple[str, ...]
    """The oldest file of each timeline."""
    is_slot_active: bool
    slot_lsn: int | None
    """The position from which the slot retains WAL, or None if the slot is missing or lost."""


class ServerSession:
    """Every method raises Unavailable, after which the session must be closed."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self._psql = tools.start("psql", "-AtqXw", "--set=ON_ERROR_STOP=1", is_interactive=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        assert self._psql.process.stdin is not None, "psql reads a pipe"
        self._psql.process.stdin.close()
        self._psql.wait(0.2)  # The server logs an error for a client that is killed.
        self._psql.close()

    def _query[RowT](self, statement: str, row: type[RowT]) -> RowT:
        process = self._psql.process
        assert process.stdin is not None, "psql reads a pipe"
        assert process.stdout is not None, "psql writes to a pipe"
        with suppress(BrokenPipeError):  # The end of the output reports the cause.
            process.stdin.write(f"{statement};\n".encode())
        line = b""
        while not line.endswith(b"\n"):
            if not select.select([process.stdout], [], [], _QUERY_TIMEOUT_S)[0]:
                raise Unavailable(f"the server did not respond within {_QUERY_TIMEOUT_S:g} seconds")
            if not (chunk := os.read(process.stdout.fileno(), 4096)):
                raise Unavailable(self._psql.describe_failure())
            line += chunk
        return decode_json(line, row, Unavailable, "unexpected response from the server")

    def read_state(self) -> ServerState:
        """Fails on a standby."""
        return self._query(
            "select json_build_object('source', json_build_object("
            "'history', json_build_object('system_identifier', system_identifier::text,"
            " 'timeline', ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int,"
            " 'segment_bytes', pg_size_bytes(current_setting('wal_segment_size'))),"
            " 'started_at', pg_postmaster_start_time(),"
            # Patroni names every member's cluster, and a single server has neither setting.
            " 'is_replicated', current_setting('cluster_name') <> '' or names <> '',"
            f" 'former_generation', coalesce(current_setting('{FORMER_GENERATION_SETTING}', true), '')),"
            " 'flushed_lsn', pg_current_wal_flush_lsn() - '0/0', 'synchronous_standby_names', names,"
            " 'standby_lsns', array(select flush_lsn - '0/0' from pg_stat_replication where flush_lsn is not null"
            f" and sync_state in ('sync', 'quorum') and application_name <> '{RECEIVER_NAME}'))"
            " from pg_control_system(), current_setting('synchronous_standby_names') names",
            ServerState,
        )

    def read_ancestors(self, timeline: int) -> tuple[Ancestor, ...]:
        """This needs a connection of its own. The next statement fails if the address has led to another server."""
        if timeline == 1:
            return ()
        command = f"--command=TIMELINE_HISTORY {timeline:d}"
        output = self._tools.run("psql", "-AtqXw", "--dbname=replication=true", command, timeout_s=_QUERY_TIMEOUT_S)
        return parse_timeline_history(output.partition("|")[2])

    def read_wal(self) -> ServerWal:
        return self._query(
            "select json_build_object('flushed_lsn', pg_current_wal_flush_lsn() - '0/0',"
            " 'oldest_segments', array(select min(name collate \"C\") from pg_ls_waldir()"
            " where name ~ '^[0-9A-F]{24}$' group by left(name, 8)),"
            f" 'is_slot_active', exists(select from {_SLOT} and active),"
            f" 'slot_lsn', (select restart_lsn - '0/0' from {_SLOT} and wal_status <> 'lost'))",
            ServerWal,
        )

    def recreate_slot(self) -> None:
        self._query(f"select count(pg_drop_replication_slot(slot_name)) from {_SLOT}", int)
        self._query(f"select count(*) from pg_create_physical_replication_slot('{ARCHIVE_SLOT}', true)", int)

    def commit_heartbeat(self) -> Heartbeat:
        # With the message, the transaction has written WAL, so the server flushes and streams its commit immediately.
        return self._query(
            "select json_build_object('transaction_id', pg_current_xact_id()::text::numeric,"
            " 'oldest_transaction_id', pg_snapshot_xmin(pg_current_snapshot())::text::numeric,"
            " 'at', extract(epoch from now()),"
            " 'lsn', pg_logical_emit_message(true, 'swarmbus', '') - '0/0',"
            f" 'is_slot_active', exists(select from {_SLOT} and active),"
            f" 'safe_wal_bytes', (select safe_wal_size from {_SLOT}))",
            Heartbeat,
        )

    def read_time(self) -> float:
        return self._query("select extract(epoch from clock_timestamp())", float)

    def read_data_bytes(self) -> int:
        return self._query("select sum(pg_database_size(oid)) from pg_database", int)
