"""Derives a server's configuration from its memory and its disk, and decides which conditions are warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from swarmbus.features.databases.core.logins import LOGIN_GROUP, hash_password
from swarmbus.features.databases.core.report_remedies import build_report_remedies
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, ARCHIVER_ROLE, SUPERUSER
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.task_reports import StatusWarning

MIB: Final = 1 << 20
GIB: Final = 1 << 30
READER_ROLE: Final = "swarmbus_reader"
"""Has the application's privileges, but ignores row security, so that exports and row counts include every row."""
MEMBER_GROUP: Final = "swarmbus_member"
"""Has the privileges for pg_rewind. Each member of a highly available database has a role of its own in this group."""
CLIENT_AUTHENTICATION: Final = f"""\
# swarmbus replaces this file at each start. Only the server's task can reach the Unix socket.
local all {SUPERUSER},{APP_ROLE},{READER_ROLE} trust
local replication {SUPERUSER} trust
host {APP_DATABASE} {APP_ROLE},+{LOGIN_GROUP} all scram-sha-256
host postgres,replication {ARCHIVER_ROLE} all scram-sha-256
"""
"""The contents of ``pg_hba.conf``."""
CONNECTIONS_MAX: Final = 500
"""The highest limit that follows from a server's memory."""
_LONG_TRANSACTION_S: Final = 3600
_OLD_TRANSACTION_ID_AGE: Final = 1_000_000_000
"""Autovacuum starts to freeze rows at a fifth of this age, and PostgreSQL rejects writes at about twice this age."""
_SHARED_MEMORY_MIN_BYTES: Final = 256 * MIB
_SMALL_HOST_BYTES: Final = 2 * GIB
_SMALL_BUFFERS_BYTES: Final = 64 * MIB
_RETAINED_WAL_MIN_BYTES: Final = 64 * MIB


class Disk(Value):
    """The file system of a server's volume."""

    total_bytes: int
    free_bytes: int


def choose_memory_bytes(limit_bytes: int, host_bytes: int) -> int:
    """Return the memory to plan for. Without a limit, that is a quarter of the host's, which other tasks share."""
    return min(limit_bytes, host_bytes) if limit_bytes else host_bytes // 4


def limit_unreserved_buffers(memory_bytes: int) -> dict[str, str]:
    """Return the overrides for a server without a memory limit, so that several fit on a small host with a build.

    The kernel can't reclaim shared buffers, but it can reclaim the page cache, which holds the data instead.
    """
    is_capped = _SMALL_BUFFERS_BYTES * 4 < memory_bytes <= choose_memory_bytes(0, _SMALL_HOST_BYTES)
    # PostgreSQL would shrink the WAL buffers too, which slows down bulk writes.
    return {"shared_buffers": f"{_SMALL_BUFFERS_BYTES // MIB}MB", "wal_buffers": "4MB"} if is_capped else {}


def choose_connection_limit(memory_bytes: int) -> int:
    return _clamp(memory_bytes // (20 * MIB), 100, CONNECTIONS_MAX)


def build_postgres_settings(memory_bytes: int, disk: Disk, shared_memory_bytes: int) -> dict[str, str]:
    """Return the settings that don't change while a server runs. ``shared_memory_bytes`` is the space in /dev/shm."""
    connections = choose_connection_limit(memory_bytes)
    wal_bytes = _clamp(disk.total_bytes // 40, 32 * MIB, 80 * MIB)
    sizes = {
        "shared_buffers": max(memory_bytes // 4, 8 * MIB),
        "effective_cache_size": max(memory_bytes * 3 // 4, 8 * MIB),
        "maintenance_work_mem": _clamp(memory_bytes // 16, 4 * MIB, 2 * GIB),
        "work_mem": _clamp(memory_bytes // 4 // connections, MIB, 256 * MIB),
        "min_wal_size": wal_bytes,
        # After the loss of the archive, this WAL continues its remote copy, which is some minutes behind the slot.
        "wal_keep_size": wal_bytes,
    }
    return {
        **{name: f"{size // MIB}MB" for name, size in sizes.items()},
        "max_connections": str(connections),
        # An application that uses up the connections must not stop the backups or ``db connect``.
        "reserved_connections": "5",
        # Parallel queries fail if /dev/shm is small, as it is if the node itself runs in a container.
        "dynamic_shared_memory_type": "posix" if shared_memory_bytes >= _SHARED_MEMORY_MIN_BYTES else "mmap",
        "wal_level": "replica",
        "archive_mode": "off",
        # The archiver must never count as a standby, and commits must not wait for it.
        "synchronous_standby_names": "",
        # A shutdown waits this long for an archiver that has stopped responding.
        "wal_sender_timeout": "30s",
        "password_encryption": "scram-sha-256",
        "shared_preload_libraries": "pg_stat_statements,auto_explain",
        # Otherwise, the statistics would store the text of ALTER ROLE … PASSWORD.
        "pg_stat_statements.track_utility": "off",
        "jit": "off",
        "random_page_cost": "1.1",
        "tcp_keepalives_idle": "60",
        "timezone": "UTC",
        "log_timezone": "UTC",
        "log_lock_waits": "on",
        "log_checkpoints": "off",
        "lc_messages": "C",
        "default_text_search_config": "pg_catalog.english",
    }


def choose_retained_wal_bytes(disk: Disk, retained_bytes: int, current_limit_bytes: int = 0) -> int:
    """Return ``max_slot_wal_keep_size``: a tenth of the disk, but at most half of the space that WAL could still use.

    A limit within a tenth of that value stays, so that the server doesn't reload its settings at each check.
    """
    limit = max(min(disk.total_bytes // 10, (disk.free_bytes + retained_bytes) // 2), _RETAINED_WAL_MIN_BYTES)
    return current_limit_bytes if abs(limit - current_limit_bytes) < limit // 10 else limit // MIB * MIB


def format_wal_limits(retained_bytes: int) -> str:
    """Return the settings that limit the WAL. Only a checkpoint deletes WAL, so their distance shrinks with the limit."""
    checkpoint_bytes = _clamp(retained_bytes // 2, _RETAINED_WAL_MIN_BYTES, 4 * GIB)
    return f"max_slot_wal_keep_size = {retained_bytes // MIB}MB\nmax_wal_size = {checkpoint_bytes // MIB}MB\n"


def find_disk_warnings(disk: Disk) -> Iterator[StatusWarning]:
    if disk.free_bytes < _clamp(disk.total_bytes // 10, 256 * MIB, 20 * GIB):
        yield StatusWarning(
            code="disk-filling",
            message=f"the database's disk has only {format_size(disk.free_bytes)} of {format_size(disk.total_bytes)} "
            "free, and writes fail when it is full",
            remedy="free space on the node, enlarge its disk, or, if there is another node, "
            "move the database's volume with `swarmctl volume mv VOLUME NODE`",
        )


def find_wal_warnings(name: str, retained_bytes: int, limit_bytes: int) -> Iterator[StatusWarning]:
    if retained_bytes >= limit_bytes // 2:
        yield StatusWarning(
            code="wal-retained",
            message=f"{format_size(retained_bytes)} of WAL isn't archived yet; above {format_size(limit_bytes)}, the "
            "server discards it, which leaves a gap in the backups",
            remedy=build_report_remedies(name).retained_wal.text,
        )


def find_activity_warnings(name: str, measured: Mapping[str, int]) -> Iterator[StatusWarning]:
    """Yield the warnings for a server's numeric facts."""
    remedies, used, usable = build_report_remedies(name), measured["connections_used"], measured["connections_usable"]
    if used >= usable * 0.9:
        message = f"clients use {used} of the {usable} connections that applications can open"
        yield StatusWarning(code="connections-filling", message=message, remedy=remedies.connections.text)
    if (age_s := measured.get("longest_transaction_seconds", 0)) >= _LONG_TRANSACTION_S:
        message = f"a transaction has been open for {age_s // 60} minutes, so it can block VACUUM and other sessions"
        yield StatusWarning(code="long-transaction", message=message, remedy=remedies.long_transaction.text)
    if (age := measured.get("transaction_id_age", 0)) >= _OLD_TRANSACTION_ID_AGE:
        message = f"the oldest transaction ID has the age {age:,}; to prevent a wraparound, writes fail at 2.1 billion"
        yield StatusWarning(code="wraparound", message=message, remedy=remedies.wraparound.text)


def build_valkey_config(
    memory_bytes: int, app_hashes: Iterable[str], admin_password: str, settings: Mapping[str, str]
) -> str:
    """Return the part of ``valkey.conf`` that has no paths and addresses. It contains only hashes of the passwords."""
    app, admin = " #".join(app_hashes), hash_password(admin_password)
    # Job queues list their workers with CLIENT LIST. MIGRATE would open connections from the server.
    rules = f"reset on #{app} ~* &* +@all -@admin -migrate +client|list +role +lastsave +slowlog|get +slowlog|len"
    lines = (
        "appendonly yes",
        "appendfsync everysec",
        'save ""',
        # The rest is for buffers, fragmentation, and the pages that change while a child process rewrites the file.
        f"maxmemory {memory_bytes * 6 // 10}",
        *(f'{name} "{text}"' for name, text in settings.items()),
        f"user default {rules}",
        f"user {APP_ROLE} {rules}",
        f"user admin reset on #{admin} ~* &* +@all",
    )
    return "".join(f"{line}\n" for line in lines)


def find_valkey_warnings(info: dict[str, str]) -> Iterator[StatusWarning]:
    """Yield the warnings for the fields of Valkey's INFO command."""
    used, limit = int(info["used_memory"]), int(info["maxmemory"])
    policy = info.get("maxmemory_policy", "")
    has_expiring_keys = any(name.startswith("db") and ",expires=0," not in text for name, text in info.items())
    can_evict = policy.startswith("allkeys") or (policy.startswith("volatile") and has_expiring_keys)
    if used >= limit * 0.9 and not can_evict:
        yield StatusWarning(
            code="memory-filling",
            message=f"the data uses {format_size(used)} of {format_size(limit)}, and writes fail at that limit",
            remedy="delete keys, raise the database's memory limit, or, for a cache, set maxmemory-policy",
        )
    if "err" in {info.get("aof_last_write_status"), info.get("aof_last_bgrewrite_status")}:
        yield StatusWarning(
            code="write-failed",
            message="the server failed to write its append-only file",
            remedy="check the server's log, and the free space on its node",
        )


def _clamp(value: int, least: int, most: int) -> int:
    return max(least, min(value, most))
