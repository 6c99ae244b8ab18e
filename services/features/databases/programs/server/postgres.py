"""The main process of a PostgreSQL server's task."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NoReturn

from swarmbus.features.databases.core.member_volumes import Step, choose_single_step
from swarmbus.features.databases.core.server_tuning import (
    choose_retained_wal_bytes,
    find_disk_warnings,
    find_wal_warnings,
)
from swarmbus.features.databases.programs.member.marker import inspect_volume, take_over
from swarmbus.features.databases.programs.server.certificate import set_up_tls
from swarmbus.features.databases.programs.server.connection import Connection
from swarmbus.features.databases.programs.server.import_staging import discard_abandoned_import
from swarmbus.features.databases.programs.server.postgres_admin import check_clients
from swarmbus.features.databases.programs.server.postgres_origins import (
    RESTORED_TO_FILE,
    check_major_version,
    fill_volume,
)
from swarmbus.features.databases.programs.server.postgres_process import PRIVATE, run_postgres, write_wal_limit
from swarmbus.features.databases.programs.server.postgres_setup import (
    drop_member_roles,
    set_up_app_database,
    set_up_archive_slot,
    set_up_roles,
)
from swarmbus.features.databases.programs.server.process import ServerProcess
from swarmbus.features.databases.programs.server.task import STATUS_INTERVAL_S, ServerTask, log
from swarmbus.features.databases.programs.server.volume import find_origin_to_fill, measure_directory
from swarmbus.features.databases.records import APP_DATABASE, ARCHIVE_SLOT
from swarmbus.features.databases.task_contract import RESTORED_TO_FACT, SIZE_FACT, VERSION_FACT
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.workloads.task_reports import StatusWarning
from swarmbus.kit.runtime.files import read_text_or_empty

_STATUS_TIMEOUT_S: Final = 30.0
_STATUS_QUERY: Final = f"""
SELECT split_part(current_setting('server_version'), ' ', 1), pg_database_size('{APP_DATABASE}'),
    (SELECT pg_current_wal_lsn() - restart_lsn FROM pg_replication_slots WHERE slot_name = '{ARCHIVE_SLOT}')
"""


def serve_postgres(task: ServerTask, lock: int) -> NoReturn:
    if choose_single_step(task.settings, inspect_volume(task)) is Step.TAKE_OVER:
        take_over(task, lock)
    if origin := find_origin_to_fill(task):
        fill_volume(task, lock, origin)
    check_major_version(task, task.data, task.settings.major_version)
    wal_limit_bytes = choose_retained_wal_bytes(task.measure_disk(), measure_directory(task.data / "pg_wal"))
    write_wal_limit(task.data, wal_limit_bytes)
    # The first server has no TCP port, so that no client can use an old password or an index that needs a rebuild.
    with run_postgres(task, lock, PRIVATE), Connection(task) as admin:
        set_up_roles(task, admin)
        drop_member_roles(admin)
        set_up_archive_slot(task, admin)
        discard_abandoned_import(task, admin)
        warnings = set_up_app_database(task)
        check_clients(task, admin)
    for warning in warnings:
        log(f"warning: {warning.message}")
    public = {"listen_addresses": "*" if task.settings.has_network else "127.0.0.1", **set_up_tls(task)}
    with run_postgres(task, lock, public) as server:
        while True:
            try:
                wal_limit_bytes = _check_server(task, server, wal_limit_bytes, warnings)
            except (SwarmError, OSError) as error:
                # The server may be in crash recovery. If the failures continue, the stale report becomes an issue.
                log(f"warning: failed to check the server: {error}")
            task.set_ready(is_ready=True)
            server.keep_running(STATUS_INTERVAL_S)


def _check_server(
    task: ServerTask, server: ServerProcess, wal_limit_bytes: int, setup_warnings: Sequence[StatusWarning]
) -> int:
    """Write the status, and adapt the WAL limit to the free space. Returns the new limit."""
    with Connection(task, timeout_s=_STATUS_TIMEOUT_S) as admin:
        version, size, retained = admin.execute(_STATUS_QUERY).rows[0]
        disk, retained_bytes = task.measure_disk(), int(retained or 0)
        limit_bytes = choose_retained_wal_bytes(disk, retained_bytes, wal_limit_bytes)
        facts, client_warnings = check_clients(task, admin)
        facts |= {VERSION_FACT: version, SIZE_FACT: size}
        if restored_to := read_text_or_empty(task.data / RESTORED_TO_FILE):
            facts[RESTORED_TO_FACT] = restored_to
        wal_warnings = find_wal_warnings(task.settings.name, retained_bytes, limit_bytes)
        task.write_status((*setup_warnings, *find_disk_warnings(disk), *wal_warnings, *client_warnings), facts)
        discard_abandoned_import(task, admin)
    if limit_bytes != wal_limit_bytes:
        write_wal_limit(task.data, limit_bytes)
        server.reload()
    return limit_bytes
